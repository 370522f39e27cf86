//! One participant of a Raft group.

mod election;
mod guard;
mod hanging;
mod io;
mod mismatch;
mod quiescence;
mod ready;
mod thrift;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use coracle_base::{Instant, Now, Rng};
use raft::eraftpb::{self, Entry};
use raft::{RawNode, SnapshotStatus, StateRole};

use self::quiescence::Quiescence;
use self::thrift::Thrift;
use crate::log::Log;
use crate::membership::Step;
use crate::message::to_raft;
use crate::read::Reads;
use crate::{
    ChangeRefused, EntryKind, HardState, LogEntry, Membership, MembershipChange, Message,
    PersistId, Restored, SnapshotMark, SnapshotPointer, Status, WalBatch, status,
};

pub use io::{Config, Input, MemberId, Output, ProposalId};
pub use mismatch::LogMismatch;

/// The size limit of one append message, and the number of such messages in flight per peer.
const MESSAGE_BYTES_MAX: u64 = 256 << 10;
const MESSAGES_IN_FLIGHT_MAX: usize = 64;
/// The limit on proposed but uncommitted bytes. Further proposals are dropped, so that a leader
/// without a majority does not run out of memory.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of votes held back for this member's disk. It exceeds the size of any group.
const VOTES_MAX: usize = 64;
/// The term of a new group's initial entries.
const FOUNDING_TERM: u64 = 1;

/// Term, role and leader.
type RoleState = (u64, StateRole, u64);

/// One member of a Raft group. The driver calls [`Member::step`] and executes the outputs.
pub struct Member {
    config: Config,
    node: RawNode<Log>,
    rng: Rng,
    /// Whether the member has taken its first step, which processes the restored state.
    begun: bool,
    /// The randomized election timeout in ticks.
    drawn: usize,
    /// The term, role and leader for which `drawn` was chosen.
    standing: RoleState,
    /// How many new terms this member has seen since it last knew a leader.
    leaderless_terms: u32,
    next_tick: Instant,
    /// The time since this leader last checked that it has a quorum.
    unchecked: Duration,
    quiescence: Quiescence,
    thrift: Thrift,
    next_persist: PersistId,
    /// The raft crate's ready number for each batch in flight.
    persisting: VecDeque<(PersistId, u64)>,
    /// The oldest batch in flight, and when it became the oldest. A batch that stays here for too
    /// long shows that the disk hangs.
    awaited: Option<(PersistId, Instant)>,
    /// The batch and index of a received snapshot that is being persisted. No later entry is
    /// applied until it is durable.
    installing: Option<(PersistId, u64)>,
    /// The current hard state, and the last one sent to the disk.
    hard_state: HardState,
    written: HardState,
    /// When the commit index moved ahead of the one on disk, or `None` if the disk is up to date.
    commit_unwritten_since: Option<Instant>,
    /// The last batch that changed the term. Heartbeat responses must wait until it is durable.
    term_batch: Option<PersistId>,
    /// Every membership since the last snapshot, each with the log index at which it took effect.
    memberships: VecDeque<(u64, Membership)>,
    /// This member's proposals, by index and term.
    proposals: BTreeMap<(u64, u64), ProposalId>,
    reads: Reads,
    /// Votes held back while a batch is in flight. They could make this member the leader, and a
    /// leader's log must be durable.
    votes: Vec<Message>,
    leading: bool,
    leader: u64,
    /// The size limit of the entries that [`Config::tail`] keeps.
    tail_bytes: usize,
    out: Vec<Output>,
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let raft = &self.node.raft;
        f.debug_struct("Member")
            .field("id", &self.config.id)
            .field("role", &raft.state)
            .field("term", &raft.term)
            .field("committed", &raft.raft_log.committed)
            .finish_non_exhaustive()
    }
}

