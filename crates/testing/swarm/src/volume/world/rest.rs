//! Checks of the copies: those that hold at any time, and those that hold once all is over.

use coracle_volume::Tree;
use coracle_volume::placement::{COPIES, CopyId, CopyState};

use super::{Checked, Phase, World, node_named};
use crate::volume::Violation;
use crate::volume::files::Files;

impl World {
    pub(super) fn check_copy(&mut self, node: usize) -> Checked {
        let state = &self.nodes[node];
        let Some(running) = &state.running else {
            return Ok(());
        };
        let progress = running.copy.progress();
        let limits = &self.plan.limits;
        let tail = limits.tail_entries as usize * 2 * limits.batch_bytes;
        let memory = progress.pending_bytes + progress.log_bytes;
        if memory > 4 * (limits.checkpoint_bytes + 2 * limits.pending_bytes) + tail {
            return Err(Violation::Memory(memory));
        }
        // Reading all files is the most expensive part of a run.
        if self.rng.below(4) > 0 && self.phase != Phase::Resting {
            return Ok(());
        }
        let committed = running.copy.committed_tree();
        let session = running.client.session();
        let working = session.and_then(|session| running.copy.working_tree(session.id).ok());
        let disk = &state.disks[&running.identity];
        let is_intact = |block| disk.blocks.get(block) == self.archive.get(block);
        let trees = running
            .client
            .pins
            .values()
            .chain(working)
            .chain([committed]);
        let needed: Vec<_> = trees.flat_map(Tree::blocks).collect();
        if !needed
            .iter()
            .all(|block| is_intact(block) || disk.damaged.contains(block))
        {
            return Err(Violation::MissingBlock);
        }
        let read = |tree| Files::of(tree, &self.archive).ok_or(Violation::MissingBlock);
        if let Some((session, tree)) = session.zip(working)
            && read(tree)? != *self.history.latest(session)
        {
            return Err(Violation::WrongRead);
        }
        // A revival that has not finished may start again from a longer log.
        if state
            .report
            .as_ref()
            .is_some_and(|report| report.state == CopyState::Current)
        {
            let files = read(committed)?;
            self.history
                .applied(progress.incarnation, progress.applied, files)?;
        }
        Ok(())
    }

    /// Whether every copy knows that the group is exactly what the placement asks for.
    pub(super) fn is_group_complete(&self) -> bool {
        let placement = self.control.placement();
        let staying = placement.staying().map(|copy| copy.id);
        let (voters, learners): (Vec<CopyId>, Vec<CopyId>) =
            staying.partition(|id| placement.should_vote(*id));
        placement.copies.iter().all(|copy| {
            let report = self.nodes[node_named(&copy.node)].report.as_ref();
            report.is_some_and(|report| {
                report.identity.copy == copy.id
                    && report.roster.incarnation == placement.incarnation
                    && report.roster.generation == placement.generation
                    && report.roster.voters == voters
                    && report.roster.learners == learners
                    && copy.leaving.is_none()
            })
        })
    }

    /// Of two members, the younger one votes only while it has the pod.
    fn expected_voters(&self) -> usize {
        let members = &self.control.members;
        if members.len() >= COPIES {
            return COPIES;
        }
        let oldest = members.keys().min_by_key(|node| members[node].joined);
        let pod = self.control.pod.filter(|_| !self.plan.is_database);
        1 + usize::from(pod.is_some_and(|pod| Some(&pod) != oldest))
    }

    /// Says what keeps the volume from being at rest.
    pub(super) fn unrest(&self) -> Option<&'static str> {
        let placement = self.control.placement();
        if self.phase != Phase::Resting {
            return Some("the volume is not writable");
        }
        if placement.copies.len() != COPIES.min(self.control.members.len())
            || !self.is_group_complete()
        {
            return Some("the volume is not fully replicated");
        }
        if placement.roster.voters.len() != self.expected_voters() {
            return Some("too many or too few copies vote");
        }
        if self
            .nodes
            .iter()
            .map(|node| node.disks.len())
            .sum::<usize>()
            != placement.copies.len()
        {
            return Some("the files of a removed copy remain");
        }
        let mut applied = None;
        for copy in &placement.copies {
            let node = &self.nodes[node_named(&copy.node)];
            let Some((running, report)) = node.running.as_ref().zip(node.report.as_ref()) else {
                return Some("a copy does not run");
            };
            let progress = running.copy.progress();
            let tree = running.copy.committed_tree();
            let disk = &node.disks[&running.identity];
            let acknowledged = self.history.acknowledged(placement.incarnation);
            let reason = if report.state != CopyState::Current
                || !report.unreachable.is_empty()
                || report.leaderless
                || report.blocked
            {
                "a copy reports trouble"
            } else if *applied.get_or_insert(progress.applied) != progress.applied {
                "a copy lags"
            } else if tree.version() < acknowledged {
                "a copy lacks an acknowledged write"
            } else if running.client.is_waiting() {
                "a request has no response"
            } else if !progress.is_quiescent && placement.copies.len() > 1 {
                "the group is not quiescent"
            } else if running.copy.memory_bytes() + tree.changed_blocks() > 0 {
                "a copy holds changes in memory"
            } else if !disk.damaged.is_empty() || progress.missing_blocks > 0 {
                "a block is damaged"
            } else if running.is_writing_to_disk() || !disk.log.entries.is_empty() {
                "a copy is not done with its log"
            } else if !disk.blocks.keys().eq(&tree.blocks()) || disk.snapshots.len() > 1 {
                "a copy keeps blocks or snapshots that it does not need"
            } else {
                continue;
            };
            return Some(reason);
        }
        None
    }
}
