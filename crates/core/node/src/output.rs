//! The outputs of a node agent.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api::events::EventRecord;
use coracle_api::{Object, Request, Uid};
use coracle_runtime::{ContainerId, RuntimeCommand, Usage};

use crate::{Checkpoint, RequestId};

/// A node's periodic heartbeat, sent every ten seconds by default. It is never stored. Leases are
/// synthesized from it on read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The last measured usage of the node's containers, keyed by the string form of their
    /// [`coracle_runtime::ContainerId`].
    pub usage: BTreeMap<String, Usage>,
}

/// One output of [`crate::NodeAgent::step`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Output {
    /// A request to the API server. The driver must respond with [`crate::Input::Response`].
    Request(RequestId, Request),
    /// A command for the runtime.
    Runtime(RuntimeCommand),
    /// A checkpoint that replaces the previous one. It contains Secrets, so the driver must encrypt
    /// it. The agent emits no further checkpoint before [`crate::Input::CheckpointSaved`].
    Checkpoint(Checkpoint),
    /// An Event to record, with the component `kubelet` and the node as its host. The driver's
    /// recorder counts repetitions.
    Event(EventRecord),
    /// The node is alive.
    Heartbeat(Heartbeat),
    /// A heartbeat without usage figures, for [`crate::NodeConfig::fast_failover`]. These
    /// heartbeats are too frequent to measure the usage for each.
    Alive,
    /// The agent has compared its first listing with the runtime's containers. For each pod whose
    /// status is outdated, this names one instance that the status shows as running although it has
    /// terminated. No status that this agent writes shows that instance as running.
    Restored(Vec<ContainerId>),
    /// A pod has become ready, or is no longer. A member without a majority cannot store that, and
    /// routes by this instead. Only a node with [`crate::NodeConfig::fast_failover`] reports it.
    ReadinessChanged { pod: Arc<Object>, is_ready: bool },
    /// An IP address was assigned to a pod or released.
    RouteChanged {
        address: IpAddr,
        /// The pod that now has the address, or `None` if it was released.
        pod: Option<Uid>,
    },
}
