//! The inputs of a node agent.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use coracle_api::annotations::compose::ServiceName;
use coracle_api::{GroupResource, Response, Uid, WatchEvent};
use coracle_runtime::{Resolver, RuntimeEvent};
use serde::{Deserialize, Serialize};

use crate::{CheckpointError, Measurements, ShutdownScope};

/// Matches a response to one of the agent's requests. An agent never reuses an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(pub u64);

/// One input of [`crate::NodeAgent::step`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Input {
    /// A change to an object that the node watches: its pods (`spec.nodeName`), its own Node, and
    /// the cluster's ConfigMaps, Secrets and Services.
    Watch {
        resource: GroupResource,
        event: WatchEvent,
    },
    /// Starts a full listing, delivered as [`Input::Watch`], because the agent may have missed
    /// changes. [`Input::Synced`] ends it. The listing must not be older than earlier inputs. A new
    /// agent starts in this state.
    Listing,
    /// Ends a listing. Pods that were not in it have been deleted, and the agent removes any
    /// checkpointed ones before the node reports Ready.
    Synced,
    /// An event from the runtime.
    Runtime(RuntimeEvent),
    /// The response to an [`crate::Output::Request`]. Every request must get one, even if it is a
    /// failure because no server is reachable.
    Response(RequestId, Response),
    /// The result of an [`crate::Output::Checkpoint`]: either the checkpoint is durable, or the
    /// write failed with this message. Every checkpoint must get exactly one result, sent to the
    /// agent that emitted it.
    CheckpointSaved(Result<(), CheckpointError>),
    /// Sets the heartbeat interval. The default is ten seconds.
    HeartbeatEvery(Duration),
    /// Whether this is the cluster's only node, which needs no [`crate::Output::Alive`].
    Alone(bool),
    /// The node's address has changed.
    AddressChanged(IpAddr),
    /// The machine's resolver, for the pods that start from now on.
    Resolver(Resolver),
    /// The image with this canonical name was imported or has a new copy. Containers that are
    /// waiting for it retry their pull immediately.
    ImageChanged(String),
    /// A call is waiting for this pod. If the pod is queued to start after a restart of the node,
    /// it skips the queue.
    PodCalled(Uid),
    /// The driver is about to pause this pod, for a backup or a sleep. Until [`Input::Resumed`], the
    /// agent does not probe, start or stop its containers, and its grace period does not run.
    Paused(Uid),
    /// The pause that [`Input::Paused`] announced is over.
    Resumed(Uid),
    /// The machine slept, or its wall clock was set.
    ClockJumped,
    /// The ID of the cluster's history. If it differs from the last one, the cluster was recovered or
    /// restored, and may have lost its latest writes. The watch events that follow may then have
    /// lower revisions than earlier ones.
    Incarnation(String),
    /// The cluster has a new key for ServiceAccount tokens, and refuses all earlier tokens.
    TokenKeyReplaced,
    /// A measurement of the machine, expected at least every two seconds. A node that receives none
    /// is never under pressure.
    Measured(Measurements),
    /// The node is about to stop, while other nodes keep running. The agent reports this in the
    /// Node's status, so that the cluster moves the node's pods.
    AnnounceStop,
    /// Whether the machine sleeps, or is about to. The agent reports this in the Node's status, so
    /// that the node is suspect before it falls silent.
    Sleeping(bool),
    /// The node is about to stop. The agent terminates the pods of this scope, and admits no more
    /// pods. Keep stepping it, and keep the volumes and the network available, until
    /// [`crate::NodeAgent::has_stopped_pods`]. Send a scope with data before [`ShutdownScope::All`].
    Shutdown(ShutdownScope),
    /// The Compose services that pods on other nodes still need. A shutdown does not stop the pods
    /// of such a service until a later input omits it, or
    /// [`coracle_api::workload::shutdown::HOLD_TIME`] has passed.
    HoldServices(BTreeSet<ServiceName>),
    /// Time has passed. Send this at [`crate::NodeAgent::next_wakeup`], and once right after
    /// creating the agent.
    Tick,
}
