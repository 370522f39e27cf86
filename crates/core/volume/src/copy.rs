//! One copy of a volume, as a pure state machine around a Raft member.
//!
//! A [`VolumeCopy`] makes every decision about replication. Its driver keeps it under a lock, calls
//! [`VolumeCopy::step`] and does the IO that the [`Output`]s ask for. The outputs of one step must
//! be queued before the next step runs. `design/volumes.md` explains the protocol.

mod allowance;
mod blockage;
mod buffers;
mod checkpoints;
mod io;
mod limits;
mod links;
mod membership;
mod message;
mod reclaim;
mod repair;
mod replay;
mod rollback;
mod state;
mod task;
mod transfer;
mod waits;
mod writer;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{Instant, Now, Rng};
use coracle_raft::{
    self as raft, EntryKind, HardState, Member, MemberId, MemberKind, Membership, PersistId,
    ProposalId, Restored, SnapshotMark, SnapshotPointer, WalBatch,
};

use self::blockage::Blockage;
use self::buffers::Buffers;
use self::checkpoints::Checkpoints;
use self::links::Links;
use self::membership::Reconfiguration;
use self::message::Body;
use self::reclaim::Reclaim;
use self::repair::Repair;
use self::state::State;
use self::task::{Outcome, Snapshot, Work};
use self::transfer::Transfers;
use self::waits::{Goal, Wait};
use self::writer::Writer;
use crate::placement::{CopyId, CopyState, Identity, Placement, Report};
use crate::{FileError, Tree};

pub use allowance::Allowance;
pub use io::{
    EntryError, Input, Lag, Output, Progress, Saved, SessionId, StartError, SubmitError, WaitId,
};
pub use limits::Limits;
pub use links::UNREACHABLE_TIME;
pub use message::{MESSAGE_BYTES_MAX, Message};
pub use replay::Replay;
pub use state::page_offsets;
pub use task::{SAVED_RECORDS_FACTOR, Storage, Task, TaskOutcome, WriteFailed};

/// The most messages that wait for the disk. Further ones count as lost.
const HELD_MESSAGES_MAX: usize = 1024;
/// How long the copy waits, after Raft considers the disk hung, before it reports that it is
/// stalled. That report moves pods, so a disk that is merely slow must not cause it.
const STALL_DELAY: Duration = Duration::from_secs(7);
/// The batch that starts a new incarnation. It precedes all batches of the Raft member.
const REVIVAL_BATCH: PersistId = PersistId(0);

/// One copy of a volume.
#[derive(Debug)]
pub struct VolumeCopy {
    identity: Identity,
    incarnation: u64,
    placement: Placement,
    limits: Limits,
    allowance: Allowance,
    /// The time until which the copy counts as stalled because a change has waited too long for
    /// disk space.
    starved_until: Option<Instant>,
    stage: Stage,
    /// The time of the current step.
    now: Now,
    member: Member,
    /// The committed state, and the last entry in it.
    state: State,
    applied: SnapshotMark,
    /// The version of the last roster that was in the log when the copy started, whether or not it
    /// was committed.
    logged_roster: u64,
    /// The size of each batch that is not durable yet.
    persisting: VecDeque<(PersistId, usize)>,
    /// The Raft messages that may not be sent until one of the batches in `persisting` is durable.
    held: VecDeque<Held>,
    /// Whether the disk had no room for the first batch in `persisting`.
    is_log_full: bool,
    last_proposal: ProposalId,
    writer: Writer,
    buffers: Buffers,
    waits: BTreeMap<WaitId, Wait>,
    blockage: Blockage,
    links: Links,
    reconfiguration: Reconfiguration,
    checkpoints: Checkpoints,
    reclaim: Reclaim,
    transfers: Transfers,
    repair: Repair,
    stops_soon: bool,
    is_stopping: bool,
    reported: Option<Report>,
    out: Vec<Output>,
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// The volume is being revived from this copy, which first saves its state as the start of a
    /// new incarnation. Writing the batch to the log then completes the revival.
    Reviving(WalBatch),
    Running,
    /// The volume was revived from another copy. This one keeps its files and talks to nobody.
    Superseded,
    /// The copy has met an entry that it cannot apply.
    Halted,
    /// The copy's log does not match the group's. It keeps its files and talks to nobody.
    Lost,
}

