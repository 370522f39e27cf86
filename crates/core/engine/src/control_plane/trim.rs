//! Frees the watch window and the log of a cluster that has become idle.
//!
//! The store trims its window only when it applies an entry. After a burst of writes, every member
//! would keep the replaced and deleted objects until the next write, so the leader proposes an
//! entry that changes nothing.

use std::time::Duration;

use coracle_api::Revision;
use coracle_base::{Instant, Now};
use coracle_store::Transaction;

use super::ControlPlane;
use crate::feature_level::OWN_PROPOSAL;
use crate::{Input, Output};

/// How long the leader waits after the last change has expired, before it proposes the entry.
const MARGIN: Duration = Duration::from_secs(1);

/// The leader's timer for trimming the window.
#[derive(Debug, Default)]
pub(super) struct Trim {
    /// The revision at which the timer was last set.
    seen: Option<Revision>,
    pub(super) due: Option<Instant>,
}

impl ControlPlane {
    /// Asks for a snapshot if a large watch window has just expired entirely. Every member does
    /// this.
    ///
    /// The log and the previous snapshot then consist mostly of history, and an idle cluster has no
    /// further writes that would cause a compaction.
    pub(super) fn compact_when_idle(&mut self) {
        if !self.idle.has_become_idle(&self.view) {
            return;
        }
        self.snapshot_wanted = true;
        if let Some(leader) = &mut self.leader {
            leader.clear_caches();
        }
    }

    /// Proposes an empty transaction once all changes in a large window have expired.
    pub(super) fn trim_window(&mut self, now: Now, out: &mut Vec<Output>) {
        if !self.is_leading() {
            self.trim = Trim::default();
            return;
        }
        let revision = self.view.revision();
        if self.trim.seen.replace(revision) != Some(revision) {
            let is_large = self.view.has_large_window();
            self.trim.due = is_large.then(|| now.mono + self.store.idle_timeout() + MARGIN);
        }
        if self.trim.due.take_if(|due| *due <= now.mono).is_some() {
            let empty = Transaction {
                term: self.lead_term(),
                ..Transaction::default()
            };
            self.take(now, Input::Submit(OWN_PROPOSAL, empty), out);
        }
    }
}
