use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::MessageType;

use super::io::TAIL_ENTRIES;
use super::*;
use crate::{MemberKind, ReadId, Role};

mod election;
mod guard;
mod membership;
mod quiescence;
mod reads;
mod replication;
mod snapshots;
mod time;

/// An in-memory group with instant disks and a network that delivers every message between running
/// members.
struct Group {
    now: Now,
    members: BTreeMap<MemberId, Member>,
    disks: BTreeMap<MemberId, Restored>,
    down: Vec<MemberId>,
    /// Messages between these are lost, in both directions.
    cut: Vec<(MemberId, MemberId)>,
    /// Messages from the first to the second are lost.
    one_way: Vec<(MemberId, MemberId)>,
    /// The member with a hanging disk, and its unconfirmed batches.
    stuck: Option<MemberId>,
    unconfirmed: Option<PersistId>,
    /// How long every disk takes for a write, and the inputs that wait for one.
    disk_time: Duration,
    delayed: VecDeque<(Instant, MemberId, Input)>,
    /// Each member's applied entries by index: in its state, in its last snapshot, and in a
    /// snapshot in transit.
    applied: BTreeMap<MemberId, BTreeMap<u64, String>>,
    saved: BTreeMap<MemberId, BTreeMap<u64, String>>,
    incoming: BTreeMap<MemberId, BTreeMap<u64, String>>,
    /// The first entry that any member applied at each index.
    agreed: BTreeMap<u64, (u64, String)>,
    /// The leader of each term.
    leaders: BTreeMap<u64, MemberId>,
    appended: Vec<(ProposalId, u64, u64)>,
    outcomes: Vec<(ProposalId, bool)>,
    unknown: Vec<ProposalId>,
    refused: Vec<ChangeRefused>,
    readable: Vec<ReadId>,
    snapshots_sent: usize,
    /// The member that wants to save a snapshot.
    wanted: Option<MemberId>,
    trace: Vec<String>,
}

impl Group {
    fn new(size: u64) -> Self {
        Self::of(&(1..=size).map(MemberId).collect::<Vec<_>>())
    }

    fn of(voters: &[MemberId]) -> Self {
        let mut group = Self {
            now: Now::default(),
            members: BTreeMap::new(),
            disks: BTreeMap::new(),
            down: Vec::new(),
            cut: Vec::new(),
            one_way: Vec::new(),
            stuck: None,
            unconfirmed: None,
            disk_time: Duration::ZERO,
            delayed: VecDeque::new(),
            applied: BTreeMap::new(),
            saved: BTreeMap::new(),
            incoming: BTreeMap::new(),
            agreed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            appended: Vec::new(),
            outcomes: Vec::new(),
            unknown: Vec::new(),
            refused: Vec::new(),
            readable: Vec::new(),
            snapshots_sent: 0,
            wanted: None,
            trace: Vec::new(),
        };
        for id in voters {
            let config = Config {
                voters: voters.to_vec(),
                ..Config::single(*id)
            };
            group
                .members
                .insert(*id, Member::new(group.now, config, None, Rng::seeded(id.0)));
        }
        group
    }

    /// Adds a member that is not in any group yet.
    fn newcomer(&mut self, id: u64) -> MemberId {
        let id = MemberId(id);
        self.members.insert(
            id,
            Member::new(self.now, Config::joining(id), None, Rng::seeded(id.0)),
        );
        id
    }

    /// Restarts a member from its disk.
    fn restart(&mut self, id: MemberId, seed: u64) {
        let restored = self.disks[&id].clone();
        let state = self
            .saved
            .get(&id)
            .filter(|_| restored.snapshot.mark.index > 0)
            .cloned()
            .unwrap_or_default();
        self.applied.insert(id, state);
        let member = Member::new(
            self.now,
            Config::joining(id),
            Some(restored),
            Rng::seeded(seed),
        );
        self.members.insert(id, member);
    }

    fn step(&mut self, id: MemberId, input: Input) {
        let mut inbox = VecDeque::from([(id, input)]);
        while let Some((id, input)) = inbox.pop_front() {
            if self.down.contains(&id) {
                continue;
            }
            let Some(member) = self.members.get_mut(&id) else {
                continue;
            };
            for output in member.step(self.now, input) {
                self.trace
                    .push(format!("{:?} {id:?} {output:?}", self.now.mono));
                let needs_disk = matches!(
                    output,
                    Output::Persist(..) | Output::Send { after: Some(_), .. }
                );
                let earlier = inbox.len();
                self.execute(id, output, &mut inbox);
                if needs_disk && !self.disk_time.is_zero() {
                    let due = self.now.mono + self.disk_time;
                    let inputs = inbox.drain(earlier..);
                    self.delayed
                        .extend(inputs.map(|(to, input)| (due, to, input)));
                }
            }
        }
    }

