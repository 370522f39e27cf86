//! Sends requests on a user's behalf. Each goes through the member's router, so it is authorized,
//! queued, audited and counted like the user's own.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::cluster::ports::Listeners;
use coracle_api::resources::INGRESSES;
use coracle_api::{ObjectKey, Status};
use coracle_apiserver::ServerOptions;
use coracle_client::{Client, JSON, encode, get, request};
use coracle_member_handle::lost_containers::LostContainers;
use coracle_os::watch;
use coracle_routes::table::{Explain, ListVerdicts};
use coracle_routes::types::{ExplainParameters, StatusParameters};
use coracle_store::View;
use coracle_why::{Ports, Verdict, Verdicts, ports_of};
use futures_util::future::{join, join_all};
use http::header::{ACCEPT, WARNING};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::SetOnce;
use tokio::time::Instant;
use tower::ServiceExt as _;

use crate::condition::lag;

/// The maximum size of a response, in bytes. An aggregated server could otherwise send any amount.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The `Accept` header for a metadata-only list. It falls back to JSON, because an aggregated
/// server may not support that form.
const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// A user's access to one member.
#[expect(
    missing_debug_implementations,
    reason = "its headers may hold credentials"
)]
pub struct Caller {
    pub router: axum::Router,
    pub observer: Observer,
    /// The extensions that identify the user and mark a client as external to the process.
    pub extensions: http::Extensions,
    /// The impersonation and user agent headers.
    pub headers: http::HeaderMap,
    pub server_options: Arc<ServerOptions>,
    /// How many requests may be in flight without running into the user's limits.
    pub requests_max: usize,
}

/// Follows a member's state. It has no router, so a program that only waits links no HTTP route.
#[derive(Clone, Debug)]
pub struct Observer {
    pub views: watch::Receiver<View>,
    pub lost: watch::Receiver<LostContainers>,
    pub listeners: watch::Receiver<Listeners>,
}

/// Marks the requests that are in flight together. Each submits its write only once all of them have
/// started, because the log would otherwise sync after nearly every one.
#[derive(Clone, Debug, Default)]
pub struct Batch(Arc<SetOnce<()>>);

impl Batch {
    /// Waits until every request of the batch has run as far as it can without waiting.
    pub async fn until_started(&self) {
        self.0.wait().await;
    }

    /// Runs the requests, and returns their results in order.
    pub(crate) async fn run<F: Future>(&self, requests: Vec<F>) -> Vec<F::Output> {
        // `join` polls its first future first.
        let mark_started = async { self.0.set(()) };
        join(join_all(requests), mark_started).await.0
    }
}

/// Sends a user's requests about objects.
pub(crate) struct Sender(Client<Status>);

impl Sender {
    /// Sends a request. `path` must not be percent-encoded. The body of a PATCH is sent as a
    /// server-side apply, and any other body as JSON.
    pub(crate) async fn send(
        &self,
        method: http::Method,
        path: &str,
        query: &str,
        body: Bytes,
    ) -> Result<CallResponse, Status> {
        let media = match method {
            http::Method::PATCH => "application/apply-patch+yaml",
            _ => JSON,
        };
        let request = request(method, &target(path, query), media, body)?;
        let response = self.0.submit(request).await?;
        // A warning header has the form `299 - "text"`, and the quoted part parses as a JSON
        // string.
        let warnings = response.headers().get_all(WARNING).iter().map(|warning| {
            let text = String::from_utf8_lossy(warning.as_bytes());
            serde_json::from_str(text.trim_start_matches("299 - "))
                .unwrap_or_else(|_| text.into_owned())
        });
        Ok(CallResponse {
            code: response.status().as_u16(),
            warnings: warnings.collect(),
            body: response.into_body(),
        })
    }
}

/// A successful response.
pub(crate) struct CallResponse {
    pub(crate) code: u16,
    pub(crate) body: Bytes,
    pub(crate) warnings: Vec<String>,
}

impl CallResponse {
    /// Parses the body, or returns the default if it does not fit.
    pub(crate) fn parse<T: DeserializeOwned + Default>(&self) -> T {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

/// Why a wait ended without a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupted {
    Timeout,
    Stopped,
}

impl Caller {
    /// Returns a client whose requests come from the user.
    pub fn client(&self) -> Client<Status> {
        self.client_with(self.extensions.clone())
    }

    fn client_with(&self, extensions: http::Extensions) -> Client<Status> {
        // The transport is cloned for each request.
        let extensions = Arc::new(extensions);
        let headers = Arc::new(self.headers.clone());
        let transport = self
            .router
            .clone()
            .map_request(move |mut request: http::Request<Body>| {
                request.extensions_mut().clone_from(&extensions);
                request
                    .headers_mut()
                    .extend(http::HeaderMap::clone(&headers));
                request
            })
            .map_err(|never| match never {});
        Client::new(transport, RESPONSE_BYTES_MAX)
    }

    /// Returns a sender for the requests of `batch`, or for single ones.
    pub(crate) fn sender(&self, batch: Option<Batch>) -> Sender {
        let mut extensions = self.extensions.clone();
        if let Some(batch) = batch {
            extensions.insert(batch);
        }
        Sender(self.client_with(extensions))
    }

    /// Sends a single request. See [`Sender::send`].
    pub(crate) async fn send(
        &self,
        method: http::Method,
        path: &str,
        query: &str,
        body: Bytes,
    ) -> Result<CallResponse, Status> {
        self.sender(None).send(method, path, query, body).await
    }

    /// Fetches the object or document at a path. Returns `None` on a 404.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<Value>, Status> {
        self.client().find(&encode(path)).await
    }

