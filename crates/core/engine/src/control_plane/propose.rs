//! The path of transactions into the log: this member packs them into entries, or forwards them to
//! the leader.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_base::{Instant, Now};
use coracle_raft::{
    MemberId, {self as raft},
};
use coracle_store::{Entry, Transaction};

use super::ControlPlane;
use crate::peer::FORWARDED_MAX;
use crate::reserve::Reserve;
use crate::{Output, PeerMessage, ProposalId, ProposalOutcome};

/// The size limit of an entry's transactions, and the limit on this member's uncommitted entries.
/// Later transactions wait and form the next entry.
const BATCH_BYTES_MAX: usize = 1 << 20;
const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// The limits on the number of waiting proposals, and on the size of waiting and forwarded ones:
/// about a second's work for a good disk. Further proposals get `Busy`.
const PENDING_MAX: usize = 16_384;
const PENDING_BYTES_MAX: usize = 64 << 20;
/// How long a transaction waits for a leader, which is enough for an election.
const LEADER_WAIT: Duration = Duration::from_secs(3);

/// The source of a transaction, which waits for its outcome.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    /// This member's driver.
    Own(ProposalId),
    /// Another member: its ID, its boot number and its sequence number for the transaction.
    Peer(MemberId, u64, u64),
}

impl Origin {
    pub(super) fn own(self) -> Option<ProposalId> {
        match self {
            Self::Own(id) => Some(id),
            Self::Peer(..) => None,
        }
    }
}

/// A transaction that is not in a log entry yet.
#[derive(Debug)]
struct Pending {
    origin: Origin,
    transaction: Transaction,
    since: Instant,
}

/// The pending transactions, oldest first.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: VecDeque<Pending>,
    /// The total size of the waiting transactions.
    bytes: usize,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether the queue is full. `on_their_way` is the size of the forwarded transactions, which
    /// count toward the same limit.
    fn is_full(&self, on_their_way: usize) -> bool {
        self.waiting.len() >= PENDING_MAX
            || self.bytes.saturating_add(on_their_way) >= PENDING_BYTES_MAX
    }

    fn push(&mut self, pending: Pending) {
        self.bytes += pending.transaction.size();
        self.waiting.push_back(pending);
    }

    /// Removes transactions from the front while they match the predicate.
    fn take_while(&mut self, mut predicate: impl FnMut(&Pending) -> bool) -> Vec<Pending> {
        let number = self
            .waiting
            .iter()
            .take_while(|pending| predicate(pending))
            .count();
        let taken: Vec<Pending> = self.waiting.drain(..number).collect();
        self.bytes -= taken
            .iter()
            .map(|pending| pending.transaction.size())
            .sum::<usize>();
        taken
    }
}

/// A log entry that this member has proposed and has not applied yet.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) origins: Vec<Origin>,
    pub(super) entry: Entry,
    /// Whether the entry has reached the log. If so, forwarding members learn its outcome from
    /// their own logs.
    appended: bool,
}

impl ControlPlane {
    pub(super) fn submit(
        &mut self,
        now: Now,
        id: ProposalId,
        transaction: Transaction,
        out: &mut Vec<Output>,
    ) {
        // A controller's transaction is valid only in its leader's term.
        let stale = transaction.term.is_some() && transaction.term != self.leading;
        if stale {
            out.push(Output::Outcome(id, ProposalOutcome::NotLeader));
        } else if !self.reserve.admits(&self.view, &transaction) {
            out.push(Output::Outcome(id, ProposalOutcome::DiskFull));
        } else if self.is_busy(now) || !self.forwards.has_capacity() {
            out.push(Output::Outcome(id, ProposalOutcome::Busy));
        } else {
            self.pending.push(Pending {
                origin: Origin::Own(id),
                transaction,
                since: now.mono,
            });
        }
    }

