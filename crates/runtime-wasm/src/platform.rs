//! Interfaces beyond WASI's core that components may import: configuration, a key-value store, logging, and the pod's lifecycle.
//!
//! Each is linked by hand: they are small, and wasmtime compares their types with a component's when it is linked. This module has no
//! lifecycle rules: a guest's report becomes an event for the agent.

mod config;
mod key_value;
mod lifecycle;
mod logging;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use coracle_runtime::{ContainerId, ContainerSpec, LogStream, RuntimeEvent, RuntimeHost, Sandbox};
use tokio::sync::watch;
use wasmtime::component::Linker;

use crate::allowed_hosts::HostFilter;
use crate::ending::Ending;
use crate::guest::Guest;
use crate::outgoing::HttpClient;
use crate::stdio::{Log, Outputs};

pub(crate) use lifecycle::{INTERFACE as LIFECYCLE, TERMINATION};

/// The state of these interfaces that a container's instances share.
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
    pod: Pod,
    readiness: lifecycle::Readiness,
    /// The ports on which its clients expect it, and whether it was told that it listens on one of them.
    ports: Vec<u16>,
    listens: AtomicBool,
}

impl fmt::Debug for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Platform").field("container", &self.container).finish_non_exhaustive()
    }
}

/// The metadata that a pod's guests may read.
#[derive(Clone, Debug, Default)]
struct Pod {
    name: String,
    namespace: String,
    uid: String,
    node: String,
    address: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

impl Platform {
    /// For a new container. Labels and annotations are kept only where the program can ask for them.
    ///
    /// The error names a malformed annotation.
    pub(crate) fn new(
        host: &Arc<dyn RuntimeHost>,
        sandbox: &Sandbox,
        spec: &ContainerSpec,
        outputs: &Arc<Outputs>,
        asks_for_pod: bool,
    ) -> Result<Self, String> {
        let log = Log::new(Arc::clone(host), spec.id.clone(), LogStream::Stderr, Arc::clone(outputs));
        let pod = if asks_for_pod { Pod::of(sandbox, spec) } else { Pod::default() };
        Ok(Self {
            container: spec.id.clone(),
            host: Arc::clone(host),
            hosts: HostFilter::new(spec, log.clone())?,
            http: OnceLock::new(),
            log,
            ending: watch::Sender::new(Ending::No),
            pod,
            readiness: lifecycle::Readiness::default(),
            ports: spec.ports.clone(),
            listens: AtomicBool::new(false),
        })
    }

    /// A guest listens on a port: the first that its container's spec names makes the container ready where no probe does.
    pub(crate) fn listens_on(&self, port: u16) {
        if self.ports.contains(&port) {
            self.serves();
        }
    }

    /// Clients of the container are served from now on.
    pub(crate) fn serves(&self) {
        if !self.listens.swap(true, Ordering::Relaxed) {
            self.host.event(RuntimeEvent::Listening { id: self.container.clone() });
        }
    }
}

impl Pod {
    fn of(sandbox: &Sandbox, spec: &ContainerSpec) -> Self {
        Self {
            name: sandbox.name.clone(),
            namespace: sandbox.namespace.clone(),
            uid: sandbox.pod.to_string(),
            node: spec.pod.node.clone(),
            address: sandbox.address.to_string(),
            labels: spec.pod.labels.clone(),
            annotations: spec.pod.annotations.clone(),
        }
    }
}

/// Puts the interfaces into a linker; `offers.rs` names them.
pub(crate) fn link(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    config::link(linker)?;
    key_value::link(linker)?;
    logging::link(linker)?;
    lifecycle::link(linker)
}

/// Links the interfaces that need the concurrent engine.
pub(crate) fn link_concurrent(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    lifecycle::link_concurrent(linker)
}
