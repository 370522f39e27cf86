//! `/coracle/v1/why`, `/status` and `/verdicts`, which are open to every authenticated user, and
//! `/shutdown/risks`.
//!
//! The responses contain only facts that the caller could read with other requests, because the
//! authorizer is consulted for each object, list and log.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use coracle_api::name::path_segment_name;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, kind_of};
use coracle_api::{Method, ObjectKey, Reason, Registry, Request, Status};
use coracle_apiserver::rbac::check_request;
use coracle_base::Collect as _;
use coracle_engine::Published as _;
use coracle_engine::member_controller::BackupSchedule;
use coracle_raft::MemberId;
use coracle_routes::Operation as _;
use coracle_routes::table::{ListMembers, ListVolumes};
use coracle_routes::types::{ExplainParameters, StatusParameters, StopRiskParameters, StopRisks};
use coracle_store::View;
use coracle_volume_driver::list_volumes;
use coracle_why::{
    AuthorizedView, Explanation, KINDS, Lags, Log, Members, Observations, Overview, Verdicts,
    VolumeRecord,
};
use futures_util::future::join;
use tokio::time::timeout;
use tower::ServiceExt as _;

use super::{Trusted, router};
use crate::http::HttpServer;
use crate::http::backup_schedule;

/// How long to wait for the leader or a node. It is short because an explanation is needed most
/// when they do not respond.
const WAIT: Duration = Duration::from_secs(2);
/// How many lines to read from the end of a log. The cause of a crash comes before its stack trace,
/// which can take 200 lines in Go.
const LOG_LINES: usize = 500;
/// Matches how much of a log a node keeps. A lower limit would cut off the end.
const LOG_BYTES_MAX: usize = 1 << 20;

pub(super) async fn why(
    server: &Arc<HttpServer>,
    request: &Request,
    object: ExplainParameters,
) -> Result<Explanation, Status> {
    let mut caller = Caller::new(server, request).await;
    let mut explanation = caller.why(&object).await?;
    explanation.unread.extend(caller.staleness());
    Ok(explanation)
}

pub(super) async fn status(
    server: &Arc<HttpServer>,
    request: &Request,
    scope: StatusParameters,
) -> Result<Overview, Status> {
    let caller = Caller::new(server, request).await;
    caller.status(scope.namespace).await
}

pub(super) async fn verdicts(
    server: &Arc<HttpServer>,
    request: &Request,
    scope: StatusParameters,
) -> Result<Verdicts, Status> {
    let caller = Caller::new(server, request).await;
    let members = caller.members().await;
    let verdicts = caller.survey(members, move |authorized| {
        coracle_why::verdicts(authorized, &scope.namespace)
    });
    verdicts.await
}

pub(super) async fn stop_risks(
    server: &Arc<HttpServer>,
    request: &Request,
    member: StopRiskParameters,
) -> Result<StopRisks, Status> {
    let records = server.api.member_records();
    let is_worker = server.replica.is_worker;
    let is_only_machine = !server.supervisor.is_single || (records.len() <= 1 && !is_worker);
    let id = member.id.map_or(server.origin.id, MemberId);
    // A member that is not listed has no pods that others could take over.
    let stopping = records.iter().find(|record| record.id == id);
    let Some(stopping) = stopping.filter(|_| !is_only_machine) else {
        return Ok(StopRisks::default());
    };
    let caller = Caller::new(server, request).await;
    // A worker does not know which members respond.
    let members = if is_worker {
        None
    } else {
        caller.members().await
    };
    let workloads = caller.with_view(members.as_ref(), &[], |authorized| {
        coracle_why::risks_of_stop(authorized, &stopping.name)
    });
    let message =
        "the prediction needs permission to list all namespaces, nodes, pods, claims and volumes";
    let forbidden = || Status::failure(403, Some(Reason::Forbidden), message);
    Ok(StopRisks {
        workloads: workloads.ok_or_else(forbidden)?,
    })
}

#[derive(Clone)]
struct Caller {
    server: Arc<HttpServer>,
    view: View,
    /// Whether the view has every acknowledged write.
    is_current: bool,
    /// The lag of replicated volumes, once it has been asked for.
    lags: Lags,
    request: Request,
}

impl Caller {
    async fn new(server: &Arc<HttpServer>, request: &Request) -> Self {
        let is_current = matches!(timeout(WAIT, server.replica.read()).await, Ok(Ok(())));
        let view = if is_current {
            server.replica.view()
        } else {
            server.replica.last_view()
        };
        Self {
            server: Arc::clone(server),
            view,
            is_current,
            lags: Lags::new(),
            request: request.clone(),
        }
    }

    /// Returns a note for the response if it is based on a stale view.
    fn staleness(&self) -> Option<String> {
        (!self.is_current).then(|| {
            "the newest state: no leader answers, so this is the last known one".to_owned()
        })
    }

