//! The outputs of a node agent.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api::events::EventRecord;
use coracle_api::{Request, Uid};
use coracle_runtime::{RuntimeCommand, Usage};

use crate::{Checkpoint, RequestId};

/// The sign of life of a node, every ten seconds. It is never stored: Leases are made from it on
/// read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The last measured usage of the node's containers, by the text of their
    /// [`coracle_runtime::ContainerId`].
    pub usage: BTreeMap<String, Usage>,
}

/// One output of [`crate::NodeAgent::step`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Output {
    /// A request to the API server, to be answered with [`crate::Input::Answer`].
    Request(RequestId, Request),
    /// A command for the runtime.
    Runtime(RuntimeCommand),
    /// A checkpoint that replaces the previous one. It holds Secrets, so the driver must seal it.
    /// The agent gives no other checkpoint before [`crate::Input::CheckpointSaved`].
    Checkpoint(Checkpoint),
    /// An Event to record, with the component `kubelet` and the node as its host. The driver's
    /// recorder counts repetitions.
    Event(EventRecord),
    /// The node is alive.
    Heartbeat(Heartbeat),
    /// A pod has this address from now on, or (`None`) no pod has.
    RouteChanged {
        /// The address.
        address: IpAddr,
        /// The pod.
        pod: Option<Uid>,
    },
}
