//! Linearizable reads using the read index. One round of heartbeats serves all waiting reads. The
//! member repeats a lost round, because the `raft` crate silently drops rounds while there is no
//! leader and before the term's first commit.

use std::collections::VecDeque;
use std::time::Duration;

use coracle_base::Instant;

/// Identifies a read. The reader chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// The maximum number of waiting reads, which is far more than the requests that a member serves at
/// once.
const READS_MAX: usize = 10_000;
/// How long a read waits for a leader before it fails.
const READ_WAIT: Duration = Duration::from_secs(10);

/// A read and the time at which it was requested.
type PendingRead = (Instant, ReadId);

/// The pending reads.
#[derive(Debug)]
pub(crate) struct Reads {
    /// Identifies this run of the member, so that a response to a round from before a restart
    /// cannot serve a new read.
    start: Vec<u8>,
    /// The number of the last round.
    rounds: u64,
    /// When the last round began, unless it was abandoned.
    round_started: Option<Instant>,
    /// Unconfirmed reads, oldest first, each with the first round that can serve it. A round only
    /// serves reads that arrived before it began.
    waiting: VecDeque<(u64, PendingRead)>,
    /// Confirmed reads, oldest first, each with the index that must be applied before it can
    /// proceed.
    confirmed: VecDeque<(u64, PendingRead)>,
}

impl Reads {
    pub(crate) fn new(member: u64, nonce: u64) -> Self {
        let start = [member.to_be_bytes(), nonce.to_be_bytes()].concat();
        Self {
            start,
            rounds: 0,
            round_started: None,
            waiting: VecDeque::new(),
            confirmed: VecDeque::new(),
        }
    }

    /// Queues a read. Returns `false` if too many are waiting.
    pub(crate) fn push(&mut self, read: ReadId, now: Instant) -> bool {
        let has_capacity = self.waiting.len() + self.confirmed.len() < READS_MAX;
        if has_capacity {
            self.waiting.push_back((self.rounds + 1, (now, read)));
        }
        has_capacity
    }

    /// Starts a round if one is due, and returns its context. A round is repeated if it gets no
    /// response within `timeout`.
    pub(crate) fn due(&mut self, now: Instant, timeout: Duration) -> Option<Vec<u8>> {
        if now < self.next_wakeup(timeout)? {
            return None;
        }
        self.rounds += 1;
        self.round_started = Some(now);
        Some([self.start.as_slice(), self.rounds.to_be_bytes().as_slice()].concat())
    }

    /// Returns when [`Self::due`] or [`Self::expired`] next needs to be called if nothing else
    /// happens.
    pub(crate) fn next_wakeup(&self, timeout: Duration) -> Option<Instant> {
        let (first, _) = self.waiting.front()?;
        Some(
            self.round_started
                .filter(|_| *first <= self.rounds)
                .map_or(Instant::ZERO, |started| started + timeout),
        )
    }

    /// Returns when the oldest read times out.
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        let (_, (requested, _)) = self.confirmed.front().or(self.waiting.front())?;
        // `expired` compares strictly, so wake up just after the deadline.
        Some(*requested + READ_WAIT + Duration::from_millis(1))
    }

    /// Abandons the round in flight, so that a new one starts immediately.
    pub(crate) fn retry(&mut self) {
        self.round_started = None;
    }

    /// Records the response to a round, whose reads can proceed once `index` is applied. The
    /// response counts even if the round has been repeated, because a busy group responds late to
    /// every round.
    pub(crate) fn confirm_index(&mut self, context: &[u8], index: u64) {
        let number = context
            .strip_prefix(self.start.as_slice())
            .and_then(|rest| <[u8; 8]>::try_from(rest).ok());
        let Some(round) = number
            .map(u64::from_be_bytes)
            .filter(|round| *round <= self.rounds)
        else {
            return;
        };
        let served = self.waiting.partition_point(|(first, _)| *first <= round);
        self.confirmed
            .extend(self.waiting.drain(..served).map(|(_, read)| (index, read)));
    }

    /// Removes and returns the reads that can now proceed.
    pub(crate) fn possible(&mut self, applied: u64) -> impl Iterator<Item = ReadId> {
        let possible = self
            .confirmed
            .iter()
            .take_while(|(index, _)| *index <= applied)
            .count();
        self.confirmed.drain(..possible).map(|(_, (_, read))| read)
    }

    /// Removes and returns the reads that have timed out. This includes confirmed reads, because no
    /// entries are applied while the disk hangs.
    pub(crate) fn expired(&mut self, now: Instant) -> impl Iterator<Item = ReadId> {
        let late =
            |(_, (requested, _)): &(u64, PendingRead)| now.saturating_since(*requested) > READ_WAIT;
        let confirmed = self.confirmed.partition_point(late);
        let waiting = self.waiting.partition_point(late);
        self.confirmed
            .drain(..confirmed)
            .chain(self.waiting.drain(..waiting))
            .map(|(_, (_, read))| read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_answer_serves_the_reads_before_its_round_and_no_others() {
        let mut reads = Reads::new(1, 1);
        let timeout = Duration::from_millis(50);
        assert!(reads.push(ReadId(1), Instant::ZERO));
        let first = reads.due(Instant::ZERO, timeout).unwrap();
        assert!(reads.push(ReadId(2), Instant::ZERO));
        let second = reads.due(Instant::ZERO + timeout, timeout).unwrap();
        reads.confirm_index(&first, 7);
        assert_eq!(reads.possible(7).collect::<Vec<_>>(), [ReadId(1)]);
        reads.confirm_index(&second, 7);
        assert_eq!(reads.possible(7).collect::<Vec<_>>(), [ReadId(2)]);
    }

    #[test]
    fn a_read_whose_entries_are_never_applied_times_out() {
        let mut reads = Reads::new(1, 1);
        let requested = Instant::ZERO + Duration::from_secs(1);
        assert!(reads.push(ReadId(1), requested));
        let context = reads.due(requested, Duration::from_millis(100)).unwrap();
        reads.confirm_index(&context, 7);
        assert_eq!(reads.possible(6).count(), 0);
        assert_eq!(reads.expired(requested + READ_WAIT).count(), 0);
        let expired: Vec<ReadId> = reads
            .expired(requested + READ_WAIT + Duration::from_millis(1))
            .collect();
        assert_eq!(expired, [ReadId(1)]);
        assert_eq!(reads.possible(7).count(), 0);
    }
}
