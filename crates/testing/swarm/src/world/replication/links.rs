//! Carries the copies' messages over the members' network, and tells the copies about their links.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_raft::MemberId;
use coracle_volume::copy::{Input, Message};

use super::CopyRun;
use crate::world::World;
use crate::world::task::Process;

/// How long a node takes at most to notice that a link has failed or recovered.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl World {
    pub(super) fn send_to_copy(&mut self, run: CopyRun, node: &str, message: &Message) {
        let copy = &self.replication.running[&run];
        let Some(receiver) = copy.placed.members.get(node).copied() else {
            return;
        };
        let volume = copy.volume.clone();
        let from = copy.process.member;
        let to = self.index_of(receiver);
        let sender = self.members[from].id;
        if !self.is_linked(sender, receiver) {
            return self.note_loss(&volume, from, to);
        }
        let bytes = message.clone().encode().concat();
        let delays = self.network.send(sender, receiver);
        if delays.is_empty() {
            self.note_loss(&volume, from, to);
        }
        for delay in delays {
            let volume = volume.clone();
            let message = Message::decode(&bytes).expect("a message is read as it was written");
            let deliver =
                move |world: &mut Self| world.deliver_to_copy(sender, to, &volume, message);
            // Like the members' own messages, these never stop, so they do not count as work.
            let due = self.now.mono + delay;
            self.sleep_until(self.process(to), due, "gets a copy's message", deliver);
        }
    }

    fn deliver_to_copy(&mut self, sender: MemberId, to: usize, volume: &str, message: Message) {
        let Some(run) = self.replication.run_of(to, volume) else {
            return;
        };
        let mut members = self.replication.running[&run].placed.members.iter();
        if let Some((node, _)) = members.find(|(_, member)| **member == sender) {
            let node = node.clone();
            self.step_copy(run, Input::Message { node, message });
        }
    }

    /// A real message is lost only with its connection, which both ends notice.
    pub(super) fn note_loss(&mut self, volume: &str, one: usize, other: usize) {
        for (m, peer) in [(one, other), (other, one)] {
            let run = self.replication.run_of(m, volume);
            if let Some(copy) = run.and_then(|run| self.replication.running.get_mut(&run)) {
                copy.lossy.insert(self.members[peer].id);
            }
        }
    }

    pub(super) fn watch_links_later(&mut self, process: Process) {
        let due = self.now.mono + CHECK_INTERVAL;
        self.sleep_until(process, due, "checks its copies' links", move |world| {
            for run in world.replication.runs_on(process.member) {
                world.follow_links(run);
            }
            world.watch_links_later(process);
        });
    }

    /// Tells a copy about each link that has gone down, has come up, or works again after a loss.
    pub(super) fn follow_links(&mut self, run: CopyRun) {
        let Some(copy) = self.replication.running.get(&run) else {
            return;
        };
        let own = &self.members[copy.process.member];
        let is_up = |peer: &MemberId| {
            let is_paused = self.members[self.index_of(*peer)].is_behind(self.now.mono);
            !is_paused && self.is_linked(own.id, *peer)
        };
        let members = &copy.placed.members;
        let nodes = copy.placed.placement.copies.iter().map(|copy| &copy.node);
        let down: BTreeSet<String> = nodes
            .filter(|node| **node != own.name() && !members.get(*node).is_some_and(is_up))
            .cloned()
            .collect();
        let lossy = members
            .iter()
            .filter(|(node, peer)| copy.lossy.contains(peer) && !down.contains(*node))
            .map(|(node, _)| node);
        let changed = copy.unreachable.symmetric_difference(&down);
        let news: BTreeSet<String> = changed.chain(lossy).cloned().collect();

        let copy = self.replication.running.get_mut(&run).expect("it is open");
        copy.unreachable.clone_from(&down);
        copy.lossy.clear();
        for node in news {
            let reachable = !down.contains(&node);
            self.step_copy(run, Input::Link { node, reachable });
        }
    }
}