    /// Checks whether the caller may GET a path. The caller's headers are included so that
    /// impersonation applies.
    fn check(&self, path: &str) -> Result<(), Status> {
        let request = Request::new(Method::Get, path, self.request.user.clone());
        check_request(
            &self.server.api.options,
            &self.view,
            &Request {
                headers: self.request.headers.clone(),
                ..request
            },
        )
    }

    fn with_view<T>(
        &self,
        members: Option<&Members>,
        logs: &[Log],
        with_view: impl FnOnce(&AuthorizedView<'_>) -> T,
    ) -> T {
        let may = |key: &ObjectKey| path_of(key).is_some_and(|path| self.check(&path).is_ok());
        let now = self.server.replica.now().wall;
        let view = AuthorizedView::new(&self.view, now, &may, members, logs);
        let listeners = self.server.open_ports.listeners().borrow().clone();
        with_view(&view.with_lags(&self.lags).with_listeners(listeners))
    }

    /// Like [`Self::with_view`], for work that grows with the cluster.
    async fn survey<T: Send + 'static>(
        &self,
        members: Option<Members>,
        survey: impl FnOnce(&AuthorizedView<'_>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let caller = self.clone();
        let work = move || caller.with_view(members.as_ref(), &[], survey);
        let surveys = &self.server.access.surveys;
        surveys.run(&self.request.user, work).await
    }

    /// Asks the copies of replicated volumes for their lag, if the caller may.
    async fn lags(&self) -> Lags {
        let mut lags = Lags::new();
        for volume in self.volumes("").await.unwrap_or_default() {
            let copies = volume.copies.iter();
            let known = copies.filter_map(|copy| Some((copy.id, copy.lag?)));
            lags.insert(volume.name, known.collect_map());
        }
        lags
    }

    /// Asks the nodes about their replicated volumes, if the caller may.
    async fn volumes(&self, namespace: &str) -> Option<Vec<VolumeRecord>> {
        self.check(&ListVolumes::ROUTE.full_path()).ok()?;
        // Every page of the dashboard polls the status of a namespace that has no claims.
        if !namespace.is_empty() && self.view.count(&PERSISTENT_VOLUME_CLAIMS, Some(namespace)) == 0
        {
            return Some(Vec::new());
        }
        let api = &self.server.api;
        let list = list_volumes(self.view.clone(), &api.nodes.replicated, &api.peers);
        Some(Box::pin(list).await.volumes)
    }

    /// Probes each member, because a connection to a machine that has just died still looks open.
    async fn members(&self) -> Option<Members> {
        // Permission to list members also covers the facts about members and machines.
        self.check(&ListMembers::ROUTE.full_path()).ok()?;
        Some(self.server.probe_members().await)
    }

    async fn status(&self, namespace: String) -> Result<Overview, Status> {
        // Both may wait for the same silent machine.
        let (members, volumes) = join(self.members(), self.volumes(&namespace)).await;
        let server = &self.server;
        let mut observed = Observations {
            address: server.api.cluster_address(),
            machine: None,
            volumes,
            backups: None,
            failed_reads: Vec::from_iter(self.staleness()),
        };
        if members.is_some() {
            observed.machine = Some(server.machine_facts());
            self.observe_backups(&mut observed);
        }
        let overview = self.survey(members.clone(), move |authorized| {
            coracle_why::overview(authorized, &namespace, observed)
        });
        let mut overview = overview.await?;
        let members = members.as_ref();
        let unhealthy = overview
            .pods
            .iter_mut()
            .flat_map(|pods| &mut pods.unhealthy);
        let quoting: Vec<_> = unhealthy.map(|pod| self.quote(members, pod)).collect();
        futures_util::future::join_all(quoting).await;
        Ok(overview)
    }

    fn observe_backups(&self, observed: &mut Observations) {
        let view = &self.view;
        if let Some(schedule) = BackupSchedule::of(view) {
            let identity = self.server.api.keyring.identity();
            observed.backups = Some(backup_schedule::describe(schedule, view, &identity));
        } else if view.object(&BackupSchedule::key()).is_some() {
            let failure = "the backup schedule: it cannot be decoded, so no backups are being made";
            observed.failed_reads.push(failure.to_owned());
        }
    }

    /// Adds the last log line of a crash to its cause, if the caller may read the log.
    async fn quote(&self, members: Option<&Members>, pod: &mut coracle_why::UnhealthyObject) {
        let (Some(namespace), Some(mut log)) = (pod.namespace.clone(), pod.wanted.clone()) else {
            return;
        };
        let lines = timeout(WAIT, self.lines(&namespace, &log))
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default();
        if !lines.is_empty() {
            log.lines = lines;
            self.with_view(members, &[log], |authorized| {
                pod.quote(authorized);
            });
        }
    }

    /// Resolves the object to explain. If no kind is given, this picks the first of [`KINDS`] with
    /// an object of that name that the caller may read.
    fn subject(&self, object: &ExplainParameters) -> Result<ObjectKey, Status> {
        if !object.kind.is_empty() {
            return self.subject_of(&object.kind, object);
        }
        let mut keys = KINDS
            .iter()
            .filter_map(|kind| self.subject_of(kind, object).ok());
        keys.find(|key| self.view.object(key).is_some())
            .map_or_else(|| self.subject_of("Pod", object), Ok)
    }

    fn subject_of(&self, kind: &str, object: &ExplainParameters) -> Result<ObjectKey, Status> {
        let registry = Registry::builtin();
        let resource = registry
            .by_name(kind)
            .filter(|resource| KINDS.contains(&&*resource.gvk.kind));
        let resource = resource.ok_or_else(|| {
            Status::bad_request(format!(
                "the kind {kind:?} has no explanation; these have one: {}",
                KINDS.join(", ")
            ))
        })?;
        let namespace = match object.namespace.as_str() {
            _ if !resource.namespaced => "",
            "" => "default",
            namespace => namespace,
        };
        let invalid = || Status::bad_request("the object needs a valid name and namespace");
        if object.name.is_empty() {
            return Err(invalid());
        }
        let key = ObjectKey::new(resource.group_resource.clone(), namespace, &object.name);
        self.check(&path_of(&key).ok_or_else(invalid)?)?;
        Ok(key)
    }

    async fn why(&mut self, object: &ExplainParameters) -> Result<Explanation, Status> {
        let key = self.subject(object)?;
        if key.resource == PERSISTENT_VOLUME_CLAIMS {
            self.lags = self.lags().await;
        }
        let members = self.members().await;
        let explain = |logs: &[Log]| {
            self.with_view(members.as_ref(), logs, |authorized| {
                coracle_why::explain(authorized, &key)
            })
        };
        // The first pass finds out which logs are needed, and the second one explains with them.
        let draft = explain(&[])?;
        if draft.wanted.is_empty() {
            return Ok(draft);
        }
        let mut logs = Vec::new();
        let mut unread = None;
        let reading: Vec<_> = draft
            .wanted
            .iter()
            .map(|log| timeout(WAIT, self.lines(&key.namespace, log)))
            .collect();
        let read = futures_util::future::join_all(reading).await;
        for (mut log, lines) in draft.wanted.into_iter().zip(read) {
            match lines.unwrap_or(Err(LogError::NoResponse)) {
                Ok(lines) => {
                    log.lines = lines;
                    logs.push(log);
                }
                Err(error) => unread = Some(format!("logs of pod/{}: {error}", log.pod)),
            }
        }
        let mut explanation = explain(&logs)?;
        explanation.unread.extend(unread);
        Ok(explanation)
    }

    /// Reads a log by sending a request as the caller, so that the member authorizes it, audits it
    /// and forwards it to the pod's machine.
    async fn lines(&self, namespace: &str, log: &Log) -> Result<Vec<String>, LogError> {
        let Log {
            pod,
            container,
            parameter,
            ..
        } = log;
        let query = format!(
            "container={container}&instance={parameter}&tailLines={LOG_LINES}&limitBytes={LOG_BYTES_MAX}"
        );
        let mut request = http::Request::get(format!(
            "/api/v1/namespaces/{namespace}/pods/{pod}/log?{query}"
        ));
        for (name, value) in &self.request.headers {
            request = request.header(name, value);
        }
        let request = request
            .extension(Trusted(self.request.user.clone()))
            .body(Body::empty());
        let Ok(response) = router(Arc::clone(&self.server))
            .oneshot(request.map_err(|_| LogError::InvalidName)?)
            .await;
        match response.status().as_u16() {
            200 => {
                let bytes = axum::body::to_bytes(response.into_body(), LOG_BYTES_MAX)
                    .await
                    .map_err(|_| LogError::NoResponse)?;
                Ok(String::from_utf8_lossy(&bytes)
                    .lines()
                    .take(LOG_LINES)
                    .map(str::to_owned)
                    .collect())
            }
            // The node has no log for this container instance.
            400 => Ok(Vec::new()),
            403 => Err(LogError::Forbidden),
            _ => Err(LogError::NoResponse),
        }
    }
}

/// The reason why a container's log could not be read.
#[derive(Debug, thiserror::Error)]
enum LogError {
    #[error("invalid name")]
    InvalidName,
    #[error("forbidden")]
    Forbidden,
    #[error("the node does not answer")]
    NoResponse,
}

/// Returns the API path of an object or list. Returns `None` if a name is not a valid path segment,
/// since the authorizer would then check a different path.
fn path_of(key: &ObjectKey) -> Option<String> {
    if [&key.namespace, &key.name]
        .iter()
        .any(|part| !part.is_empty() && !path_segment_name(part).is_empty())
    {
        return None;
    }
    let root = if key.resource.group.is_empty() {
        "/api"
    } else {
        "/apis"
    };
    let scope = if key.namespace.is_empty() {
        ""
    } else {
        "namespaces"
    };
    let version = kind_of(&key.resource)?.api_version();
    let parts: [&str; 6] = [
        root,
        &version,
        scope,
        &key.namespace,
        &key.resource.resource,
        &key.name,
    ];
    Some(
        parts
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join("/"),
    )
}
