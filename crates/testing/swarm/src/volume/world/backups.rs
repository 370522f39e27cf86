//! Puts the files of a copy back to an earlier state.

use coracle_raft::Restored;

use super::{World, node_named};

/// The end of a log, in the order in which Raft compares logs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LogEnd {
    term: u64,
    index: u64,
}

impl LogEnd {
    fn of(log: &Restored) -> Self {
        let last = log.entries.last();
        Self {
            term: last.map_or(log.base.term, |entry| entry.term),
            index: last.map_or(log.base.index, |entry| entry.index),
        }
    }
}

impl World {
    /// Saves the files of some copies, as a snapshot of their file system would.
    pub(super) fn take_backups(&mut self) {
        for node in &mut self.nodes {
            for (identity, disk) in &node.disks {
                let is_due = !node.backups.contains_key(identity) || self.rng.below(8) == 0;
                if is_due && disk.damaged.is_empty() && LogEnd::of(&disk.log).index > 0 {
                    node.backups.insert(*identity, disk.clone());
                }
            }
        }
    }

    /// Restarts a node from its backup, if the other copies have all that it forgets. Otherwise its
    /// vote could elect a leader that lacks a synced write, before anyone can notice.
    pub(super) fn put_back(&mut self, node: usize) {
        let Some(identity) = self.nodes[node].running.as_ref().map(|it| it.identity) else {
            return;
        };
        self.kill(node);
        let placement = self.control.placement();
        let log = &self.nodes[node].disks[&identity].log;
        let holders = placement.copies.iter().map(|copy| node_named(&copy.node));
        let is_covered = holders
            .flat_map(|holder| self.nodes[holder].disks.values())
            .map(|disk| LogEnd::of(&disk.log))
            .all(|end| end >= LogEnd::of(log) && end.term >= log.hard_state.term);
        // An only voter that is put back takes the whole volume with it.
        let has_other_voters = placement.roster.voters != [identity.copy];
        let state = &mut self.nodes[node];
        let is_recorded = state
            .report
            .as_ref()
            .is_some_and(|it| it.roster == placement.roster);
        if is_covered
            && has_other_voters
            && is_recorded
            && let Some(backup) = state.backups.remove(&identity)
        {
            state.disks.insert(identity, backup);
            state.view = self.control.placements.len() - 1;
            state.view_min = state.view;
            self.control.destroyed.insert(identity);
            self.totals.count("copies put back");
        }
    }
}