    /// Rejects the waiting transactions that may not use the disk reserve. A leader whose disk has
    /// just filled up hands over leadership.
    pub(super) fn note_reserve(&mut self, now: Now, reserve: Reserve, out: &mut Vec<Output>) {
        let before = std::mem::replace(&mut self.reserve, reserve);
        for pending in std::mem::take(&mut self.pending).waiting {
            if reserve.admits(&self.view, &pending.transaction) {
                self.pending.push(pending);
            } else {
                give_up(pending.origin, ProposalOutcome::DiskFull, out);
            }
        }
        if before == Reserve::INTACT && reserve != Reserve::INTACT && self.leading.is_some() {
            self.step_raft(now, raft::Input::HandOver, out);
        }
    }

    /// Whether this member currently rejects all transactions, both local and forwarded.
    fn is_busy(&self, now: Now) -> bool {
        self.pending.is_full(self.forwards.bytes()) || self.raft.disk_hangs(now)
    }

    /// Handles transactions that another member forwarded to the leader of a term.
    pub(super) fn forwarded(
        &mut self,
        now: Now,
        from: MemberId,
        boot: u64,
        term: u64,
        transactions: Vec<(u64, Transaction)>,
        out: &mut Vec<Output>,
    ) {
        let mut numbers = Vec::new();
        let mut lacks_space = false;
        for (number, transaction) in transactions {
            // A duplicate needs no reply, because the first copy got one.
            if !self.accepted.is_new(term, from, boot, number) {
                continue;
            }
            // A transaction with a term comes from a leader's controller. It is valid only on that
            // leader, so it is never accepted from another member.
            if self.leading != Some(term) || self.is_busy(now) || transaction.term.is_some() {
                numbers.push(number);
            } else if !self.reserve.admits(&self.view, &transaction) {
                numbers.push(number);
                lacks_space = true;
            } else {
                let origin = Origin::Peer(from, boot, number);
                self.pending.push(Pending {
                    origin,
                    transaction,
                    since: now.mono,
                });
            }
        }
        decline(from, boot, numbers, out);
        // The sender accepted a transaction for which this leader has no space. Its disk must have
        // more room, so it should lead.
        if lacks_space && self.membership().voters.contains(&from) {
            self.step_raft(now, raft::Input::TransferLead(from), out);
        }
    }

    /// Proposes or forwards the waiting transactions.
    pub(super) fn propose(&mut self, now: Now, out: &mut Vec<Output>) {
        if !self.pending.is_empty() && self.raft.disk_hangs(now) {
            // Nothing can complete while the disk hangs. Failing now frees the requests' memory and
            // lets clients try another member.
            self.give_up_waiting(&ProposalOutcome::Busy, out);
        }
        if self.leading.is_some() {
            self.pack(now, out);
        } else if !self.pending.is_empty() {
            self.forward(now, out);
        }
        self.forwards.expire(now.mono);
        out.extend(
            self.forwards
                .take_outcomes()
                .into_iter()
                .map(|(id, outcome)| Output::Outcome(id, outcome)),
        );
    }

    /// Fails every transaction that is not in a log entry yet.
    pub(super) fn give_up_waiting(&mut self, outcome: &ProposalOutcome, out: &mut Vec<Output>) {
        for pending in std::mem::take(&mut self.pending).waiting {
            give_up(pending.origin, outcome.clone(), out);
        }
    }

    /// Packs the waiting transactions into entries. The next batch fills while the previous one is
    /// being persisted.
    fn pack(&mut self, now: Now, out: &mut Vec<Output>) {
        while !self.pending.is_empty() && self.batches.len() < BATCHES_IN_FLIGHT_MAX {
            // Entry times must not go back, even if this leader's clock is behind its
            // predecessor's.
            let mut entry = Entry::at(now.wall.max(self.last_time));
            let taken = self.take_pending(usize::MAX);
            let mut origins = Vec::with_capacity(taken.len());
            for Pending {
                origin,
                transaction,
                ..
            } in taken
            {
                origins.push(origin);
                entry.transactions.push(transaction);
            }
            let id = raft::ProposalId(self.next_batch);
            self.next_batch += 1;
            let encoded = entry.encode();
            self.batches.insert(
                id,
                Batch {
                    origins,
                    entry,
                    appended: false,
                },
            );
            self.step_raft(now, raft::Input::Propose(id, encoded), out);
        }
    }

