//! Tracks forwarded transactions, on the forwarding member and on the leader.
//!
//! A member sends no transaction twice. Its own log shows the outcome of every transaction that may
//! have been appended. A transaction that was never appended can be retried. Any other outcome is
//! reported as unknown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use coracle_base::Instant;
use coracle_raft::MemberId;
use coracle_store::{Applied, Refused, Transaction};

use crate::{ProposalId, ProposalOutcome};

/// The maximum number of forwarded transactions in flight.
pub(crate) const WAITING_MAX: usize = 16_384;
/// How long a member waits for the leader's receipt, which comes within a round trip or never.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The assumed speed of the link to the leader, which is half that of the slowest supported link.
///
/// The wait for a receipt is extended by the time that the bytes in flight need at this speed, up
/// to three times [`RECEIPT_TIMEOUT`] in total.
const BYTES_PER_SECOND: usize = 64 << 10;
/// The number of applied entries whose results are kept for transactions with an unknown log
/// position. An entry may arrive before the leader's receipt.
const RECENT_MAX: usize = 1024;
/// How many sequence numbers a leader remembers per member. It rejects any older number.
const SEEN_MAX: usize = 16_384;

type Outcome = Result<Applied, Refused>;

/// The transactions that this member forwarded.
#[derive(Debug)]
pub(crate) struct Forwards {
    /// Identifies this start of the member. Transaction numbers are unique within it.
    boot: u64,
    next: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// The bytes of the transactions without a receipt.
    bytes: usize,
    recent: VecDeque<(u64, u64, Vec<Outcome>)>,
    applied: u64,
    outcomes: Vec<(ProposalId, ProposalOutcome)>,
}

#[derive(Debug)]
struct Waiting {
    proposal: ProposalId,
    /// The term of the leader that the transaction was sent to.
    term: u64,
    receipt_due: Instant,
    /// The entry's index and the position within it, once the receipt has arrived.
    place: Option<(u64, usize)>,
    /// The transaction's size while it may still be in flight, and zero afterward.
    bytes: usize,
}

impl Forwards {
    pub(crate) fn new(boot: u64) -> Self {
        Self {
            boot,
            next: 0,
            waiting: BTreeMap::new(),
            bytes: 0,
            recent: VecDeque::new(),
            applied: 0,
            outcomes: Vec::new(),
        }
    }

    pub(crate) fn boot(&self) -> u64 {
        self.boot
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.waiting.len() < WAITING_MAX
    }

    /// The total size of the transactions in flight to a leader.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records transactions as sent to the leader of `term`, and returns them with their sequence
    /// numbers.
    pub(crate) fn send(
        &mut self,
        now: Instant,
        term: u64,
        transactions: Vec<(ProposalId, Transaction)>,
    ) -> Vec<(u64, Transaction)> {
        let mut numbered = Vec::with_capacity(transactions.len());
        for (proposal, transaction) in transactions {
            let number = self.next;
            self.next += 1;
            let bytes = transaction.size();
            self.bytes += bytes;
            let sending = Duration::from_secs((self.bytes / BYTES_PER_SECOND) as u64);
            self.waiting.insert(
                number,
                Waiting {
                    proposal,
                    term,
                    receipt_due: now + RECEIPT_TIMEOUT + sending.min(2 * RECEIPT_TIMEOUT),
                    place: None,
                    bytes,
                },
            );
            numbered.push((number, transaction));
        }
        numbered
    }

    /// Records the log positions in the leader's receipt.
    pub(crate) fn placed(&mut self, boot: u64, term: u64, index: u64, positions: Vec<(u64, u64)>) {
        // Ignore receipts meant for an earlier run of this member, which used the same numbers.
        if boot != self.boot {
            return;
        }
        for (number, position) in positions {
            let Some(waiting) = self
                .waiting
                .get_mut(&number)
                .filter(|waiting| waiting.term == term)
            else {
                continue;
            };
            let position = usize::try_from(position).unwrap_or(usize::MAX);
            waiting.place = Some((index, position));
            self.bytes -= std::mem::take(&mut waiting.bytes);
            if index > self.applied {
                continue;
            }
            // The entry was applied before its receipt arrived.
            let result = match self.recent.iter().find(|(recent, ..)| *recent == index) {
                Some((_, applied, outcomes)) => outcome(term, position, *applied, outcomes),
                None => ProposalOutcome::Unknown,
            };
            self.finish(number, result);
        }
    }

    /// Records that the leader declined these transactions.
    pub(crate) fn declined(&mut self, boot: u64, numbers: Vec<u64>) {
        if boot != self.boot {
            return;
        }
        for number in numbers {
            if self
                .waiting
                .get(&number)
                .is_some_and(|waiting| waiting.place.is_none())
            {
                self.finish(number, ProposalOutcome::NotLeader);
            }
        }
    }

