//! What the instances of a container share, and the public handle to it.
//!
//! This module has no lifecycle rules: a guest's report becomes an event for the agent.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use coracle_runtime::{
    ContainerId, ContainerSpec, KeyValueAnswering, KeyValueCall, KeyValueError, LogStream,
    RuntimeEvent, RuntimeHost, Sandbox,
};
use coracle_sandbox::usage::Full;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::container::termination::Ending;
use crate::http::membership::Membership;
use crate::http::outgoing::HttpClient;
use crate::wasi::allowed_hosts::HostFilter;
use crate::wasi::stdio::{Log, Outputs};

/// The least time between two changes of readiness, because the node writes each into the pod's
/// status.
const READINESS_INTERVAL: Duration = Duration::from_millis(100);

/// The state that a container's instances share.
pub(crate) struct Platform {
    pub(crate) container: ContainerId,
    pub(crate) host: Arc<dyn RuntimeHost>,
    /// The container's log, even if an instance has other streams.
    pub(crate) log: Log,
    /// The request to end the container.
    pub(crate) ending: watch::Sender<Ending>,
    /// The hosts that its guests may call.
    pub(crate) hosts: HostFilter,
    /// The client of its outgoing requests, from the first one on.
    pub(crate) http: OnceLock<HttpClient>,
    /// The last readiness report and its time. A guest counts as ready before its first report.
    readiness: Mutex<(bool, Option<Instant>)>,
    /// The ports on which its clients expect it, and whether it was told that it listens on one of
    /// them.
    ports: Vec<u16>,
    listens: AtomicBool,
    /// Whether the log has named a disk limit.
    has_met_disk_limit: AtomicBool,
}

impl fmt::Debug for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Platform")
            .field("container", &self.container)
            .finish_non_exhaustive()
    }
}

impl Platform {
    /// For a new container, or for one of its components with the container's `ending`. The error
    /// names a malformed annotation.
    pub(crate) fn new(
        host: &Arc<dyn RuntimeHost>,
        spec: &ContainerSpec,
        outputs: &Arc<Outputs>,
        component: Option<(Membership, watch::Sender<Ending>)>,
    ) -> Result<Self, String> {
        let log = Log::new(
            Arc::clone(host),
            spec.id.clone(),
            LogStream::Stderr,
            Arc::clone(outputs),
        );
        let (component, ending) = component.unzip();
        Ok(Self {
            container: spec.id.clone(),
            host: Arc::clone(host),
            hosts: HostFilter::new(spec, component.map(Arc::new), log.clone())?,
            http: OnceLock::new(),
            log,
            ending: ending.unwrap_or_else(|| watch::Sender::new(Ending::No)),
            readiness: Mutex::new((true, None)),
            ports: spec.ports.clone(),
            listens: AtomicBool::new(false),
            has_met_disk_limit: AtomicBool::new(false),
        })
    }

    /// Names the limit in the log when one first fails a guest's call. The guest itself learns only
    /// that the disk is full.
    pub(crate) fn report_disk_limit(&self, error: &io::Error) {
        if let Some(full) = error
            .get_ref()
            .and_then(|cause| cause.downcast_ref::<Full>())
            && !self.has_met_disk_limit.swap(true, Ordering::Relaxed)
        {
            self.log.line(&format!("coracle: {full}"));
        }
    }

    /// A guest listens on a port: the first that its container's spec names makes the container
    /// ready where no probe does.
    pub(crate) fn listens_on(&self, port: u16) {
        if self.ports.contains(&port) {
            self.serves();
        }
    }

    /// Clients of the container are served from now on.
    pub(crate) fn serves(&self) {
        if !self.listens.swap(true, Ordering::Relaxed) {
            self.host.event(RuntimeEvent::Listening {
                id: self.container.clone(),
            });
        }
    }

    /// Keeps the container unready during `start`, however long that takes. Afterwards the guest's
    /// own last report holds.
    pub(crate) async fn unready_during<T, E>(
        &self,
        start: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.say_ready(false);
        let started = start.await?;
        self.say_ready(self.readiness.lock().await.0);
        self.serves();
        Ok(started)
    }

    fn say_ready(&self, ready: bool) {
        self.host.event(RuntimeEvent::ReadinessSaid {
            id: self.container.clone(),
            ready,
        });
    }
}

/// A WebAssembly container, as the implementation of an interface sees it. Clones are cheap.
///
/// The metadata is that of the container's creation.
#[derive(Clone, Debug)]
pub struct ContainerHandle(Arc<Handle>);