impl Member {
    /// Creates a member, either new or from its restored state.
    ///
    /// # Panics
    ///
    /// Panics if the configuration is invalid (the ID is zero, or the election range is shorter
    /// than the heartbeat) or if the log has gaps. The driver checks the log first.
    pub fn new(now: Now, config: Config, restored: Option<Restored>, mut rng: Rng) -> Self {
        let founded = founding(&config.voters);
        let restored = restored.unwrap_or_else(|| founded.clone());
        let mut log = Log::new(
            restored.base,
            restored.snapshot.clone(),
            hard_state(&restored),
        );
        let entries: Vec<Entry> = restored.entries.iter().map(to_raft).collect();
        log.append(&entries);
        let low = config.election_ticks().0;
        let settings = settings(&config, restored.snapshot.mark.index);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node =
            RawNode::new(&settings, log, &logger).expect("the configuration and the log are valid");
        let next_tick = now.mono + config.tick();
        let reads = Reads::new(config.id.0, rng.next_u64());
        let SnapshotPointer { mark, membership } = restored.snapshot.clone();
        let mut member = Self {
            config,
            node,
            rng,
            begun: false,
            drawn: low,
            standing: (0, StateRole::Follower, 0),
            leaderless_terms: 0,
            next_tick,
            unchecked: Duration::ZERO,
            quiescence: Quiescence::awake(now),
            thrift: Thrift::default(),
            next_persist: PersistId(1),
            persisting: VecDeque::new(),
            awaited: None,
            installing: None,
            hard_state: restored.hard_state,
            written: restored.hard_state,
            commit_unwritten_since: None,
            term_batch: None,
            memberships: VecDeque::from([(mark.index, membership)]),
            proposals: BTreeMap::new(),
            reads,
            votes: Vec::new(),
            tail_bytes: io::TAIL_BYTES_MAX,
            leading: false,
            leader: 0,
            out: Vec::new(),
        };
        // A new group's initial entries exist only in memory so far. The raft crate considers them
        // stable and would never ask to persist them.
        if !founded.entries.is_empty() && restored == founded {
            let Restored {
                entries,
                hard_state,
                ..
            } = restored;
            let id = member.request_persist(WalBatch {
                entries,
                hard_state: Some(hard_state),
                ..WalBatch::default()
            });
            member.persisting.push_back((id, 0));
        }
        member.draw_election_timeout();
        member.pin_election_timeout();
        member
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// The leader, as far as this member knows.
    pub fn leader(&self) -> Option<MemberId> {
        let leader = self.node.raft.leader_id;
        (leader != 0).then_some(MemberId(leader))
    }

    /// The group's membership as of the last applied entry.
    pub fn membership(&self) -> &Membership {
        self.memberships
            .back()
            .map(|(_, membership)| membership)
            .expect("the last is never removed")
    }

    /// The member's Raft status. On a leader, it includes the progress of the peers.
    pub fn status(&self) -> Status {
        status::status(self.config.id, &self.node, self.membership())
    }

    /// The payload bytes of the entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.node.store().bytes()
    }

    /// Makes later snapshots keep at most this many bytes of the entries before them.
    pub fn limit_tail(&mut self, bytes: usize) {
        self.tail_bytes = bytes.min(io::TAIL_BYTES_MAX);
    }

    /// Returns when the next [`Input::Tick`] is due. The leader of a single-member group needs no
    /// timer.
    pub fn next_wakeup(&self) -> Option<Instant> {
        if !self.begun {
            Some(Instant::ZERO)
        } else if self.is_quiescent() {
            [
                self.reads.next_expiry(),
                self.reads.next_wakeup(self.config.heartbeat),
            ]
            .into_iter()
            .flatten()
            .min()
        } else if !self.is_alone() {
            [
                Some(self.next_due()),
                self.thrift.next_wakeup(),
                self.reads.next_wakeup(self.config.heartbeat),
            ]
            .into_iter()
            .flatten()
            .min()
        } else if self.is_due_to_lead() {
            Some(Instant::ZERO)
        } else {
            None
        }
    }