    /// Records an applied entry. `outcomes` has one result per transaction in it.
    pub(crate) fn applied(&mut self, index: u64, term: u64, outcomes: &[Outcome]) {
        self.applied = index;
        if self.waiting.is_empty() {
            self.recent.clear();
            return;
        }
        let mut finished = Vec::new();
        for (number, waiting) in &self.waiting {
            let resolution = match waiting.place {
                Some((place, position)) if place == index => {
                    outcome(waiting.term, position, term, outcomes)
                }
                // Terms never decrease along the log, so no entry of an earlier term can follow.
                Some(_) if waiting.term < term => ProposalOutcome::NotLeader,
                // The transaction may be in an earlier entry, or may never have been appended.
                None if waiting.term < term => ProposalOutcome::Unknown,
                _ => continue,
            };
            finished.push((*number, resolution));
        }
        for (number, resolution) in finished {
            self.finish(number, resolution);
        }
        if self.waiting.values().any(|waiting| waiting.place.is_none()) {
            self.recent.push_back((index, term, outcomes.to_vec()));
            if self.recent.len() > RECENT_MAX {
                self.recent.pop_front();
            }
        } else {
            self.recent.clear();
        }
    }

    /// Records that a snapshot replaced the log up to an index.
    pub(crate) fn installed(&mut self, index: u64) {
        self.applied = index;
        self.recent.clear();
        let passed: Vec<u64> = self
            .waiting
            .iter()
            .filter(|(_, waiting)| waiting.place.is_some_and(|(place, _)| place <= index))
            .map(|(number, _)| *number)
            .collect();
        for number in passed {
            self.finish(number, ProposalOutcome::Unknown);
        }
    }

    /// Reports an unknown outcome for each transaction whose receipt is overdue.
    pub(crate) fn expire(&mut self, now: Instant) {
        // This runs on every step. Numbers increase over time, so the search can stop at the first
        // recent transaction.
        let old = self
            .waiting
            .iter()
            .take_while(|(_, waiting)| waiting.receipt_due < now);
        let expired: Vec<u64> = old
            .filter(|(_, waiting)| waiting.place.is_none())
            .map(|(number, _)| *number)
            .collect();
        for number in expired {
            self.finish(number, ProposalOutcome::Unknown);
        }
    }

    /// The outcomes since the last call.
    pub(crate) fn take_outcomes(&mut self) -> Vec<(ProposalId, ProposalOutcome)> {
        std::mem::take(&mut self.outcomes)
    }

    fn finish(&mut self, number: u64, result: ProposalOutcome) {
        if let Some(waiting) = self.waiting.remove(&number) {
            self.bytes -= waiting.bytes;
            self.outcomes.push((waiting.proposal, result));
        }
    }
}

/// Returns the outcome of a transaction whose index was applied. A different term means that its
/// entry was overwritten.
fn outcome(term: u64, position: usize, applied: u64, outcomes: &[Outcome]) -> ProposalOutcome {
    if term != applied {
        return ProposalOutcome::NotLeader;
    }
    outcomes
        .get(position)
        .map_or(ProposalOutcome::Unknown, |outcome| {
            ProposalOutcome::Applied(outcome.clone())
        })
}

/// The numbers that a leader has accepted from each member in its term, so that it ignores
/// duplicates.
#[derive(Debug, Default)]
pub(crate) struct Accepted {
    term: u64,
    seen: BTreeMap<(MemberId, u64), BTreeSet<u64>>,
}

impl Accepted {
    /// Resets the state when this member becomes the leader of a new term.
    pub(crate) fn begin(&mut self, term: u64) {
        *self = Self {
            term,
            seen: BTreeMap::new(),
        };
    }

    /// Whether a number arrives for the first time. A number for another term, or one older than
    /// all remembered ones, counts as a possible duplicate.
    pub(crate) fn is_new(&mut self, term: u64, from: MemberId, boot: u64, number: u64) -> bool {
        if term != self.term {
            return false;
        }
        // A member's new run supersedes its earlier ones.
        self.seen
            .retain(|(member, other), _| *member != from || *other == boot);
        let seen = self.seen.entry((from, boot)).or_default();
        let too_old = seen.len() >= SEEN_MAX && seen.first().is_some_and(|oldest| number < *oldest);
        if too_old || !seen.insert(number) {
            return false;
        }
        if seen.len() > SEEN_MAX {
            seen.pop_first();
        }
        true
    }
}

#[cfg(test)]
mod tests;
