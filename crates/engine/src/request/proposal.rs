//! One transaction from its submission to its outcome. It is submitted again only when it certainly
//! had no effect.

use std::ops::ControlFlow;
use std::time::Duration;

use coracle_api::Status;
use coracle_base::Instant;
use coracle_store::{Applied, Refused, Transaction};

use super::wait::{Interrupted, Wait, Waited, refused, unavailable};
use crate::{ProposalOutcome, Published};

/// How long a proposal may take before the client is told that its outcome is not known.
pub(super) const PROPOSAL_WAIT: Duration = Duration::from_secs(30);
/// How many leaders a transaction is offered to, when those before are certain not to have it.
pub(super) const LEADERS_TRIED_MAX: usize = 5;

/// The next wait, or the end: the result of apply, or the answer to give without one.
pub(super) type Step = ControlFlow<Result<Result<Applied, Refused>, Status>, Wait>;

/// A transaction under way. Its steps are a [`Wait`], or the end: the result of apply, or the
/// answer to give without one.
#[derive(Debug)]
pub struct Proposal {
    /// A copy for the next leader.
    retry: Option<Transaction>,
    leaders_tried: usize,
    until: Instant,
}

impl Proposal {
    /// Submits a transaction once.
    pub fn once(member: &impl Published, now: Instant, transaction: Transaction) -> (Self, Step) {
        let mut proposal = Self {
            retry: None,
            leaders_tried: 0,
            until: now + PROPOSAL_WAIT,
        };
        let step = proposal.submit(member, transaction);
        (proposal, step)
    }

    /// Submits a transaction, and again after a change of the leader. Without a leader, the writer
    /// waits like a reader.
    pub fn retrying(
        member: &impl Published,
        now: Instant,
        transaction: Transaction,
    ) -> (Self, Step) {
        // A controller's transaction ends with its term, and a sole member has no other leader.
        let retry = (transaction.term.is_none() && member.readiness().needs_barrier())
            .then(|| transaction.clone());
        let (proposal, step) = Self::once(member, now, transaction);
        (Self { retry, ..proposal }, step)
    }

    /// Takes the result of the last wait.
    ///
    /// # Panics
    ///
    /// With a result that the last step did not ask for: that is a defect of the driver.
    pub fn resume(&mut self, member: &impl Published, waited: Waited) -> Step {
        match (waited, &self.retry) {
            (Waited::Submitted(Ok(ProposalOutcome::NotLeader)), Some(_))
                if self.leaders_tried < LEADERS_TRIED_MAX =>
            {
                ControlFlow::Continue(Wait::Read)
            }
            (Waited::Submitted(outcome), _) => ControlFlow::Break(result(member, outcome)),
            (Waited::Read(Ok(())), Some(transaction)) => self.submit(member, transaction.clone()),
            (Waited::Read(Err(why)), _) => ControlFlow::Break(Err(why.read_status())),
            (waited, _) => panic!("a proposal was resumed with {waited:?}"),
        }
    }

    fn submit(&mut self, member: &impl Published, transaction: Transaction) -> Step {
        // A refused write must not take effect later.
        if let Some(loss) = member.quorum_loss() {
            return ControlFlow::Break(Err(refused(&loss)));
        }
        self.leaders_tried += 1;
        ControlFlow::Continue(Wait::Submit {
            transaction,
            until: self.until,
        })
    }
}

/// The result of apply, or the answer to give without one.
pub(super) fn result(
    member: &impl Published,
    outcome: Result<ProposalOutcome, Interrupted>,
) -> Result<Result<Applied, Refused>, Status> {
    Err(match outcome {
        Ok(ProposalOutcome::Applied(result)) => return Ok(result),
        Ok(ProposalOutcome::NotLeader) => member.quorum_loss().map_or_else(
            || unavailable("there is no leader; try again"),
            |loss| refused(&loss),
        ),
        Ok(ProposalOutcome::Busy) => unavailable(
            "too many changes wait to be written, or this member's disk does not answer; try again later",
        ),
        Ok(ProposalOutcome::DiskFull) => {
            let message = "the disk of this member is full, so it keeps its log's reserve for deletions; \
                           enlarge the disk or move files off it; deleting pods or claims also frees space, and destroys their files";
            Status::failure(507, None, message)
        }
        Ok(ProposalOutcome::Unknown) => Interrupted::TimedOut.write_status(),
        Err(why) => why.write_status(),
    })
}