    /// Handles one input, and returns the outputs that the driver must execute.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        if !std::mem::replace(&mut self.begun, true) {
            self.collect();
        }
        self.advance_time(now, &input);
        self.node.skip_bcast_commit(self.is_thrifty());
        match input {
            Input::Tick => {}
            Input::Message(from, message) => self.receive(now, from, message),
            Input::Snapshot(from, message) => self.receive_snapshot(from, message),
            Input::SnapshotSent(to, complete) => {
                let outcome = if complete {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                };
                self.node.report_snapshot(to.0, outcome);
            }
            Input::Unreachable(member) => self.node.report_unreachable(member.0),
            Input::Gone(member) => self.gone(member),
            Input::LinksChanged => self.links_changed(now),
            Input::Persisted(id) => self.persisted(id),
            Input::Propose(id, data) => self.propose(id, data),
            Input::ProposeThriftily(id, data) => self.propose_thriftily(id, data),
            Input::ChangeMembership(id, change) => self.change_membership(id, &change),
            Input::TransferLead(to) => {
                if self.is_leader() {
                    self.node.transfer_leader(to.0);
                }
            }
            Input::HandOver => self.hand_over_lead(),
            Input::GiveUpLead => self.give_up_lead(),
            Input::SkipTerms => self.skip_terms(),
            Input::ReadIndex(id) => {
                if !self.reads.push(id, now.mono) {
                    self.out.push(Output::Unreadable(id));
                }
            }
            Input::SnapshotSaved { index, term } => {
                self.snapshot_saved(SnapshotMark { index, term });
            }
            Input::DiscardTail => self.discard_tail(),
        }
        // Any call into the raft crate may redraw the election timeout, so pin it again after each
        // group of calls.
        self.pin_election_timeout();
        self.collect();
        self.end_change();
        self.read(now);
        self.pin_election_timeout();
        self.persist_idle_commit(now);
        self.watch_disk(now);
        // These three inspect and edit the step's outgoing messages, so they must run after all
        // messages are collected.
        self.send_heartbeat_responses_early(now);
        self.defer_appends(now);
        self.quiesce_or_wake(now);
        if self.node.store().take_snapshot_request() {
            self.out.push(Output::SnapshotWanted);
        }
        std::mem::take(&mut self.out)
    }

    fn read(&mut self, now: Now) {
        self.out
            .extend(self.reads.expired(now.mono).map(Output::Unreadable));
        if let Some(context) = self.reads.due(now.mono, self.config.heartbeat) {
            self.node.read_index(context);
            self.collect();
        }
    }

    fn receive(&mut self, now: Now, from: MemberId, message: Message) {
        // A snapshot message arrives here without its state. Accepting it would advance the log
        // past state that this member lacks, which is worse than lagging.
        if message.is_snapshot() || !self.is_acceptable(from, &message) {
            return;
        }
        // A member must not campaign while a snapshot is not yet durable.
        if message.is_timeout_now() && self.installing.is_some() {
            return;
        }
        if message.is_vote() && !self.persisting.is_empty() {
            // Dropping a vote is safe, because the next election requests it again.
            if self.votes.len() < VOTES_MAX {
                self.votes.push(message);
            }
            return;
        }
        let is_last_heartbeat = message.is_last_heartbeat();
        // A message that does not fit the member's state is merely stale, so ignore the error.
        let _ = self.node.step(message.0);
        self.note_contact(now, from, is_last_heartbeat);
    }

    fn receive_snapshot(&mut self, from: MemberId, message: Message) {
        if message.is_snapshot() && self.is_acceptable(from, &message) {
            let _ = self.node.step(message.0);
        }
    }

    fn propose(&mut self, id: ProposalId, data: bytes::Bytes) {
        // `RawNode::propose` does the same, but needs a copy of the data.
        let entry = Entry {
            data,
            ..Entry::default()
        };
        let proposal = eraftpb::Message {
            msg_type: eraftpb::MessageType::MsgPropose,
            from: self.config.id.0,
            entries: vec![entry].into(),
            ..eraftpb::Message::default()
        };
        if !self.is_leader() || self.node.step(proposal).is_err() {
            self.out.push(Output::Dropped(id));
            return;
        }
        self.appended(id);
    }

    fn appended(&mut self, proposal: ProposalId) {
        let raft = &self.node.raft;
        let index = raft.raft_log.last_index();
        let term = raft.term;
        self.proposals.insert((index, term), proposal);
        self.out.push(Output::Appended {
            proposal,
            term,
            index,
        });
    }

    fn change_membership(&mut self, id: ProposalId, change: &MembershipChange) {
        let step = match self.begin_change(change) {
            Ok(step) => step,
            Err(refused) => return self.out.push(Output::Refused(id, refused)),
        };
        if self
            .node
            .propose_conf_change(step.encode().to_vec(), step.to_raft())
            .is_ok()
        {
            self.appended(id);
        } else {
            self.out.push(Output::Dropped(id));
        }
    }

    fn begin_change(&self, change: &MembershipChange) -> Result<Step, ChangeRefused> {
        let membership = self.membership();
        if !self.is_leader() {
            return Err(ChangeRefused::NotLeader);
        }
        if self.node.raft.has_pending_conf() || membership.is_joint() {
            return Err(ChangeRefused::UnderWay);
        }
        let step = Step::begin(membership, change).ok_or(ChangeRefused::Nothing)?;
        // The group must keep a voter: either an existing one stays, or the change adds one.
        let stays = |voter: &&MemberId| {
            change
                .0
                .get(voter)
                .is_none_or(|kind| *kind == crate::MemberKind::Voter)
        };
        let comes = change
            .0
            .values()
            .any(|kind| *kind == crate::MemberKind::Voter);
        if !comes && membership.voters.iter().find(stays).is_none() {
            return Err(ChangeRefused::NoVoter);
        }
        if change
            .0
            .get(&self.config.id)
            .is_some_and(|kind| *kind != crate::MemberKind::Voter)
        {
            return Err(ChangeRefused::Leader);
        }
        Ok(step)
    }

    /// Proposes the entry that ends a joint configuration, if this member leads. It does so even if
    /// an earlier leader began the change.
    fn end_change(&mut self) {
        if !self.is_leader() || !self.membership().is_joint() || self.node.raft.has_pending_conf() {
            return;
        }
        if self.membership().voters.contains(&self.config.id) {
            let step = Step::leave();
            // If the proposal fails, the next step retries it.
            let _ = self
                .node
                .propose_conf_change(step.encode().to_vec(), step.to_raft());
            self.collect();
        } else {
            // A departing leader lets a remaining voter complete the change.
            self.hand_over_lead();
            self.collect();
        }
    }

    fn hand_over_lead(&mut self) {
        if self.is_leader()
            && self.node.raft.lead_transferee.is_none()
            && let Some(successor) = self.successor()
        {
            self.node.transfer_leader(successor.0);
        }
    }

    /// Chooses the next leader: the active voter with the most up-to-date log.
    fn successor(&self) -> Option<MemberId> {
        let membership = self.membership();
        let peers = self.status().peers;
        let successors = peers
            .iter()
            .filter(|peer| peer.active && membership.voters.contains(&peer.id));
        successors
            .max_by_key(|peer| (peer.matched, std::cmp::Reverse(peer.id)))
            .map(|peer| peer.id)
    }

    fn give_up_lead(&mut self) {
        let membership = self.membership();
        let others = membership
            .voters
            .iter()
            .any(|voter| *voter != self.config.id);
        if self.is_leader() && others {
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, 0);
        }
    }

    fn snapshot_saved(&mut self, mark: SnapshotMark) {
        // A newer snapshot may have arrived from another member in the meantime.
        if mark.index <= self.node.store().snapshot().mark.index {
            return;
        }
        // Drop older memberships until the first is the one in effect at the snapshot.
        while self
            .memberships
            .get(1)
            .is_some_and(|(from, _)| *from <= mark.index)
        {
            self.memberships.pop_front();
        }
        let pointer = SnapshotPointer {
            mark,
            membership: self.memberships[0].1.clone(),
        };
        let log = self.node.mut_store();
        let keep_from = log.before_tail(mark.index, self.config.tail, self.tail_bytes);
        log.set_snapshot(pointer.clone());
        log.compact(keep_from);
        self.request_persist(WalBatch {
            snapshot: Some(pointer),
            compact_to: Some(keep_from),
            ..WalBatch::default()
        });
    }

    fn discard_tail(&mut self) {
        let log = self.node.mut_store();
        let index = log.snapshot().mark.index;
        if log.first() <= index {
            log.compact(index);
            log.shrink();
            self.request_persist(WalBatch {
                compact_to: Some(index),
                ..WalBatch::default()
            });
        }
    }
}

