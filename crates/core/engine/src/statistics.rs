//! A control plane's metrics. They never influence a decision.

use coracle_controllers::QueueStatistics;

use crate::{Output, ProposalOutcome};

/// A snapshot of a control plane's metrics.
#[derive(Clone, Debug)]
pub struct Statistics {
    /// The role, the term, the leader and the indexes of the log.
    pub raft: coracle_raft::Status,
    /// The payload bytes of the log's entries in memory.
    pub log_bytes: usize,
    /// The counts since the member's start.
    pub counts: Counts,
    /// The queue of each controller, by name. Only a leader has them, and they count from its
    /// election.
    pub queues: Vec<(&'static str, QueueStatistics)>,
}

/// Counts of a control plane's inputs and outputs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// How often the member learned of a new leader.
    pub leader_changes: u64,
    /// The driver's transactions that have no outcome yet.
    pub proposals_pending: u64,
    /// The driver's transactions that were not applied, or whose outcome is unknown.
    pub proposals_failed: u64,
}

impl Counts {
    /// Counts the outputs of a step.
    pub(crate) fn note(&mut self, outputs: &[Output]) {
        for output in outputs {
            match output {
                Output::Leader(Some(_)) => self.leader_changes += 1,
                Output::Outcome(_, outcome) => {
                    self.proposals_pending = self.proposals_pending.saturating_sub(1);
                    self.proposals_failed +=
                        u64::from(!matches!(outcome, ProposalOutcome::Applied(_)));
                }
                _ => {}
            }
        }
    }
}