#[derive(Debug)]
struct Held {
    after: PersistId,
    to: CopyId,
    message: raft::Message,
}

impl From<CopyId> for MemberId {
    fn from(copy: CopyId) -> Self {
        Self(copy.0)
    }
}

impl From<MemberId> for CopyId {
    fn from(member: MemberId) -> Self {
        Self(member.0)
    }
}

impl VolumeCopy {
    /// Starts a copy whose node has [`Duty::Run`](crate::placement::Duty::Run). `rng` must have a
    /// different seed at every start.
    pub fn new(
        now: Now,
        identity: Identity,
        placement: Placement,
        saved: Saved,
        limits: Limits,
        mut rng: Rng,
    ) -> Result<Self, StartError> {
        // Raft is safe only if a member remembers its votes and entries. So the copy runs only on
        // the files that the placement records for it. With any others, it could vote twice in one
        // term.
        let planned_in = placement
            .copy(identity.copy)
            .filter(|copy| copy.store == Some(identity.store) && copy.id.0 != 0)
            .ok_or(StartError::NotPlaced)?
            .incarnation;
        let Saved { mut log, snapshot } = saved;
        log.check()?;
        let logged_roster = rollback::last_roster_version(&log.entries);
        let mark = log.snapshot.mark;
        let state = match snapshot {
            _ if mark.index == 0 => State::default(),
            Some(bytes) => State::decode(&bytes)?,
            None => return Err(StartError::NoSnapshot),
        };
        // A copy stays in the incarnation in which it was planned, unless it has saved a revival.
        // If it adopted the placement's current incarnation, a log of the old group could enter the
        // revived one.
        let mut incarnation = planned_in.max(state.header.incarnation);
        let is_founder = placement.founder == Some(identity.copy);
        let id = MemberId::from(identity.copy);

        let mut stage = Stage::Running;
        let mut inherited = Vec::new();
        // The volume is being revived from this copy. For now, the batch changes the log only in
        // memory. It goes to disk after the checkpoint that it points to. After a crash before
        // then, the copy finds the old log and begins the revival again.
        if is_founder && placement.incarnation > incarnation {
            incarnation = placement.incarnation;
            let batch = revival(&log, id).ok_or(StartError::NoSnapshot)?;
            inherited = std::mem::take(&mut log.entries);
            log.write(batch.clone());
            stage = Stage::Reviving(batch);
        }
        let config = raft::Config {
            id,
            // Only the founder starts as a voter. The other copies learn the members from the log,
            // so that empty copies cannot form a group among themselves.
            voters: if is_founder { vec![id] } else { Vec::new() },
            heartbeat: limits.heartbeat,
            election: (limits.heartbeat * 6, limits.heartbeat * 12),
            tail: limits.tail_entries,
            quiesce: true,
        };
        let applied = log.snapshot.mark;
        let restored = (log != Restored::default()).then_some(log);
        let stable = Snapshot {
            mark,
            state: state.clone(),
        };
        let mut copy = Self {
            identity,
            incarnation,
            placement,
            limits,
            allowance: Allowance::default(),
            starved_until: None,
            stage,
            now,
            member: Member::new(now, config, restored, rng.fork()),
            state,
            applied,
            logged_roster,
            persisting: VecDeque::new(),
            held: VecDeque::new(),
            is_log_full: false,
            last_proposal: ProposalId(0),
            writer: Writer::default(),
            buffers: Buffers::default(),
            waits: BTreeMap::new(),
            blockage: Blockage::default(),
            links: Links::default(),
            reconfiguration: Reconfiguration::default(),
            checkpoints: Checkpoints::new(now, stable),
            reclaim: Reclaim::default(),
            transfers: Transfers::default(),
            repair: Repair::new(now, &limits, &mut rng),
            stops_soon: false,
            is_stopping: false,
            reported: None,
            out: Vec::new(),
        };
        // A revived copy keeps its whole log, because any entry may have been acknowledged.
        for entry in inherited {
            if entry.index > mark.index && entry.kind == EntryKind::Normal {
                copy.apply_to_state(entry.index, &entry.data);
            }
        }
        // No session of the old incarnation continues in the new one.
        if copy.stage != Stage::Running {
            copy.state.header.session = 0;
        }
        // `check_sole_vote` needs to know who votes, and must run before a sole voter elects
        // itself. Raft's first step applies the committed entries, which name the voters, and its
        // first tick holds the election. So the check goes between the two.
        copy.raft(raft::Input::SkipTerms);
        copy.check_sole_vote();
        copy.raft(raft::Input::Tick);
        copy.placement_changed();
        Ok(copy)
    }