    /// Fetches a list whose items may contain only their metadata.
    pub(crate) async fn list_metadata(&self, path: &str, query: &str) -> Result<Value, Status> {
        let mut request = get(&target(path, query))?;
        let accept = http::HeaderValue::from_static(METADATA_LIST);
        request.headers_mut().insert(ACCEPT, accept);
        let response = self.client().submit(request).await?;
        Ok(serde_json::from_slice(response.body()).unwrap_or_default())
    }

    /// Returns the verdict and the cause that `coracle why` would print, or `None` if the kind is
    /// unsupported or the user may not read the object.
    pub async fn why(&self, key: &ObjectKey) -> Option<(Verdict, String)> {
        if let Some(cause) = self.describe_lag(key) {
            return Some((Verdict::Waiting, cause.to_owned()));
        }
        let object = ExplainParameters {
            kind: key.resource.to_string(),
            namespace: key.namespace.to_string(),
            name: key.name.to_string(),
        };
        let explanation = self.client().call(Explain, &object, &()).await.ok()?;
        Some((explanation.verdict, explanation.cause))
    }

    /// Returns the unhealthy objects of a namespace that the user may list.
    pub(crate) async fn verdicts(&self, namespace: &str) -> Result<Verdicts, Status> {
        let namespace = namespace.to_owned();
        let scope = StatusParameters { namespace };
        self.client().call(ListVerdicts, &scope, &()).await
    }

    /// Explains why a wait does not believe an object's status. `coracle why` would call such an
    /// object healthy.
    fn describe_lag(&self, key: &ObjectKey) -> Option<&'static str> {
        let view = self.view();
        if self.observer.predates_restart(&view, key) {
            return Some("The status is from before a node restarted.");
        }
        let object = view.object(key)?.value(None);
        lag::awaits_endpoints(&view, key, &object)
            .then_some("The pods are ready, but a Service that selects them does not list them.")
    }

    pub fn view(&self) -> View {
        self.observer.views.borrow().clone()
    }
}

fn target(path: &str, query: &str) -> String {
    let separator = if query.is_empty() { "" } else { "?" };
    format!("{}{separator}{query}", encode(path))
}

impl Observer {
    /// Returns whether an object is not ready yet, although its status says so.
    pub(crate) fn lags(&self, view: &View, key: &ObjectKey, object: &Value) -> bool {
        self.predates_restart(view, key) || lag::awaits_endpoints(view, key, object)
    }

    /// Returns whether the status of a pod, workload or Service still counts a container that was
    /// lost when a node of this process restarted.
    pub fn predates_restart(&self, view: &View, key: &ObjectKey) -> bool {
        view.object(key)
            .is_some_and(|object| lag::predates_restart(view, &self.lost.borrow(), object))
    }

    /// Returns the state of an object's ports on the members' machines.
    pub(crate) fn ports_of(&self, view: &View, key: &ObjectKey) -> Ports {
        let listeners = self.listeners.borrow().clone();
        ports_of(view, &listeners, key)
    }

    /// Returns whether this member's Ingress controller has yet to see an Ingress's last change.
    pub(crate) fn is_unseen_ingress(&self, view: &View, key: &ObjectKey) -> bool {
        let seen = self
            .listeners
            .borrow()
            .ingress
            .as_ref()
            .map(|it| it.revision);
        let ingress = view.object(key).filter(|_| key.resource == INGRESSES);
        seen.zip(ingress)
            .is_some_and(|(seen, it)| seen < it.revision())
    }

    /// Returns whether the ports of a Service or an Ingress are open. Other objects have none.
    pub fn has_open_ports(&self, view: &View, key: &ObjectKey) -> bool {
        self.ports_of(view, key) == Ports::Open
    }

    /// Like [`Self::until`]. If the member stops, it continues on the next that `current` returns.
    pub async fn until_on_any<T>(
        current: impl Fn() -> Self,
        timeout: Duration,
        mut look: impl FnMut(&Self, &View) -> Option<T>,
    ) -> Result<T, Interrupted> {
        let start = Instant::now();
        loop {
            let observer = current();
            let left = timeout.saturating_sub(start.elapsed());
            match observer.until(left, |view| look(&observer, view)).await {
                Err(Interrupted::Stopped) if current().views.has_changed().is_ok() => {}
                outcome => return outcome,
            }
        }
    }

    /// Waits until `look` finds something in the member's state. `look` is called at least once.
    pub async fn until<T>(
        &self,
        timeout: Duration,
        mut look: impl FnMut(&View) -> Option<T>,
    ) -> Result<T, Interrupted> {
        let mut views = self.views.clone();
        let mut lost = self.lost.clone();
        let mut listeners = self.listeners.clone();
        let found = async {
            loop {
                // Clone the view, because holding the borrow would block the control loop while
                // `look` runs.
                let view = views.borrow_and_update().clone();
                if let Some(found) = look(&view) {
                    return Ok(found);
                }
                drop(view);
                tokio::select! {
                    biased;
                    changed = views.changed() => changed.map_err(|_| Interrupted::Stopped)?,
                    // A node confirms the status of a pod that survived without writing anything.
                    Ok(()) = lost.changed() => {}
                    Ok(()) = listeners.changed() => {}
                }
            }
        };
        tokio::time::timeout(timeout, found)
            .await
            .unwrap_or(Err(Interrupted::Timeout))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn the_requests_of_a_batch_continue_in_order_after_all_have_started() {
        let batch = Batch::default();
        let steps = RefCell::new(Vec::new());
        let request = async |number: usize| {
            steps.borrow_mut().push(number);
            batch.until_started().await;
            steps.borrow_mut().push(number);
        };
        batch.run((0..32).map(request).collect()).await;
        assert!(steps.take().into_iter().eq((0..32).chain(0..32)));
    }
}
