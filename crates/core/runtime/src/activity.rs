//! A live feed of what pods do under virtual time: their messages, their calls to disks and stores,
//! and the data that they lose in a crash.
//!
//! A simulation uses the feed to decide when and where to inject faults, and to write its report.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_api::Object;

use crate::{FaultTarget, StoreMishap};

/// The maximum number of bytes that are kept of a message: enough to get past HTTP headers.
const HEAD_BYTES_MAX: usize = 2 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Activity {
    /// A node is about to run a pod.
    Placed {
        pod: FaultTarget,
        node: String,
        /// The Pod, its owner, and the owner's owner, as far as they exist.
        lineage: Vec<Arc<Object>>,
        /// Identifies the pod's databases and buckets. Pods that share those have the same value.
        store_scope: String,
    },
    /// An entry has been added to the cluster's trace.
    Traced {
        pod: FaultTarget,
        entry: Traced,
    },
    /// A container exited with 0 without being asked to stop, and is now restarting. The restart
    /// shows that it was meant to keep running.
    Quit {
        /// The length of the trace before that exit.
        entry: u64,
    },
    /// A guest has begun to wait for a sync of a volume.
    Syncing {
        pod: FaultTarget,
        is_replicated: bool,
    },
    Disk(DiskCall),
    /// A guest has made an SQL or key-value call, which has not reached the store yet.
    StoreCalled {
        pod: FaultTarget,
        is_commit: bool,
    },
    /// The outcome of an SQL or key-value call is decided, but the guest has not received it yet.
    Store(StoreCall),
    /// The guest is no longer waiting for an SQL or key-value call.
    StoreReturned {
        pod: FaultTarget,
    },
    /// A crash or a failed sync has damaged a file.
    Loss {
        target: FaultTarget,
        loss: Loss,
    },
    /// A guest or a check has set a timer or a timeout of this length.
    Timer(Duration),
    /// A message has entered the network.
    Sent {
        from: Option<FaultTarget>,
    },
    /// A message has arrived, or is lost.
    Message(Message),
    /// A request of the host has failed, and will be sent again.
    AttemptFailed {
        text: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traced {
    Start,
    Line,
    Trap,
    Exit { code: i32 },
}

/// An SQL or key-value call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreCall {
    pub pod: FaultTarget,
    /// The store and the start of the request, such as `sql default: COMMIT`.
    pub text: String,
    /// Whether it is a `COMMIT`, or a write outside a transaction.
    pub is_commit: bool,
    pub mishap: Option<StoreMishap>,
    /// The time that faults have added.
    pub delay: Duration,
    pub outcome: StoreOutcome,
}

impl StoreCall {
    /// Returns the store as its pod names it, such as `sql default`.
    pub fn store(&self) -> &str {
        self.text.split(": ").next().unwrap_or_default()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreOutcome {
    /// The call succeeded. Holds the start of the result, which may be empty.
    Succeeded(String),
    /// The store has answered with this error, for example because of a constraint.
    Rejected(String),
    /// The store could not serve the call, and the guest gets this error.
    Failed(String),
    /// The guest has stopped waiting. The call may have taken effect.
    Canceled,
}

/// A guest's call that changes or syncs a volume. Other calls are reported only if they fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskCall {
    pub pod: FaultTarget,
    /// The last component of the file's path.
    pub file: String,
    pub operation: DiskOperation,
    pub has_failed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    Create,
    Write {
        offset: u64,
        bytes: usize,
    },
    Truncate {
        length: u64,
    },
    Rename {
        to: String,
    },
    Remove,
    Sync,
    /// Any other call, such as an `open` or a read. It is reported only if it fails.
    Access,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The last component of the file's path.
    pub file: String,
    pub kind: LossKind,
}

/// The change to a file that did not survive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LossKind {
    /// This many bytes are missing at the end.
    Tail {
        bytes: u64,
    },
    /// This many bytes have their earlier contents.
    Overwrite {
        bytes: u64,
    },
    /// This many bytes at the end are garbage.
    Garbage {
        bytes: u64,
    },
    Truncation,
    Creation,
    Rename {
        to: String,
    },
    Removal,
}

/// A datagram, or a segment of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender. Here and in `to`, `None` stands for the host.
    pub from: Option<FaultTarget>,
    pub to: Option<FaultTarget>,
    pub transport: Transport,
    /// A number that the segments of one connection share. A datagram has none.
    pub connection: Option<u64>,
    pub contents: Contents,
    pub time_in_flight: Duration,
    pub is_lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    Tcp,
    Udp,
}

/// The length of a message, and its first bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    pub length: usize,
    pub head: Vec<u8>,
}

impl Contents {
    pub fn of(bytes: &[u8]) -> Self {
        Self {
            length: bytes.len(),
            head: bytes[..bytes.len().min(HEAD_BYTES_MAX)].to_vec(),
        }
    }
}

type Observer = Box<dyn Fn(Activity) + Send + Sync>;

/// Passes the activity of a cluster's pods to one observer. Clones share that observer.
#[derive(Clone, Default)]
pub struct ActivityFeed(Arc<OnceLock<Observer>>);

impl ActivityFeed {
    /// Sets the observer. It is called while the reporting code holds its locks, so it must not
    /// call back into the cluster.
    ///
    /// # Panics
    ///
    /// Panics if the feed already has an observer.
    pub fn observe(&self, observer: Observer) {
        assert!(self.0.set(observer).is_ok(), "a feed has one observer");
    }

    pub fn is_observed(&self) -> bool {
        self.0.get().is_some()
    }

    /// Passes an activity to the observer. Without an observer, the closure is never called.
    pub fn report(&self, activity: impl FnOnce() -> Activity) {
        if let Some(observer) = self.0.get() {
            observer(activity());
        }
    }
}

impl fmt::Debug for ActivityFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActivityFeed").finish_non_exhaustive()
    }
}