struct Handle {
    platform: Arc<Platform>,
    namespace: String,
    pod: String,
    service_account: String,
    address: IpAddr,
    metadata: coracle_runtime::PodMetadata,
    env: Vec<(String, String)>,
}

/// Leaves out the environment, which may hold Secrets.
impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}/{}",
            self.namespace, self.pod, self.platform.container.container
        )
    }
}

impl ContainerHandle {
    pub(crate) fn new(
        platform: &Arc<Platform>,
        sandbox: &Sandbox,
        spec: &ContainerSpec,
        env: &[(String, String)],
    ) -> Self {
        Self(Arc::new(Handle {
            platform: Arc::clone(platform),
            namespace: sandbox.namespace.clone(),
            pod: sandbox.name.clone(),
            service_account: sandbox.service_account.clone(),
            address: sandbox.address,
            metadata: spec.pod.clone(),
            env: env.to_vec(),
        }))
    }

    /// The container's name in its pod.
    pub fn name(&self) -> &str {
        &self.0.platform.container.container
    }

    /// The pod's namespace.
    pub fn namespace(&self) -> &str {
        &self.0.namespace
    }

    /// The pod's name.
    pub fn pod(&self) -> &str {
        &self.0.pod
    }

    /// The pod's uid.
    pub fn pod_uid(&self) -> &coracle_api::Uid {
        &self.0.platform.container.pod
    }

    /// The pod's address.
    pub fn pod_ip(&self) -> IpAddr {
        self.0.address
    }

    /// The name of the pod's node.
    pub fn node(&self) -> &str {
        &self.0.metadata.node
    }

    /// The name of the pod's ServiceAccount. With the namespace it is the caller's identity; a
    /// pod's author chooses labels freely.
    pub fn service_account(&self) -> &str {
        &self.0.service_account
    }

    /// The pod's labels.
    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.0.metadata.labels
    }

    /// The pod's annotations.
    pub fn annotations(&self) -> &BTreeMap<String, String> {
        &self.0.metadata.annotations
    }

    /// The name of the calling component, if the container runs an application.
    pub fn component(&self) -> Option<&str> {
        self.0
            .platform
            .hosts
            .component
            .as_ref()
            .map(|component| component.name.as_str())
    }

    /// The container's environment in its order, with the values of ConfigMaps and Secrets. A
    /// [component](Self::component) has only its variables.
    pub fn env(&self) -> &[(String, String)] {
        &self.0.env
    }

    /// Calls one of the pod's buckets, with the rights and bounds of `wasi:keyvalue`. The empty
    /// name means `default`.
    ///
    /// A [component](Self::component) reaches only the buckets that its application gives it.
    pub fn key_value(&self, bucket: &str, call: KeyValueCall) -> KeyValueAnswering {
        let name = if bucket.is_empty() { "default" } else { bucket };
        if self
            .0
            .platform
            .hosts
            .component
            .as_ref()
            .is_some_and(|component| !component.buckets.contains(name))
        {
            return Box::pin(std::future::ready(Err(KeyValueError::AccessDenied)));
        }
        self.0.platform.host.key_value(self.pod_uid(), bucket, call)
    }

    /// Writes a line to the container's log. It waits while an attached client reads nothing.
    pub async fn log(&self, line: &str) {
        self.0.platform.log.writable().await;
        self.0.platform.log.line(line);
    }

    /// Whether the container was asked to end, or has ended.
    pub fn is_terminating(&self) -> bool {
        *self.0.platform.ending.borrow() >= Ending::Interrupt
    }

    /// Waits until [`Self::is_terminating`] is true.
    pub async fn terminating(&self) {
        // This handle keeps the sender.
        let _ = self
            .0
            .platform
            .ending
            .subscribe()
            .wait_for(|ending| *ending >= Ending::Interrupt)
            .await;
    }

    /// Says whether the container is ready, in addition to its probes. A change waits until 100 ms
    /// after the last one.
    pub async fn set_ready(&self, ready: bool) {
        let mut said = self.0.platform.readiness.lock().await;
        if said.0 == ready {
            return;
        }
        if let Some(at) = said.1 {
            tokio::time::sleep_until(at + READINESS_INTERVAL).await;
        }
        *said = (ready, Some(Instant::now()));
        self.0.platform.say_ready(ready);
    }
}
