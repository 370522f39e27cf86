//! A worker follows the right side of a recovery. It leaves its cluster only after a long silence,
//! and never for a recovered member that it saw while its own cluster still had a majority.
//!
//! The swarm checks the other direction: after a real loss, every worker follows the survivor.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_base::Instant;

use super::{Broken, Checked};

/// A shorter silence may be a restart of the members.
const SILENCE_MIN: Duration = Duration::from_secs(20);

/// Numbers the clusters that recoveries and restores create. The invariants use this number, and
/// not the text that the members store and exchange.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Incarnation(pub(crate) u32);

/// One worker's observations, across its restarts.
#[derive(Debug)]
pub(crate) struct WorkerSide {
    node: String,
    incarnation: Incarnation,
    /// When the last batch arrived.
    last_contact: Instant,
    /// The incarnations that answered while the worker's own had a majority.
    outlived: BTreeSet<Incarnation>,
}

impl WorkerSide {
    pub(crate) fn new(node: &str, incarnation: Incarnation, now: Instant) -> Self {
        Self {
            node: node.to_owned(),
            incarnation,
            last_contact: now,
            outlived: BTreeSet::new(),
        }
    }

    /// The incarnation of the worker's last batch.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Checks a worker that opens a stream to a member of `chosen` while members of `connected` are
    /// reachable.
    pub(crate) fn chose(
        &self,
        now: Instant,
        chosen: Incarnation,
        connected: &[Incarnation],
    ) -> Checked {
        let although = if chosen == self.incarnation {
            return Ok(());
        } else if self.outlived.contains(&chosen) {
            "its majority has outlived that recovery"
        } else if connected.contains(&self.incarnation) {
            "a member of its own cluster answers"
        } else if now < self.last_contact + SILENCE_MIN {
            "its own cluster has only just fallen silent"
        } else {
            return Ok(());
        };
        Err(Broken {
            property: "a worker follows the right side of a recovery",
            violation: format!("{} follows {chosen:?}, although {although}", self.node),
        })
    }

    /// Records a batch, which proves that the sender's cluster has a majority.
    pub(crate) fn received(&mut self, now: Instant, from: Incarnation, connected: &[Incarnation]) {
        self.incarnation = from;
        self.last_contact = now;
        self.outlived
            .extend(connected.iter().filter(|other| **other != from));
    }
}
