//! Applies an [`Injector`]'s faults to responses and watches, and serves `/coracle/v1/faults`.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::{Reason, Revision, Status, StatusDetails};
use coracle_apiserver::RequestInfo;
use coracle_credentials::identity::Identity;
use coracle_credentials::keyring::Trust;
use coracle_engine::credentials::KeyHolder;
use coracle_engine::{Published, QuorumLoss, Readiness, unavailable};
use coracle_raft::Membership;
use coracle_replica::replica::Replica;
use coracle_store::View;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::api_server::ApiServer;
use crate::fault::injector::{Exchange, Hold, Injector, Recorded, Rule};
use crate::fault::{Effect, Fault, FaultError, Subject, without_group};

/// Marks a request from a test client, which has its own faults.
#[derive(Clone, Debug)]
pub struct TestClientInfo {
    pub injector: Arc<Injector>,
    /// Canceling this terminates the controller that sent the request.
    pub controller: Option<CancellationToken>,
}

/// Marks a response whose connection breaks.
#[derive(Clone, Copy, Debug)]
pub struct Broken;

/// A request passing through an injector. The steps that need the server are in `server.rs`.
pub(super) struct Interception {
    pub(super) tested: TestClientInfo,
    pub(super) info: RequestInfo,
    pub(super) subject: Subject,
    pub(super) accepts_stale: bool,
    pub(super) place: usize,
    pub(super) fault: Option<Fault>,
}

impl Interception {
    /// Applies faults to the frames of a watch.
    pub(super) fn frames(
        self,
        replica: Arc<Replica>,
        frames: impl Stream<Item = Vec<Bytes>> + Send + 'static,
    ) -> BoxStream<'static, Vec<Bytes>> {
        let watch = Watch {
            behind: self.tested.injector.behind(&self.subject),
            injector: self.tested.injector,
            subject: self.subject,
            replica,
            frames: frames.flat_map(stream::iter).boxed(),
            older: None,
        };
        stream::unfold(watch, |mut watch| async move {
            Some((vec![watch.next().await?], watch))
        })
        .boxed()
    }
}

/// Records a test client's request for a resource that does not exist. No fault can select such a
/// request, but it explains why a controller does nothing.
pub(super) fn record_unserved(parts: &http::request::Parts) {
    if let Some(tested) = parts.extensions.get::<TestClientInfo>() {
        tested.injector.record(Recorded::Unserved {
            method: parts.method.clone(),
            path: parts.uri.path().to_owned(),
        });
    }
}

/// Simulates a lost response: the connection or stream breaks before the body.
pub(super) fn broken() -> http::Response<Body> {
    let reset = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
    let mut response =
        http::Response::new(Body::from_stream(stream::iter([Err::<Bytes, _>(reset)])));
    response.extensions_mut().insert(Broken);
    response
}

/// Returns the error that kube-apiserver gives with `code` when it is overloaded or has lost etcd.
pub(super) fn refusal(code: u16) -> Status {
    match code {
        429 => Status::failure(
            code,
            Some(Reason::TooManyRequests),
            "Too many requests, please try again later.",
        )
        .with_details(StatusDetails {
            retry_after_seconds: 1,
            ..StatusDetails::default()
        }),
        503 => unavailable("the server is currently unable to handle the request"),
        504 => Status::failure(
            code,
            Some(Reason::Timeout),
            "Timeout: request did not complete within the allotted timeout",
        ),
        _ => Status::failure(code, None, "etcdserver: leader changed"),
    }
}

/// A simulated stale member that has seen nothing after `view`.
pub(super) struct StaleMember<'a> {
    pub(super) member: &'a ApiServer,
    pub(super) view: View,
}

impl KeyHolder for StaleMember<'_> {
    type Keys = Identity;

    fn trust(&self) -> Arc<Trust> {
        self.member.trust()
    }

    fn raft_group(&self) -> Membership {
        self.member.raft_group()
    }
}

impl Published for StaleMember<'_> {
    fn readiness(&self) -> Readiness {
        Readiness::Current
    }

    fn view(&self) -> View {
        self.view.clone()
    }

    fn last_view(&self) -> View {
        self.view.clone()
    }

    fn quorum_loss(&self) -> Option<QuorumLoss> {
        None
    }
}

/// The fields of a watch frame that faults select on.
#[derive(Deserialize)]
struct Frame {
    r#type: String,
    object: FrameObject,
}

