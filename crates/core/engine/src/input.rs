//! The inputs of a control plane.

use std::time::Duration;

use coracle_api::Response;
use coracle_base::Now;
use coracle_raft::{MemberId, Message, PersistId, ReadId};
use coracle_store::{Store, Transaction};

use crate::{ActionId, PeerMessage};

/// Matches an outcome to its proposal. The driver chooses the ID and never reuses it within a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// How far the two clocks may drift apart between steps before the driver sends
/// [`Input::ClockJumped`]. This exceeds clock slewing, and no grace period is shorter.
pub const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(2);

/// Whether the clocks drifted apart between two readings.
pub fn clock_jumped(before: Now, now: Now) -> bool {
    let mono = now.mono.saturating_since(before.mono);
    let expected = before.wall + mono;
    now.wall
        .saturating_since(expected)
        .max(expected.saturating_since(now.wall))
        > CLOCK_DRIFT_MAX
}

/// An input of [`crate::ControlPlane::step`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A message from another member.
    Peer(MemberId, PeerMessage),
    /// Recent messages to a member may be lost.
    Unreachable(MemberId),
    /// A member's process appears to have exited: its connection broke, and its port is closed.
    Gone(MemberId),
    /// A member has started or stopped, or a link has failed or healed: see
    /// [`coracle_raft::Config::quiesce`].
    LinksChanged,
    /// A snapshot that another member sent with [`crate::Output::SendSnapshot`] has been fully
    /// received, persisted and loaded.
    SnapshotReceived {
        /// The sender.
        from: MemberId,
        /// The Raft message that describes the snapshot.
        message: Message,
        /// The snapshot's contents.
        store: Box<Store>,
    },
    /// A snapshot transfer to a member has finished, successfully or not.
    SnapshotSent(MemberId, bool),
    /// Starts a linearizable read, which sees every write acknowledged before it: see
    /// [`crate::Wait::Read`]. The driver chooses the ID. The two highest IDs are reserved for the
    /// control plane's own reads.
    Read(ReadId),
    /// Asks for the leadership to move to the given member. This member need not be the leader.
    TransferLead(MemberId),
    /// This member is about to stop. If it leads, it transfers the leadership where possible.
    HandOver,
    /// Whether this member can hold the shared address. Before it sends `false`, the driver removes
    /// the address from its interface. See [`crate::ControlPlane::address_lease`].
    CanHoldAddress(bool),
    /// How many ports of Services and Ingresses this member has failed to open. The shared address
    /// moves to a candidate that has fewer such ports.
    ClosedPorts(u32),
    /// Everything up to this batch is durable.
    Persisted(PersistId),
    /// How much of the log's reserve is left, from 0 to 100 percent. Below 100 the disk is full:
    /// see [`crate::ProposalOutcome::DiskFull`].
    Reserve(u8),
    /// A transaction that a request handler prepared. A follower forwards it to the leader.
    Submit(ProposalId, Transaction),
    /// The response to a request from [`crate::Output::Prepare`].
    Responded(ActionId, Response),
    /// A node's agent is alive. A follower forwards this to the leader.
    Heartbeat(String),
    /// The monotonic and the wall clock drifted apart by more than [`crate::CLOCK_DRIFT_MAX`] since
    /// the last step, because the machine slept or its clock was set.
    ///
    /// Heartbeats that did not arrive during that time do not count as missed.
    ClockJumped,
    /// The answer to [`crate::Output::CheckLinks`]: the members without a connection, and their
    /// names for messages.
    LinksDown(Vec<(MemberId, String)>),
    /// The last requested snapshot could not be saved. The next attempt waits until the log has
    /// grown again.
    SnapshotFailed,
    /// The snapshot at this index is damaged or missing. If it is the latest snapshot, the member
    /// saves a new one, because lagging peers and its own next start depend on it.
    SnapshotUnreadable(u64),
    /// A snapshot of the state at this index is durable.
    SnapshotSaved {
        /// The index of the last entry in it.
        index: u64,
        /// The term of that entry.
        term: u64,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_jump_when_they_drift_apart_and_not_when_time_passes() {
        let before = Now::default();
        let later = before.after(Duration::from_secs(100));
        assert!(!clock_jumped(before, later));
        assert!(!clock_jumped(
            before,
            Now {
                wall: later.wall + CLOCK_DRIFT_MAX,
                ..later
            }
        ));
        let slept = Now {
            wall: later.wall + Duration::from_secs(3),
            ..later
        };
        assert!(
            clock_jumped(before, slept) && clock_jumped(slept, later.after(Duration::from_secs(1)))
        );
    }
}