    /// Handles one input, and returns the outputs that the driver must execute in order.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        self.now = now;
        match input {
            Input::Tick => self.raft(raft::Input::Tick),
            Input::Placement(placement) => {
                self.placement = placement;
                self.check_sole_vote();
                self.placement_changed();
            }
            Input::Message { node, message } => self.receive(&node, message),
            Input::Link { node, reachable } => self.link_changed(node, reachable),
            Input::Persisted(id) => self.persisted(id),
            Input::DiskFull => self.is_log_full = true,
            Input::Finished(TaskOutcome(outcome)) => self.finished(*outcome),
            Input::Mount { wait, epoch } => self.wait_for(wait, Goal::Mount { epoch }),
            Input::Sync(wait, session) => self.sync(wait, session),
            Input::Confirm(wait, session) => self.confirm(wait, session),
            Input::ConfirmWriter(wait, session) => self.confirm_writer(wait, session),
            Input::AwaitRoom(wait, session) => self.wait_for(wait, Goal::Room(session)),
            Input::Repair(wait, block) => {
                self.repair_now(block);
                self.wait_for(wait, Goal::Repair(block));
            }
            Input::Pin(wait) => self.wait_for(wait, Goal::Pin),
            Input::Unpin(wait) => self.checkpoints.unpin(wait),
            Input::AnnounceStop => self.stops_soon = true,
            Input::PassLeadership => {
                self.wake_if_quiescent();
                self.raft(raft::Input::HandOver);
            }
            Input::StopWaitingIfCutOff => self.stop_waiting_if_cut_off(),
            Input::Stop => {
                self.is_stopping = true;
                self.flush_and_end_session();
                self.raft(raft::Input::HandOver);
            }
        }
        if self.stage == Stage::Running {
            self.drive_reads();
            self.drive_writer();
            self.drive_membership();
            self.drive_transfers();
            self.drive_links();
            self.drive_repair();
            self.drive_reclaim();
        }
        self.drive_allowance();
        self.drive_checkpoints();
        self.finish_waits();
        self.watch_blockage();
        let report = self.report();
        if self.reported.as_ref() != Some(&report) {
            self.reported = Some(report.clone());
            self.out.push(Output::Report(report));
        }
        std::mem::take(&mut self.out)
    }

    /// Returns when the next [`Input::Tick`] is due. A step or a change can move it in either
    /// direction. An idle copy wakes only to check its blocks.
    pub fn next_wakeup(&self) -> Option<Instant> {
        if self.reported.is_none() {
            return Some(Instant::ZERO);
        }
        let always = [
            self.waits_wakeup(),
            self.blockage_wakeup(),
            self.checkpoints_wakeup(),
            self.allowance_wakeup(),
        ];
        let running = (self.stage == Stage::Running).then(|| {
            [
                self.member.next_wakeup(),
                self.future(self.stalls_from()),
                self.writer_wakeup(),
                self.membership_wakeup(),
                self.transfers_wakeup(),
                self.links_wakeup(),
                self.repair_wakeup(),
                self.reclaim.wakeup(),
            ]
        });
        let times = always.into_iter().chain(running.into_iter().flatten());
        times.flatten().min()
    }

    /// The tree with all changes that this copy knows to be committed. Its blocks may be freed at
    /// any time, unless it comes from [`Input::Pin`].
    pub fn committed_tree(&self) -> &Tree {
        &self.state.tree
    }

    /// Returns the replication progress of this copy and, if it leads, of the other copies.
    pub fn progress(&self) -> Progress {
        let peers = self.member.status().peers.into_iter().map(|peer| Lag {
            copy: peer.id.into(),
            entries: peer.lag,
            snapshot: peer.snapshot,
        });
        Progress {
            incarnation: self.incarnation,
            is_leader: self.member.is_leader(),
            is_quiescent: self.member.is_quiescent(),
            applied: self.applied.index,
            pending_bytes: self.writer.pending_bytes(),
            log_bytes: self.member.log_bytes(),
            missing_blocks: self.transfers.missing_blocks() + self.repair.damaged().len(),
            repaired_blocks: self.repair.repaired,
            peers: peers.collect(),
        }
    }

    /// Returns whether the other nodes know of [`Input::Stop`], and will not wait for this copy to
    /// lead. `published` is the state in this copy's report, as the cluster has stored it.
    pub fn has_handed_over(&self, published: Option<CopyState>) -> bool {
        // A lost copy goes on reporting that it is lost.
        let is_published = self.is_stopping && published == Some(self.report().state);
        is_published && !self.can_pass_leadership()
    }

    /// Returns whether this copy leads a group that has another voter.
    pub fn can_pass_leadership(&self) -> bool {
        self.member.is_leader() && self.member.membership().voters.len() > 1
    }

    fn kind(&self) -> MemberKind {
        self.member.membership().kind_of(self.identity.copy.into())
    }

    fn report(&self) -> Report {
        if self.stage == Stage::Lost {
            return Report::new(self.identity, CopyState::Lost);
        }
        // A copy knows that it is a learner only once it has applied the entry that added it.
        let has_joined = self.kind() == MemberKind::Voter
            || (self.kind() == MemberKind::Learner && self.placement.primary.is_some());
        let state = if self.is_stopping {
            CopyState::Stopping
        } else if self.is_stalled() {
            CopyState::Stalled
        } else if self.stage == Stage::Running && has_joined && !self.transfers.is_catching_up() {
            CopyState::Current
        } else {
            CopyState::CatchingUp
        };
        Report {
            identity: self.identity,
            state,
            roster: self.state.header.roster.clone(),
            epoch: self.state.header.epoch,
            unreachable: self.unreachable_copies(),
            damaged: self.repair.is_failing(),
            leaderless: self.is_leaderless(),
            blocked: self.is_blocked(),
            full: self.disk_error() == Some(FileError::Full),
            lacks_descriptors: false,
            stops_soon: self.stops_soon,
        }
    }

    fn stalls_from(&self) -> Option<Instant> {
        self.member.hangs_from().map(|from| from + STALL_DELAY)
    }

    fn is_stalled(&self) -> bool {
        self.stage == Stage::Halted || self.disk_error().is_some()
    }

    /// Returns why this copy's disk takes no writes, or `None` if it works.
    fn disk_error(&self) -> Option<FileError> {
        let is_log_stuck = self.is_due(self.stalls_from());
        if is_log_stuck && !self.is_log_full {
            return Some(FileError::DiskHangs);
        }
        // A failed write must be due to a lack of space, because the driver closes the copy after
        // any other failure.
        let has_failed = is_log_stuck || self.checkpoints.has_failed_recently(self.now);
        (has_failed || self.starved_until.is_some()).then_some(FileError::Full)
    }

    fn is_due(&self, time: Option<Instant>) -> bool {
        time.is_some_and(|time| time <= self.now.mono)
    }

    /// Returns `time` if it is still in the future. A wakeup in the past would make the driver step
    /// the copy in a busy loop.
    fn future(&self, time: Option<Instant>) -> Option<Instant> {
        time.filter(|time| *time > self.now.mono)
    }

    fn placement_changed(&mut self) {
        // After a revival, the old group must stop, because whatever it commits is discarded.
        if self.placement.incarnation > self.incarnation && self.stage != Stage::Halted {
            self.stage = Stage::Superseded;
            self.end_session();
            if self.placement.founder == Some(self.identity.copy) {
                self.out.push(Output::Restart);
            }
        }
        if self
            .writer
            .epoch()
            .is_some_and(|epoch| !self.is_writer(epoch))
        {
            self.flush_and_end_session();
        }
    }

    fn receive(&mut self, node: &str, message: Message) {
        let Message {
            incarnation,
            from,
            to,
            body,
        } = message;
        // Only the node is authenticated, so it may speak only for its own copy. A message for an
        // earlier copy on this node, or from another incarnation, is about a different log.
        let sender = self.placement.copy(from);
        if self.stage != Stage::Running
            || incarnation != self.incarnation
            || to != self.identity.copy
            || from == to
            || sender.is_none_or(|sender| sender.node != node)
        {
            return;
        }
        match body {
            // This copy has no room for more entries, so it drops the message. The leader will send
            // them again, and the other copies can form the majority until then.
            Body::Raft(message) if message.entry_bytes() > 0 && !self.takes_entries() => {}
            Body::Raft(message) => {
                self.links.end_silence();
                self.receive_raft(from, *message);
            }
            Body::Wake => self.raft(raft::Input::LinksChanged),
            Body::WantLead { epoch } => self.lead_wanted(from, epoch),
            Body::WantSnapshot { after } => self.snapshot_wanted(from, after),
            Body::Offer(offer) => self.offered(from, offer),
            Body::WantChunk { mark, offset } => self.chunk_wanted(from, mark, offset),
            Body::Chunk {
                mark,
                offset,
                bytes,
            } => self.chunk_received(from, mark, offset, &bytes),
            Body::WantBlocks(blocks) => self.blocks_wanted(from, blocks),
            Body::Block(bytes) => self.block_received(bytes),
            Body::EndTransfer { mark, is_complete } => self.transfer_ended(from, mark, is_complete),
        }
    }

    fn takes_entries(&self) -> bool {
        self.allows_entries() && !self.is_overloaded()
    }

    fn persisting_bytes(&self) -> usize {
        self.persisting.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Whether more entries would make this copy's memory grow without limit.
    fn is_overloaded(&self) -> bool {
        self.persisting_bytes() >= self.limits.pending_bytes
            || self.checkpoints.backlog() >= 3 * self.limits.checkpoint_bytes
    }

    fn send(&mut self, to: CopyId, body: Body) {
        if let Some(copy) = self.placement.copy(to) {
            let message = Message {
                incarnation: self.incarnation,
                from: self.identity.copy,
                to,
                body,
            };
            let node = copy.node.clone();
            self.out.push(Output::Send { node, message });
        }
    }

    fn broadcast(&mut self, body: &Body) {
        let copies = self.placement.copies.iter().map(|copy| copy.id);
        let others: Vec<CopyId> = copies.filter(|id| *id != self.identity.copy).collect();
        for to in others {
            self.send(to, body.clone());
        }
    }

    fn start(&mut self, work: Work) {
        self.out.push(Output::Task(Task(Box::new(work))));
    }

    fn finished(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Checkpointed(result) => self.checkpointed(result),
            Outcome::Collected => {}
            Outcome::Encoded { mark, encoded } => self.encoded(mark, encoded.as_ref()),
            Outcome::Inspected { transfer, result } => self.inspected(transfer, result),
            Outcome::Stored {
                block,
                is_repair,
                result,
            } => self.stored(block, is_repair, result),
            Outcome::Saved { transfer, result } => self.saved(transfer, result),
            Outcome::Read { to, found, missing } => self.blocks_read(to, found, missing),
            Outcome::Verified { damaged } => self.verified(damaged),
        }
    }

    fn persisted(&mut self, id: PersistId) {
        self.is_log_full = false;
        self.persisting.retain(|(batch, _)| *batch > id);
        self.checkpoints.persisted(id);
        if matches!(self.stage, Stage::Reviving(_)) {
            self.stage = Stage::Running;
            return self.raft(raft::Input::SkipTerms);
        }
        while let Some(held) = self.held.pop_front_if(|held| held.after <= id) {
            self.send(held.to, Body::Raft(Box::new(held.message)));
        }
        self.raft(raft::Input::Persisted(id));
    }

    fn persist(&mut self, id: PersistId, batch: WalBatch) {
        if batch.snapshot.is_some() {
            self.checkpoints.pointer_written(id);
        }
        self.persisting.push_back((id, batch.size()));
        self.out.push(Output::Persist(id, batch));
    }

    /// Whether this copy leads and has applied every entry of earlier terms, so that it knows the
    /// fate of all earlier proposals.
    fn is_established_leader(&self) -> bool {
        self.member.is_leader() && self.applied.term == self.member.term()
    }

    fn next_proposal(&mut self) -> ProposalId {
        self.last_proposal.0 += 1;
        self.last_proposal
    }

    /// Steps the Raft member, and acts on its outputs.
    fn raft(&mut self, input: raft::Input) {
        if self.stage != Stage::Running {
            return;
        }
        for output in self.member.step(self.now, input) {
            match output {
                _ if self.stage == Stage::Halted => return,
                raft::Output::Persist(id, batch) => self.persist(id, batch),
                raft::Output::Send { to, message, after } => {
                    self.send_after(after, to.into(), message);
                }
                raft::Output::SendSnapshot { to, message, .. } => {
                    self.offer(to.into(), Some(message));
                }
                raft::Output::SnapshotWanted => self.checkpoints.request(),
                raft::Output::Install { mark, .. } => self.install(mark),
                raft::Output::Apply {
                    term,
                    index,
                    proposal,
                    data,
                } => {
                    self.apply(SnapshotMark { index, term }, proposal, data);
                }
                raft::Output::Membership {
                    term,
                    index,
                    proposal,
                    ..
                } => {
                    self.apply(SnapshotMark { index, term }, proposal, Bytes::new());
                }
                raft::Output::Dropped(id)
                | raft::Output::Unknown(id)
                | raft::Output::Refused(id, _) => {
                    self.writer.proposal_failed(id, self.now);
                    self.reconfiguration.proposal_failed(id, self.now);
                }
                raft::Output::Readable(id) => self.read_succeeded(id),
                raft::Output::Unreadable(id) => self.read_failed(id),
                raft::Output::Leader(_) => self.writer.leader_changed(),
                _ => {}
            }
        }
    }

    /// Holds a vote or an acknowledgment back until what it promises is durable. Otherwise a power
    /// cut could take a synced write from the majority that the leader has counted.
    fn send_after(&mut self, after: Option<PersistId>, to: CopyId, message: raft::Message) {
        let oldest = self.persisting.front().map(|(id, _)| *id);
        match after.filter(|after| oldest.is_some_and(|oldest| oldest <= *after)) {
            None => self.send(to, Body::Raft(Box::new(message))),
            Some(after) if self.held.len() < HELD_MESSAGES_MAX => {
                self.held.push_back(Held { after, to, message });
            }
            Some(_) => {}
        }
    }

    fn apply(&mut self, mark: SnapshotMark, proposal: Option<ProposalId>, data: Bytes) {
        self.note_usage();
        self.apply_to_state(mark.index, &data);
        if self.stage == Stage::Halted {
            return;
        }
        self.applied = mark;
        self.checkpoints.record(self.now, mark.index, data);
        self.follow_state();
        if let Some(proposal) = proposal {
            self.attach_applied(proposal);
            self.reconfiguration.proposal_applied(proposal);
        }
    }

    fn apply_to_state(&mut self, index: u64, data: &Bytes) {
        if let Err(error) = self.state.apply(index, data) {
            self.halt(error);
        }
    }

    fn halt(&mut self, error: EntryError) {
        self.stage = Stage::Halted;
        self.end_session();
        self.out.push(Output::Halted(error));
    }
}

/// Builds the batch that completes a revival. It replaces the log with a snapshot of all its
/// entries, in a group whose only voter is the founder.
///
/// Returns `None` if the log is empty, because there is then nothing to revive.
fn revival(log: &Restored, founder: MemberId) -> Option<WalBatch> {
    let last = log
        .entries
        .last()
        .map_or(log.base.index, |entry| entry.index);
    let mark = SnapshotMark {
        index: last + 1,
        term: log.hard_state.term + 1,
    };
    (last > 0).then(|| WalBatch {
        restart: true,
        hard_state: Some(HardState {
            term: mark.term,
            vote: 0,
            commit: mark.index,
        }),
        snapshot: Some(SnapshotPointer {
            mark,
            membership: Membership::of_voters(&[founder]),
        }),
        ..WalBatch::default()
    })
}

#[cfg(test)]
mod tests;