/// Builds the initial log of every founding voter. Membership comes only from the log, so a member
/// that starts empty learns it through replication.
fn founding(voters: &[MemberId]) -> Restored {
    let mut voters = voters.to_vec();
    // All founders must produce identical entries, whatever order their configuration lists.
    voters.sort();
    let entries: Vec<LogEntry> = (1..)
        .zip(&voters)
        .map(|(index, voter)| LogEntry {
            index,
            term: FOUNDING_TERM,
            kind: EntryKind::Membership,
            data: Step::found(*voter).encode(),
        })
        .collect();
    let hard_state = match entries.len() as u64 {
        0 => HardState::default(),
        commit => HardState {
            term: FOUNDING_TERM,
            vote: 0,
            commit,
        },
    };
    Restored {
        hard_state,
        entries,
        ..Restored::default()
    }
}

fn hard_state(restored: &Restored) -> eraftpb::HardState {
    let mut hard_state = eraftpb::HardState::default();
    hard_state.term = restored.hard_state.term;
    hard_state.vote = restored.hard_state.vote;
    // The commit index is not always persisted, but everything in a snapshot is committed.
    hard_state.commit = restored.hard_state.commit.max(restored.snapshot.mark.index);
    hard_state
}

fn settings(config: &Config, applied: u64) -> raft::Config {
    let (low, high) = config.election_ticks();
    raft::Config {
        id: config.id.0,
        election_tick: low,
        heartbeat_tick: io::TICKS_PER_HEARTBEAT as usize,
        min_election_tick: low,
        max_election_tick: high << election::DOUBLINGS_MAX,
        applied,
        max_size_per_msg: MESSAGE_BYTES_MAX,
        max_inflight_msgs: MESSAGES_IN_FLIGHT_MAX,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        check_quorum: true,
        pre_vote: true,
        ..raft::Config::default()
    }
}

#[cfg(test)]
mod tests;
