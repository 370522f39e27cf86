//! The inputs of a node agent.

use std::net::IpAddr;
use std::time::Duration;

use coracle_api::{GroupResource, Response, WatchEvent};
use coracle_runtime::{Resolver, RuntimeEvent};
use serde::{Deserialize, Serialize};

use crate::Supplies;

/// Which of the agent's requests an answer belongs to; never used twice by one agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(pub u64);

/// One input of [`crate::NodeAgent::step`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Input {
    /// A change of an object that the node watches: its pods (`spec.nodeName`), its own Node,
    /// and the ConfigMaps, Secrets and Services of the cluster.
    Watch {
        /// The resource.
        resource: GroupResource,
        /// The change.
        event: WatchEvent,
    },
    /// Begins a full listing by [`Input::Watch`], because the agent may have missed changes.
    /// [`Input::Synced`] ends it. The listing must not be older than earlier inputs. A new agent
    /// starts in this state.
    Listing,
    /// Ends a listing. Pods that it lacked are gone: the agent removes those of the checkpoint
    /// before the node reports Ready.
    Synced,
    /// An event of the runtime.
    Runtime(RuntimeEvent),
    /// The answer to [`crate::Output::Request`]. Every request must be answered, with a failure
    /// where no server is reachable.
    Answer(RequestId, Response),
    /// The answer to [`crate::Output::Checkpoint`]: the checkpoint survives a power cut, or the
    /// write failed with this message. Every checkpoint must be answered once, and only to the
    /// agent that gave it.
    CheckpointSaved(Result<(), String>),
    /// Sets the heartbeat interval. The default is ten seconds.
    HeartbeatEvery(Duration),
    /// The node is reached at another address.
    AddressChanged(IpAddr),
    /// The machine's resolver, for the pods that start from now on.
    Resolver(Resolver),
    /// The image of this canonical name was imported, or has a new copy. Containers that wait for
    /// it pull again at once.
    ImageChanged(String),
    /// The machine slept, or its wall clock was set.
    ClockJumped,
    /// The cluster has a new key for ServiceAccount tokens, and refuses all earlier tokens.
    TokenKeyReplaced,
    /// A measurement of the machine, every two seconds or more often. A node that gets none is
    /// never under pressure.
    Measured(Supplies),
    /// Time has passed: give it at [`crate::NodeAgent::next_wakeup`] and once right after the agent
    /// was made.
    Tick,
}
