//! Turns the raft crate's `Ready` into outputs.

use std::collections::VecDeque;

use coracle_base::Now;
use raft::StateRole;
use raft::eraftpb::{self, Entry, Snapshot};

use super::{Member, MemberId, Output};
use crate::membership::Step;
use crate::message::from_raft;
use crate::{
    EntryKind, HardState, LogEntry, Membership, Message, PersistId, SnapshotMark, SnapshotPointer,
    WalBatch,
};

impl Member {
    /// Turns everything that the raft crate has ready into outputs.
    pub(super) fn collect(&mut self) {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            if let Some(soft) = ready.ss() {
                let role = soft.raft_state;
                let leader = soft.leader_id;
                self.role_changed(role);
                self.leader_changed(leader);
            }
            for read in ready.take_read_states() {
                self.reads.confirm_index(&read.request_ctx, read.index);
            }
            // The raft crate returns two sets of messages. These may be sent at once, while the
            // "persisted" ones below must wait for the disk.
            let messages = ready.take_messages();
            self.send(messages, None);
            let committed = ready.take_committed_entries();
            self.apply(committed);
            let after = self.persist(&ready);
            let messages = ready.take_persisted_messages();
            self.send(messages, after);
            let number = ready.number();
            self.node.advance_append_async(ready);
            if after.is_none() {
                // No batch is in flight, so this ready is already durable. Confirm it now, or the
                // records of an idle leader's heartbeats would pile up until the next batch.
                self.node.on_persist_ready(number);
            }
        }
        let applied = self.node.raft.raft_log.applied;
        self.out
            .extend(self.reads.possible(applied).map(Output::Readable));
    }

    pub(super) fn persisted(&mut self, id: PersistId) {
        let mut number = None;
        while let Some((batch, raft)) = self.persisting.front() {
            if *batch > id {
                break;
            }
            number = Some(*raft);
            self.persisting.pop_front();
        }
        if let Some(number) = number {
            self.node.on_persist_ready(number);
        }
        if let Some((_, index)) = self.installing.take_if(|(batch, _)| *batch <= id) {
            self.node.advance_apply_to(index);
        }
        // The log is now durable, so the held-back votes may make this member the leader.
        if self.persisting.is_empty() {
            for Message(vote) in std::mem::take(&mut self.votes) {
                let _ = self.node.step(vote);
            }
        }
    }

    /// Outputs the data to persist, and returns the batch that this ready's messages must wait for.
    fn persist(&mut self, ready: &raft::Ready) -> Option<PersistId> {
        let mut batch = WalBatch::default();
        let installed = ready.snapshot().get_metadata().index;
        if installed > 0 {
            let pointer = self.install(ready.snapshot());
            batch.restart = true;
            batch.snapshot = Some(pointer);
        }
        if !ready.entries().is_empty() {
            self.node.mut_store().append(ready.entries());
            batch.entries = ready.entries().iter().map(from_raft).collect();
        }
        if let Some(state) = ready.hs() {
            self.node.mut_store().set_hard_state(state.clone());
            self.hard_state = HardState {
                term: state.term,
                vote: state.vote,
                commit: state.commit,
            };
        }
        // A commit index alone does not need to be durable, because the member learns it again. But
        // every entry is written with the current commit index. The entry that ends a membership
        // change implies that the change is committed, and a member that forgot this would use the
        // old membership.
        let must_write = ready.must_sync() || self.has_unwritten_end_of_change();
        if must_write && self.hard_state != self.written {
            if self.written.term != self.hard_state.term {
                self.term_batch = Some(self.next_persist);
            }
            self.written = self.hard_state;
            batch.hard_state = Some(self.hard_state);
        }
        if batch == WalBatch::default() {
            // With nothing to write, this ready is durable as soon as the previous batch is.
            if let Some(last) = self.persisting.back_mut() {
                last.1 = ready.number();
            }
        } else {
            let id = self.request_persist(batch);
            self.persisting.push_back((id, ready.number()));
            if installed > 0 {
                self.installing = Some((id, installed));
            }
        }
        self.persisting.back().map(|(id, _)| *id)
    }

    /// Writes the commit index if no entry has carried it to the disk for an election timeout. A
    /// member that restarts without a majority applies only what it knows to be committed, so it
    /// would lack an idle group's last entry, however old that is.
    ///
    /// This needs no timer, because heartbeats and elections step the member often enough. A group
    /// that quiesces has neither, and is skipped. So is a single member, which commits its whole
    /// log when it starts.
    pub(super) fn persist_idle_commit(&mut self, now: Now) {
        if self.hard_state == self.written || self.config.quiesce || self.is_alone() {
            self.commit_unwritten_since = None;
            return;
        }
        let since = *self.commit_unwritten_since.get_or_insert(now.mono);
        if now.mono < since + self.config.election.0 || !self.persisting.is_empty() {
            return;
        }
        self.commit_unwritten_since = None;
        self.written = self.hard_state;
        let id = self.request_persist(WalBatch {
            hard_state: Some(self.hard_state),
            ..WalBatch::default()
        });
        // The batch belongs to none of the raft crate's readies, whose numbers start at 1.
        self.persisting.push_back((id, 0));
    }

    /// Whether a restart would bring back a joint membership that has ended. The member would then
    /// need votes from machines that it no longer depends on, and no further entry may follow to
    /// record the commit index.
    fn has_unwritten_end_of_change(&self) -> bool {
        let mut latest = self.memberships.iter().rev();
        let (Some((index, _)), Some((_, before))) = (latest.next(), latest.next()) else {
            return false;
        };
        before.is_joint() && *index > self.written.commit
    }

    /// Asks the driver to write a batch to the log. Returns the ID that the driver will report once
    /// the batch is durable.
    pub(super) fn request_persist(&mut self, batch: WalBatch) -> PersistId {
        let id = self.next_persist;
        self.next_persist = PersistId(id.0 + 1);
        self.out.push(Output::Persist(id, batch));
        id
    }

    /// Restarts the log after another member's snapshot.
    fn install(&mut self, snapshot: &Snapshot) -> SnapshotPointer {
        let metadata = snapshot.get_metadata();
        let mark = SnapshotMark {
            index: metadata.index,
            term: metadata.term,
        };
        let membership = Membership::from_raft(metadata.get_conf_state());
        let pointer = SnapshotPointer {
            mark,
            membership: membership.clone(),
        };
        self.node.mut_store().restart(pointer.clone());
        self.memberships = VecDeque::from([(mark.index, membership.clone())]);
        self.out.push(Output::Install { mark, membership });
        // The snapshot does not show whether the proposals that it covers took effect.
        let behind = self.proposals.split_off(&(mark.index + 1, 0));
        let passed = std::mem::replace(&mut self.proposals, behind);
        self.out.extend(passed.into_values().map(Output::Unknown));
        pointer
    }

    /// Turns the raft crate's messages into outputs.
    fn send(&mut self, messages: Vec<eraftpb::Message>, after: Option<PersistId>) {
        for mut message in messages {
            self.identify_commit(&mut message);
            let to = MemberId(message.to);
            let message = Message(message);
            match message.snapshot_mark() {
                Some(mark) => self.out.push(Output::SendSnapshot { to, message, mark }),
                None => self.out.push(Output::Send { to, message, after }),
            }
        }
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        let Some(last) = entries.last().map(|entry| entry.index) else {
            return;
        };
        for entry in entries {
            let LogEntry {
                index,
                term,
                kind,
                data,
            } = from_raft(&entry);
            let proposal = self.take_proposal(index, term);
            match kind {
                EntryKind::Normal => self.out.push(Output::Apply {
                    term,
                    index,
                    proposal,
                    data,
                }),
                EntryKind::Membership => {
                    let membership = self.change(index, &data);
                    self.out.push(Output::Membership {
                        term,
                        index,
                        proposal,
                        membership,
                    });
                }
            }
        }
        let begins = self.is_leader() && !self.node.raft.apply_to_current_term();
        self.node.advance_apply_to(last);
        if begins && self.node.raft.apply_to_current_term() {
            // The raft crate drops reads until the leader applies an entry of its own term.
            self.reads.retry();
        }
    }

    /// Returns this member's proposal for a committed entry, if any. Other proposals up to that
    /// index are dropped. So are later ones from an earlier term, because terms never decrease
    /// along a log.
    fn take_proposal(&mut self, index: u64, term: u64) -> Option<super::ProposalId> {
        let own = self.proposals.remove(&(index, term));
        let passed = self.proposals.extract_if(.., |(at, proposed_in), _| {
            *at <= index || *proposed_in < term
        });
        self.out
            .extend(passed.map(|(_, proposal)| Output::Dropped(proposal)));
        own
    }

    fn change(&mut self, index: u64, data: &[u8]) -> Membership {
        // Skipping an unreadable committed entry would split the group, so panic instead.
        let step = Step::decode(data).expect("a committed membership change can be decoded");
        let raft = &mut self.node.raft;
        let stays = self
            .memberships
            .back()
            .is_some_and(|(_, now)| now.voters.contains(&self.config.id));
        if step.is_leave() && !stays && raft.state == StateRole::Leader {
            // The raft crate cannot handle a leader that is not in the group.
            let term = raft.term;
            raft.become_follower(term, 0);
        }
        let state = self
            .node
            .apply_conf_change(&step.to_raft())
            .expect("a committed membership change is valid for the group");
        let membership = Membership::from_raft(&state);
        self.memberships.push_back((index, membership.clone()));
        membership
    }
}