    fn execute(&mut self, id: MemberId, output: Output, inbox: &mut VecDeque<(MemberId, Input)>) {
        match output {
            Output::Persist(persist, batch) => {
                self.disks.entry(id).or_default().write(batch);
                if self.stuck == Some(id) {
                    self.unconfirmed = Some(persist);
                } else {
                    inbox.push_back((id, Input::Persisted(persist)));
                }
            }
            // The receiver is down by the time the write completes.
            Output::Send { after: Some(_), .. } if self.stuck == Some(id) => {}
            Output::Send { to, message, .. } => {
                if !self.cut.contains(&(id, to))
                    && !self.cut.contains(&(to, id))
                    && !self.one_way.contains(&(id, to))
                {
                    inbox.push_back((to, Input::Message(id, message)));
                }
            }
            Output::SendSnapshot { to, message, mark } => {
                let state = self.saved.get(&id).cloned().unwrap_or_default();
                assert_eq!(message.snapshot_mark(), Some(mark));
                let arrives = !self.down.contains(&to);
                if arrives {
                    self.incoming.insert(to, state);
                    inbox.push_back((to, Input::Snapshot(id, message)));
                }
                self.snapshots_sent += 1;
                inbox.push_back((id, Input::SnapshotSent(to, arrives)));
            }
            Output::SnapshotWanted => self.wanted = Some(id),
            Output::Install { .. } => {
                let state = self.incoming.remove(&id).expect("a state came with it");
                self.saved.insert(id, state.clone());
                self.applied.insert(id, state);
            }
            Output::Apply {
                term,
                index,
                proposal,
                data,
            } => {
                self.outcomes
                    .extend(proposal.map(|proposal| (proposal, true)));
                self.apply(id, index, term, String::from_utf8_lossy(&data).into_owned());
            }
            Output::Membership {
                term,
                index,
                proposal,
                membership,
            } => {
                self.outcomes
                    .extend(proposal.map(|proposal| (proposal, true)));
                self.apply(id, index, term, format!("{membership:?}"));
            }
            Output::Appended {
                proposal,
                term,
                index,
            } => self.appended.push((proposal, term, index)),
            Output::Dropped(proposal) => self.outcomes.push((proposal, false)),
            Output::Unknown(proposal) => self.unknown.push(proposal),
            Output::Refused(_, why) => self.refused.push(why),
            Output::Readable(read) => self.readable.push(read),
            Output::Unreadable(read) => panic!("{read:?} was rejected"),
            Output::Leading(term) => {
                let other = self.leaders.insert(term, id);
                assert!(
                    other.is_none_or(|other| other == id),
                    "{other:?} and {id:?} lead in term {term}"
                );
            }
            Output::Following | Output::Leader(_) => {}
        }
    }

    fn apply(&mut self, id: MemberId, index: u64, term: u64, data: String) {
        let agreed = self
            .agreed
            .entry(index)
            .or_insert_with(|| (term, data.clone()));
        assert_eq!(
            *agreed,
            (term, data.clone()),
            "{id:?} applies something else at {index}"
        );
        self.applied.entry(id).or_default().insert(index, data);
    }

    /// Saves a snapshot of everything that a member has applied.
    fn save(&mut self, id: MemberId) {
        let state = self.applied[&id].clone();
        let index = *state.last_key_value().unwrap().0;
        let term = self.agreed[&index].0;
        self.saved.insert(id, state);
        self.step(id, Input::SnapshotSaved { index, term });
    }

    fn propose(&mut self, number: u64, data: &str) {
        let leader = self.leader().expect("there is a leader");
        self.step(
            leader,
            Input::Propose(ProposalId(number), Bytes::copy_from_slice(data.as_bytes())),
        );
    }

    fn change(&mut self, number: u64, kinds: &[(u64, MemberKind)]) {
        let leader = self.leader().expect("there is a leader");
        let change = MembershipChange(
            kinds
                .iter()
                .map(|(id, kind)| (MemberId(*id), *kind))
                .collect(),
        );
        self.step(leader, Input::ChangeMembership(ProposalId(number), change));
    }

    fn membership(&self, id: MemberId) -> String {
        let ids = |ids: &[MemberId]| {
            ids.iter()
                .map(|id| id.0.to_string())
                .collect::<Vec<_>>()
                .join(" ")
        };
        let membership = self.members[&id].membership();
        let mut text = format!("voters {}", ids(&membership.voters));
        for (what, list) in [
            ("learners", &membership.learners),
            ("outgoing", &membership.outgoing),
        ] {
            if !list.is_empty() {
                text = format!("{text}, {what} {}", ids(list));
            }
        }
        text
    }

    #[track_caller]
    fn run_until(&mut self, done: impl Fn(&Self) -> bool) {
        for _ in 0..10_000 {
            if done(self) {
                return;
            }
            self.pass(1);
        }
        panic!(
            "it did not happen within 100 s: {}",
            self.trace[self.trace.len().saturating_sub(60)..].join("\n")
        );
    }

    /// Advances time by hundredths of a second.
    fn pass(&mut self, hundredths: u64) {
        for _ in 0..hundredths {
            self.now = self.now.after(Duration::from_millis(10));
            let now = self.now.mono;
            while let Some((_, id, input)) = self.delayed.pop_front_if(|(due, ..)| *due <= now) {
                self.step(id, input);
            }
            for id in self.members.keys().copied().collect::<Vec<_>>() {
                self.step(id, Input::Tick);
            }
        }
    }

    fn leader(&self) -> Option<MemberId> {
        let leads =
            |(id, member): &(&MemberId, &Member)| member.is_leader() && !self.down.contains(id);
        self.members
            .iter()
            .filter(leads)
            .max_by_key(|(_, member)| member.term())
            .map(|(id, _)| *id)
    }

    /// A member's applied entries, without membership changes.
    fn applied(&self, id: MemberId) -> Vec<&str> {
        let all = self
            .applied
            .get(&id)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(String::as_str);
        all.filter(|data| !data.is_empty() && !data.starts_with("Membership"))
            .collect()
    }
}
