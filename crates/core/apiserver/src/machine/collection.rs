//! Deletion of a collection, as many small transactions that are proposed in rounds.
//!
//! No view is kept between rounds. Each round uses the latest view, and retries the objects that
//! changed in the meantime.

use std::collections::VecDeque;

use coracle_api::{ObjectKey, Response, Status};
use coracle_base::Instant;
use coracle_store::{Refused, Transaction};

use super::Proposed;
use super::retries::Retries;
use crate::context::{Routed, Run};
use crate::error;
use crate::verb::delete_collection::delete_one;

/// The maximum number of deletions in one round. This many fill one log entry, and planning them
/// does not delay other requests on the same thread.
const ROUND_MAX: usize = 512;

/// An object that is to be deleted.
#[derive(Debug)]
struct Deletion {
    key: ObjectKey,
    retries: Retries,
}

/// The remaining objects to delete, and the final response.
#[derive(Debug)]
pub(super) struct Collection {
    routed: Routed,
    left: VecDeque<Deletion>,
    proposed: Vec<Deletion>,
    response: Response,
}

impl Collection {
    pub(super) fn new(routed: Routed, keys: Vec<ObjectKey>, response: Response) -> Self {
        let left = keys
            .into_iter()
            .map(|key| Deletion {
                key,
                retries: Retries::default(),
            })
            .collect();
        Self {
            routed,
            left,
            proposed: Vec::new(),
            response,
        }
    }

    /// Returns the transactions of the next round, or none when the deletion is complete.
    pub(super) fn next(&mut self, run: &mut Run<'_>) -> Result<Vec<Transaction>, Status> {
        let mut transactions = Vec::new();
        while transactions.len() < ROUND_MAX
            && let Some(deletion) = self.left.pop_front()
        {
            let outcome = delete_one(&mut self.routed.context(run), &deletion.key);
            if run.calls.is_waiting() && transactions.is_empty() {
                // Admission is waiting for a webhook. Its replies are matched to calls by position,
                // so this object must be the first one when the run resumes.
                self.left.push_front(deletion);
                return outcome.map(|_| transactions);
            }
            run.calls.forget();
            match outcome {
                Ok(Some(proposal)) => {
                    transactions.push(proposal.transaction);
                    self.proposed.push(deletion);
                }
                Ok(None) => {}
                Err(status) if transactions.is_empty() => return Err(status),
                // Propose the earlier deletions first. This object is tried again in the next
                // round.
                Err(_) => {
                    self.left.push_front(deletion);
                    break;
                }
            }
        }
        Ok(transactions)
    }

    /// Records the outcomes of a round.
    pub(super) fn record(&mut self, now: Instant, outcomes: Vec<Proposed>) -> Result<(), Status> {
        let proposed = std::mem::take(&mut self.proposed);
        assert_eq!(
            proposed.len(),
            outcomes.len(),
            "each transaction has one outcome"
        );
        for (deletion, outcome) in proposed.into_iter().zip(outcomes) {
            match outcome {
                Proposed::Completed(Ok(_)) => {}
                Proposed::Completed(Err(refused)) => self.refused(now, deletion, refused)?,
                Proposed::Failed(status) => return Err(status),
            }
        }
        Ok(())
    }

    fn refused(
        &mut self,
        now: Instant,
        mut deletion: Deletion,
        refused: Refused,
    ) -> Result<(), Status> {
        if deletion.retries.allow(now, &deletion.key, false, &refused) {
            self.left.push_back(deletion);
            return Ok(());
        }
        Err(error::refused(
            self.routed.resource(),
            &deletion.key,
            refused,
        ))
    }

    /// Returns the response to send once all objects are deleted.
    pub(super) fn into_response(self) -> Response {
        self.response
    }
}