    /// Takes the oldest waiting transactions, up to a count and a size, but always at least one.
    fn take_pending(&mut self, most: usize) -> Vec<Pending> {
        let mut number = 0;
        let mut bytes = 0;
        self.pending.take_while(|pending| {
            number += 1;
            bytes += pending.transaction.size();
            number == 1 || (number <= most && bytes <= BATCH_BYTES_MAX)
        })
    }

    /// Sends the waiting transactions to the leader, once there is one.
    fn forward(&mut self, now: Now, out: &mut Vec<Output>) {
        let term = self.raft.term();
        let Some(to) = self
            .raft
            .leader()
            .filter(|leader| *leader != self.options.raft.id)
        else {
            for late in self
                .pending
                .take_while(|pending| now.mono.saturating_since(pending.since) > LEADER_WAIT)
            {
                give_up(late.origin, ProposalOutcome::NotLeader, out);
            }
            return;
        };
        while !self.pending.is_empty() {
            let taken = self.take_pending(FORWARDED_MAX);
            let own = taken
                .into_iter()
                .filter_map(|pending| Some((pending.origin.own()?, pending.transaction)));
            let transactions = self.forwards.send(now.mono, term, own.collect());
            let message = PeerMessage::Forward {
                term,
                boot: self.forwards.boot(),
                transactions,
            };
            out.push(Output::Send {
                to,
                message,
                after: None,
            });
        }
    }

    /// After losing the leadership, returns forwarded transactions to their members. Local ones
    /// wait for the next leader.
    pub(super) fn return_forwarded(&mut self, out: &mut Vec<Output>) {
        for pending in std::mem::take(&mut self.pending).waiting {
            if pending.origin.own().is_some() && pending.transaction.term.is_none() {
                self.pending.push(pending);
            } else {
                give_up(pending.origin, ProposalOutcome::NotLeader, out);
            }
        }
    }

    /// Tells the forwarding members the log position of an appended batch.
    pub(super) fn appended(
        &mut self,
        id: raft::ProposalId,
        term: u64,
        index: u64,
        out: &mut Vec<Output>,
    ) {
        let Some(batch) = self.batches.get_mut(&id) else {
            return;
        };
        batch.appended = true;
        let mut places: BTreeMap<(MemberId, u64), Vec<(u64, u64)>> = BTreeMap::new();
        for (position, origin) in (0..).zip(&batch.origins) {
            if let Origin::Peer(member, boot, number) = origin {
                places
                    .entry((*member, *boot))
                    .or_default()
                    .push((*number, position));
            }
        }
        for ((to, boot), positions) in places {
            for positions in positions.chunks(FORWARDED_MAX).map(<[_]>::to_vec) {
                let message = PeerMessage::Forwarded {
                    boot,
                    term,
                    index,
                    positions,
                };
                out.push(Output::Send {
                    to,
                    message,
                    after: None,
                });
            }
        }
    }

    /// Fails a batch that never reached the log, was overwritten, or has an unknown outcome.
    pub(super) fn dropped(
        &mut self,
        id: raft::ProposalId,
        outcome: &ProposalOutcome,
        out: &mut Vec<Output>,
    ) {
        let Some(batch) = self.batches.remove(&id) else {
            return;
        };
        for origin in batch.origins {
            match origin {
                Origin::Own(id) => out.push(Output::Outcome(id, outcome.clone())),
                // The peer knows the batch's log position, and learns the outcome from its own log.
                Origin::Peer(..) if batch.appended => {}
                Origin::Peer(..) => give_up(origin, ProposalOutcome::NotLeader, out),
            }
        }
    }
}

/// Fails a transaction that never reached a log. Only the local driver gets the reason.
fn give_up(origin: Origin, outcome: ProposalOutcome, out: &mut Vec<Output>) {
    match origin {
        Origin::Own(id) => out.push(Output::Outcome(id, outcome)),
        Origin::Peer(member, boot, number) => decline(member, boot, vec![number], out),
    }
}

fn decline(to: MemberId, boot: u64, numbers: Vec<u64>, out: &mut Vec<Output>) {
    if !numbers.is_empty() {
        out.push(Output::Send {
            to,
            message: PeerMessage::Declined { boot, numbers },
            after: None,
        });
    }
}

#[cfg(test)]
mod tests;
