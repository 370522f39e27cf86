//! Detects that a member cannot reach a majority, so that it can fail requests immediately.
//!
//! Without this, each request would time out while it waits for a leader. For example, the owner of
//! a disconnected laptop could not even list the pods that still run on it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{Instant, majority};
use coracle_raft::MemberId;

/// How often a member without a leader checks its links to the voters.
const CHECK_EVERY: Duration = Duration::from_millis(150);
/// How often a member with a leader checks its link to the leader.
const LED_CHECK_EVERY: Duration = Duration::from_millis(500);
/// How many consecutive checks must find no majority before requests are rejected. An election in a
/// healthy group takes less time.
const CHECKS: u32 = 4;

/// The state of a member that cannot reach a majority of the voters. Its message names the
/// unresponsive voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumLoss {
    missing: Arc<[String]>,
}

impl QuorumLoss {
    /// Creates the state from the names of the unresponsive members.
    pub fn without(names: impl IntoIterator<Item = String>) -> Self {
        Self {
            missing: names.into_iter().collect(),
        }
    }
}

impl fmt::Display for QuorumLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.missing.len() == 1 {
            "does"
        } else {
            "do"
        };
        write!(
            f,
            "no majority of the members is reachable: {} {verb} not answer",
            self.missing.join(", ")
        )
    }
}

/// Decides from the driver's links whether a majority is reachable.
#[derive(Debug, Default)]
pub(crate) struct QuorumMonitor {
    leader: Option<MemberId>,
    voters: Vec<MemberId>,
    /// When the next check is due. A leader needs none, because Raft makes it step down without a
    /// majority.
    due: Option<Instant>,
    /// The checks in a row that found no majority.
    failed: u32,
    loss: Option<QuorumLoss>,
}

impl QuorumMonitor {
    pub(crate) fn loss(&self) -> Option<&QuorumLoss> {
        self.loss.as_ref()
    }

    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        self.due
    }

    /// Updates the monitor after a step. Returns the members whose links the driver must check, if
    /// a check is due.
    pub(crate) fn step(
        &mut self,
        now: Instant,
        me: MemberId,
        leader: Option<MemberId>,
        voters: &[MemberId],
    ) -> Option<Vec<MemberId>> {
        if self.leader != leader || self.voters != voters {
            self.leader = leader;
            self.voters = voters.to_vec();
            self.due =
                (leader != Some(me) && voters.iter().any(|voter| *voter != me)).then_some(now);
            // Reset immediately, so that requests made after a new leader appears are not rejected
            // by the old verdict.
            if leader.is_some() || self.due.is_none() {
                self.failed = 0;
                self.loss = None;
            }
        }
        self.due.filter(|due| *due <= now)?;
        self.due = Some(now + CHECK_EVERY);
        let outgoing_leader = leader.filter(|leader| !voters.contains(leader));
        Some(
            voters
                .iter()
                .copied()
                .chain(outgoing_leader)
                .filter(|member| *member != me)
                .collect(),
        )
    }

    /// Records the members without a link, and their names. Returns whether this check confirmed
    /// the loss of the quorum.
    pub(crate) fn checked(&mut self, now: Instant, mut down: Vec<(MemberId, String)>) -> bool {
        let Some(due) = &mut self.due else {
            return false;
        };
        // A learner never starts an election, so it goes on naming a leader that is gone. A known
        // leader therefore counts only while the link to it is up.
        let is_led = self
            .leader
            .is_some_and(|leader| down.iter().all(|(member, _)| *member != leader));
        if is_led {
            *due = now + LED_CHECK_EVERY;
        }
        down.retain(|(member, _)| self.voters.contains(member));
        let reachable = self.voters.len().saturating_sub(down.len());
        let has_majority = is_led || reachable >= majority(self.voters.len());
        self.failed = if has_majority {
            0
        } else {
            self.failed.saturating_add(1)
        };
        self.loss = (self.failed >= CHECKS)
            .then(|| QuorumLoss::without(down.into_iter().map(|(_, name)| name)));
        self.failed == CHECKS
    }
}

#[cfg(test)]
mod tests;
