//! The inputs of a control plane.

use std::time::Duration;

use coracle_api::Response;
use coracle_base::Now;
use coracle_raft::{MemberId, Message, PersistId, ReadId};
use coracle_store::{Store, Transaction};

use crate::{ActionId, PeerMessage};

/// Which proposal an outcome belongs to; chosen by the driver, never used twice in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// How far the two clocks may drift apart between two steps before the driver says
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
    /// Nothing but that time has passed.
    Tick,
    /// A message of another member.
    Peer(MemberId, PeerMessage),
    /// Recent messages to a member may be lost.
    Unreachable(MemberId),
    /// A member's process appears to have ended: its connection broke, and its port is closed.
    Gone(MemberId),
    /// A member has started or stopped, or a link has failed or healed: see
    /// [`coracle_raft::Config::quiesce`].
    LinksChanged,
    /// The state that another member sent with [`crate::Output::SendSnapshot`] is here, complete,
    /// durable and read.
    SnapshotReceived {
        /// The sender.
        from: MemberId,
        /// The Raft message that describes the snapshot.
        message: Message,
        /// The state.
        store: Box<Store>,
    },
    /// A state is complete on another member, or did not get there.
    SnapshotSent(MemberId, bool),
    /// A request is to see everything that was acknowledged before it was made: see
    /// [`crate::Wait::Read`]. The driver chooses the id, below the highest that there is.
    Read(ReadId),
    /// This member, whether it leads or not, asks that another one leads.
    TransferLead(MemberId),
    /// This member is about to stop. If it leads, it transfers the leadership where possible.
    HandOver,
    /// Everything up to this batch is durable.
    Persisted(PersistId),
    /// How much of the log's reserve is left, from 0 to 100 percent. Below 100 the disk is full:
    /// see [`crate::ProposalOutcome::DiskFull`].
    Reserve(u8),
    /// A transaction that a request machine prepared. A member that does not lead forwards it.
    Submit(ProposalId, Transaction),
    /// The answer to a request that [`crate::Output::Prepare`] asked for.
    Answered(ActionId, Response),
    /// A node's agent is alive; a member that does not lead tells the leader.
    Heartbeat(String),
    /// The monotonic and the wall clock drifted apart by more than [`crate::CLOCK_DRIFT_MAX`] since
    /// the last step: the machine slept, or its clock was set. Nothing counts as missed for that
    /// time.
    ClockJumped,
    /// The answer to [`crate::Output::CheckLinks`]: the members without a connection, and their
    /// names for messages.
    LinksDown(Vec<(MemberId, String)>),
    /// The snapshot that was asked for last could not be saved: the next one is when the log has
    /// grown again.
    SnapshotFailed,
    /// The snapshot of this index is damaged or missing. If it is the last one, the member saves
    /// another: its peers and its next start need it.
    SnapshotUnreadable(u64),
    /// A snapshot of the state at this index is durable.
    SnapshotSaved {
        /// The index of the last entry in it.
        index: u64,
        /// Its term.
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