#[derive(Deserialize)]
struct FrameObject {
    metadata: FrameMetadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct FrameMetadata {
    namespace: String,
    name: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
}

struct Watch {
    injector: Arc<Injector>,
    replica: Arc<Replica>,
    subject: Subject,
    frames: BoxStream<'static, Bytes>,
    /// The revision of a simulated stale server, and when it catches up.
    behind: Option<(Revision, Instant)>,
    /// The view that the client gets once this fault ends.
    older: Option<(Hold, View)>,
}

impl Watch {
    async fn next(&mut self) -> Option<Bytes> {
        let frame = match &self.older {
            Some((hold, view)) => tokio::select! {
                biased;
                () = hold.ended() => {
                    self.injector.fall_behind(&self.subject, view.clone());
                    return Some(self.expire());
                }
                frame = self.frames.next() => frame?,
            },
            None => self.frames.next().await?,
        };
        let Ok(Frame {
            r#type,
            object: FrameObject { metadata },
        }) = serde_json::from_slice(&frame)
        else {
            return Some(frame);
        };
        let revision = Revision::parse(&metadata.resource_version).unwrap_or_default();
        // A stale server has not seen this event yet, so hold it back until the server catches up.
        if let Some((_, until)) = self.behind.take_if(|(reached, _)| revision > *reached) {
            tokio::time::sleep_until(until).await;
            self.note("catches up");
        }
        let verb = match r#type.as_str() {
            "ADDED" => "added",
            "MODIFIED" => "modified",
            "DELETED" => "deleted",
            _ => return Some(frame),
        };
        let is_terminating = verb == "deleted" || metadata.deletion_timestamp.is_some();
        let subject = Subject {
            verb,
            namespace: metadata.namespace,
            name: metadata.name,
            ..self.subject.clone()
        };
        let (_, fault) = self.injector.arrive(
            Exchange {
                subject,
                is_terminating,
                ..Exchange::default()
            },
            false,
        );
        let Some(fault) = fault else {
            return Some(frame);
        };
        let hold = self.injector.hold(&fault);
        if fault.effect() == Effect::OlderView {
            let view = self.replica.view();
            self.older = Some((hold, view.at(revision).unwrap_or(view)));
            return Some(frame);
        }
        tokio::select! {
            biased;
            () = self.replica.shutdown.cancelled() => return None,
            () = hold.ended() => {}
        }
        if fault.effect() == Effect::Relist {
            return Some(self.expire());
        }
        self.note("catches up");
        Some(frame)
    }

    fn note(&self, what: &str) {
        self.injector.note(format!(
            "the watch of {} {what}",
            without_group(&self.subject.resource)
        ));
    }

    /// Ends the watch, and returns the 410 frame that reports its revision as too old.
    fn expire(&mut self) -> Bytes {
        self.note("ends with 410");
        self.frames = stream::empty().boxed();
        self.older = None;
        let status = Status::failure(
            410,
            Some(Reason::Expired),
            "The resourceVersion for the provided watch is too old.",
        );
        [
            br#"{"type":"ERROR","object":"#,
            &status.to_json()[..],
            b"}\n",
        ]
        .concat()
        .into()
    }
}

/// The injected faults of this process.
#[derive(Serialize)]
struct FaultList {
    /// The faults, in the order they were injected.
    items: Vec<Rule>,
}

/// Returns the server's injector, or an error if it does not allow faults.
pub(super) fn injector(injector: Option<&Injector>) -> Result<&Injector, Status> {
    injector.ok_or_else(|| {
        Status::bad_request("this server injects no faults; start it with --allow-faults")
    })
}

/// The [`FaultList`] as JSON.
pub(super) fn list(injector: &Injector) -> Bytes {
    let items = injector.rules();
    json!(FaultList { items }).to_string().into()
}

pub(super) fn inject(injector: &Injector, view: &View, body: &[u8]) -> Result<(), Status> {
    read(body, view)
        .and_then(|faults| injector.inject(faults))
        .map_err(|error| Status::bad_request(error.to_string()))
}

/// Parses and validates either one fault or a list of them.
fn read(body: &[u8], view: &View) -> Result<Vec<Fault>, FaultError> {
    let faults = if body.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice(body)
    } else {
        serde_json::from_slice(body).map(|fault| vec![fault])
    };
    let check = |fault: Fault| {
        if fault.effect() == Effect::Crash || fault.steps.is_some() {
            return Err(FaultError::NeedsController);
        }
        fault.checked(&view.registry())
    };
    faults
        .map_err(FaultError::Malformed)?
        .into_iter()
        .map(check)
        .collect()
}
