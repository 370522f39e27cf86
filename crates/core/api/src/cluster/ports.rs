//! The conditions that report the ports which a member should have opened, and has not.
//!
//! Only a member knows that it cannot bind a port, but every member must give the same verdict. So
//! the member adds a condition to the Service. An Ingress has no conditions, and all Ingresses
//! share two listeners, so those are reported on the member's Node. A condition is removed when
//! its port opens, which means that nothing is written while all is well.
//!
//! A worker is not trusted to say that a Service fails, so it reports all ports of Services in one
//! condition of its own Node.
//!
//! The status is `False`, with one exception. Several members on one address compete for a port,
//! and clients are served if any of them wins. The others cannot tell who has the port, so their
//! status is `Unknown` until all of them have failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ingress::ControllerState;
use crate::{ObjectKey, Revision};

/// The suffix of the type of a Service's condition. The type begins with the reporting node's name.
const SERVICE_CONDITION_SUFFIX: &str = ".coracle.dev/PortsOpen";
/// The type of the condition in which a worker's Node reports the ports of Services.
pub const WORKER_PORTS_CONDITION: &str = "coracle.dev/ServicePorts";
/// The reason for a port that belongs to an older Service.
pub const PORT_ALREADY_TAKEN: &str = "PortAlreadyTaken";

/// Returns the type of the condition that a node's member adds to a Service.
pub fn service_condition(node: &str) -> String {
    format!("{node}{SERVICE_CONDITION_SUFFIX}")
}

/// The reverse of [`service_condition`]. Returns `None` for any other type.
pub fn node_of_condition(condition: &str) -> Option<&str> {
    condition.strip_suffix(SERVICE_CONDITION_SUFFIX)
}

/// Returns the type of the Node's condition for the Ingress listener with or without TLS.
pub fn ingress_condition(is_tls: bool) -> &'static str {
    if is_tls {
        "coracle.dev/IngressHTTPS"
    } else {
        "coracle.dev/IngressHTTP"
    }
}

/// Why a port is not open.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClosedPort {
    /// The reason of the condition and of the Event.
    pub reason: &'static str,
    /// The port, the cause and the remedy, in the form `cannot open ...`.
    pub message: String,
    /// Whether another process has the port.
    pub is_in_use: bool,
}

/// What a process has done about the ports of Services.
#[derive(Clone, Debug, Default)]
pub struct ServicePorts {
    /// The revision of the store whose ports it has tried to open.
    pub revision: Revision,
    /// The Services that lack ports, each with at least one.
    pub closed: BTreeMap<ObjectKey, Vec<ClosedPort>>,
}

/// The listeners of one process. It knows their state before the cluster does, and even without a
/// majority.
#[derive(Clone, Debug, Default)]
pub struct Listeners {
    /// The node of the member that has opened them.
    pub node: String,
    /// `None` if the process opens no ports for Services.
    pub services: Option<Arc<ServicePorts>>,
    /// `None` if the process runs no Ingress controller.
    pub ingress: Option<Arc<ControllerState>>,
}
