//! The outputs of a node agent.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api::{ObjectKey, Request, Uid};

use crate::runtime::{RuntimeCommand, Usage};
use crate::{Checkpoint, RequestId};

/// The type of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    /// Something happened as it should.
    Normal,
    /// Something needs attention.
    Warning,
}

/// An Event to record, with component `kubelet` and the node as its host. The driver's recorder counts repetitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRecord {
    /// The Event's object.
    pub regarding: ObjectKey,
    /// The uid of that object; a node's Events carry its name, as kubelets' do.
    pub uid: Option<Uid>,
    /// The part of the object that it is about, as in `spec.containers{web}`.
    pub field_path: Option<String>,
    /// Normal or warning.
    pub event_type: EventType,
    /// One CamelCase word.
    pub reason: &'static str,
    /// A sentence for people.
    pub message: String,
}

/// The sign of life of a node, every ten seconds. It is never stored: Leases are made from it on read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The last measured usage of the node's containers, by the text of their [`crate::runtime::ContainerId`].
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
    /// An Event to record.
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
