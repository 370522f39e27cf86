//! The network between members: bandwidth, loss, delay, duplication, reordering and partitions.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::volume::Links;
use coracle_base::Rng;
use coracle_raft::MemberId;

/// The network's conditions. Probabilities are in thousandths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkConditions {
    /// The probability that a message is lost.
    pub loss: u64,
    /// The probability that a message arrives twice.
    pub duplicates: u64,
    /// The maximum delay of a message. Delays are random, so messages may be reordered.
    pub delay: Duration,
}

impl Default for NetworkConditions {
    fn default() -> Self {
        Self {
            loss: 0,
            duplicates: 0,
            delay: Duration::from_millis(2),
        }
    }
}

/// The network between members.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) conditions: NetworkConditions,
    /// Messages cross these before the conditions apply. Without them, the bandwidth has no limit.
    pub(crate) links: Option<Links>,
    /// The cut links, as sender and receiver.
    cuts: BTreeSet<(MemberId, MemberId)>,
    rng: Rng,
    pub(crate) lost: u64,
    pub(crate) doubled: u64,
}

impl Network {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            conditions: NetworkConditions::default(),
            links: None,
            cuts: BTreeSet::new(),
            rng,
            lost: 0,
            doubled: 0,
        }
    }

    /// Cuts the link from one member to another.
    pub(crate) fn cut(&mut self, from: MemberId, to: MemberId) {
        self.cuts.insert((from, to));
    }

    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
    }

    pub(crate) fn heal_member(&mut self, member: MemberId) {
        self.cuts
            .retain(|(from, to)| *from != member && *to != member);
    }

    pub(crate) fn is_cut(&self, from: MemberId, to: MemberId) -> bool {
        self.cuts.contains(&(from, to))
    }

    /// Returns the delay of each delivery of a message: usually one, but sometimes none or two.
    pub(crate) fn send(&mut self, from: MemberId, to: MemberId) -> Vec<Duration> {
        if self.is_cut(from, to) || self.rng.below(1000) < self.conditions.loss {
            self.lost += 1;
            return Vec::new();
        }
        let mut arrivals = vec![self.delay()];
        if self.rng.below(1000) < self.conditions.duplicates {
            self.doubled += 1;
            arrivals.push(self.delay());
        }
        arrivals
    }

    fn delay(&mut self) -> Duration {
        Duration::from_micros(50 + self.rng.below(self.conditions.delay.as_micros() as u64))
    }
}
