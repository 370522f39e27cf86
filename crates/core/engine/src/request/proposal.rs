//! One transaction from its submission to its outcome. It is submitted again only when it certainly
//! had no effect.

use std::ops::ControlFlow;
use std::time::Duration;

use coracle_api::Status;
use coracle_base::Instant;
use coracle_store::{Applied, Refused, Transaction};

use super::wait::{Interrupted, Wait, Waited, refused, unavailable};
use crate::{ProposalOutcome, Published};

/// How long a proposal may take before the client is told that its outcome is unknown.
pub(super) const PROPOSAL_WAIT: Duration = Duration::from_secs(30);
/// The maximum number of leaders that a transaction is offered to. It moves on only if the previous
/// leader certainly does not have it.
pub(super) const LEADERS_TRIED_MAX: usize = 5;

/// Either the next wait, or the final result: the store's verdict, or an error status if there is
/// none.
pub(super) type Step = ControlFlow<Result<Result<Applied, Refused>, Status>, Wait>;

/// A transaction in flight. Each step yields a [`Wait`] or the final result.
#[derive(Debug)]
pub struct Proposal {
    /// A copy of the transaction, to offer to the next leader. It is `None` if there are no
    /// retries.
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

    /// Submits a transaction, and resubmits it after a change of leader. While there is no leader,
    /// it waits at the read barrier.
    pub fn retrying(
        member: &impl Published,
        now: Instant,
        transaction: Transaction,
    ) -> (Self, Step) {
        // A controller's transaction expires with its term, and a sole member has no other leader.
        let retry = (transaction.term.is_none() && member.readiness().needs_barrier())
            .then(|| transaction.clone());
        let (proposal, step) = Self::once(member, now, transaction);
        (Self { retry, ..proposal }, step)
    }

    /// Resumes the proposal with the result of the last wait.
    ///
    /// # Panics
    ///
    /// Panics on a result that the last step did not ask for, which is a bug in the driver.
    pub fn resume(&mut self, member: &impl Published, waited: Waited) -> Step {
        match (waited, &self.retry) {
            (Waited::Submitted(Ok(ProposalOutcome::NotLeader)), Some(_))
                if self.leaders_tried < LEADERS_TRIED_MAX =>
            {
                // The read barrier completes once there is a new leader to retry with.
                ControlFlow::Continue(Wait::Read)
            }
            (Waited::Submitted(outcome), _) => ControlFlow::Break(result(member, outcome)),
            (Waited::Read(Ok(())), Some(transaction)) => self.submit(member, transaction.clone()),
            (Waited::Read(Err(cause)), _) => ControlFlow::Break(Err(cause.read_status())),
            (waited, _) => panic!("a proposal was resumed with {waited:?}"),
        }
    }

    fn submit(&mut self, member: &impl Published, transaction: Transaction) -> Step {
        // Fail before submitting, so that a rejected write cannot take effect later.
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

/// Converts an outcome to the store's verdict, or to an error status if there is none.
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
        Err(cause) => cause.write_status(),
    })
}
