use coracle_raft::Role;

use super::*;

/// Member 1 as the leader, with its group and the member list. IDs are plain numbers.
struct Setting {
    autopilot: Autopilot,
    options: AutopilotOptions,
    records: Vec<MemberRecord>,
    status: Status,
    now: Instant,
}

impl Setting {
    fn new(voters: &[u64], learners: &[u64], records: &[(u64, Wants)]) -> Self {
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect::<Vec<_>>();
        let membership = Membership {
            learners: ids(learners),
            ..Membership::of_voters(&ids(voters))
        };
        let peer = |id: &MemberId| PeerStatus {
            id: *id,
            matched: 100,
            lag: 0,
            active: true,
            snapshot: false,
        };
        let peers = membership
            .members()
            .iter()
            .filter(|id| id.0 != 1)
            .map(peer)
            .collect();
        let leader = MemberId(1);
        let status = Status {
            id: leader,
            role: Role::Leader,
            term: 1,
            leader: Some(leader),
            commit: 100,
            applied: 100,
            first: 1,
            last: 100,
            membership,
            peers,
        };
        let record = |(id, wants): &(u64, Wants)| MemberRecord {
            id: MemberId(*id),
            name: String::new(),
            addresses: Vec::new(),
            wants: *wants,
            identity: String::new(),
        };
        let records = records.iter().map(record).collect();
        let options = AutopilotOptions::default();
        Self {
            autopilot: Autopilot::default(),
            options,
            records,
            status,
            now: Instant::ZERO,
        }
    }

    fn peer(&mut self, id: u64) -> &mut PeerStatus {
        self.status
            .peers
            .iter_mut()
            .find(|peer| peer.id.0 == id)
            .unwrap()
    }

    /// The autopilot's step after some time without changes.
    fn after(&mut self, time: Duration) -> String {
        self.next_step();
        self.now = self.now + time;
        self.next_step()
    }

    fn next_step(&mut self) -> String {
        match self
            .autopilot
            .next_step(self.now, &self.options, &self.records, &self.status)
        {
            None => "nothing".into(),
            Some(Step::TransferLead(to)) => format!("transfer to {}", to.0),
            Some(Step::Change(change)) => {
                let each = change
                    .0
                    .iter()
                    .map(|(id, place)| format!("{} {place:?}", id.0));
                each.collect::<Vec<_>>().join(", ")
            }
        }
    }
}

const AUTO: Wants = Wants::Auto;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn a_full_member_joins_as_a_learner_and_a_worker_stays_outside() {
    let mut setting = Setting::new(&[1], &[], &[(1, AUTO), (2, AUTO), (3, Wants::Worker)]);
    assert_eq!(setting.next_step(), "2 Learner");
    let mut setting = Setting::new(&[1], &[2], &[(1, AUTO), (2, AUTO), (3, Wants::Worker)]);
    assert_eq!(setting.next_step(), "nothing");
}

#[test]
fn the_second_member_stays_a_learner_and_with_the_third_both_become_voters() {
    let mut setting = Setting::new(&[1], &[2], &[(1, AUTO), (2, AUTO)]);
    assert_eq!(setting.after(secs(3600)), "nothing");
    let mut setting = Setting::new(&[1], &[2, 3], &[(1, AUTO), (2, AUTO), (3, AUTO)]);
    setting.peer(3).lag = 1000;
    assert_eq!(
        setting.after(secs(3600)),
        "nothing",
        "the third has not caught up"
    );
    setting.peer(3).lag = 1;
    assert_eq!(
        setting.after(secs(4)),
        "nothing",
        "it has only just caught up"
    );
    assert_eq!(setting.after(secs(1)), "2 Voter, 3 Voter");
}

#[test]
fn a_learner_may_look_inactive_at_one_check_but_not_at_two_in_a_row() {
    for (inactive, expected) in [
        ([1, 4], "2 Voter"),
        ([3, 4], "nothing"),
        ([2, 5], "nothing"),
    ] {
        let mut setting = Setting::new(&[1], &[2], &[(1, AUTO), (2, Wants::Voter)]);
        let mut last = String::new();
        for second in 0..=5 {
            setting.now = Instant::ZERO + secs(second);
            setting.peer(2).active = !inactive.contains(&second);
            last = setting.next_step();
        }
        assert_eq!(last, expected, "{inactive:?}");
    }
}

#[test]
fn workers_and_spares_do_not_vote_unless_they_are_asked_to() {
    let mut setting = Setting::new(&[1], &[2], &[(1, AUTO), (2, AUTO), (3, Wants::Worker)]);
    assert_eq!(setting.after(secs(3600)), "nothing");
    let mut setting = Setting::new(
        &[1, 2, 3],
        &[4],
        &[(1, AUTO), (2, AUTO), (3, AUTO), (4, AUTO)],
    );
    assert_eq!(setting.after(secs(3600)), "nothing");
    setting.records[3].wants = Wants::Voter;
    assert_eq!(setting.after(secs(5)), "4 Voter");
    let mut setting = Setting::new(&[1], &[2], &[(1, AUTO), (2, Wants::Voter)]);
    assert_eq!(setting.after(secs(5)), "2 Voter");
    let mut setting = Setting::new(&[1, 2, 3], &[], &[(1, AUTO), (2, Wants::Worker), (3, AUTO)]);
    assert_eq!(setting.next_step(), "2 Outside");
}

#[test]
fn a_voter_that_is_silent_for_a_day_is_replaced_by_a_spare() {
    let mut setting = Setting::new(
        &[1, 2, 3],
        &[4],
        &[(1, AUTO), (2, AUTO), (3, AUTO), (4, AUTO)],
    );
    setting.peer(2).active = false;
    assert_eq!(setting.after(secs(86_399)), "nothing");
    assert_eq!(setting.after(secs(1)), "2 Learner, 4 Voter");
    setting.peer(2).active = true;
    assert_eq!(setting.next_step(), "nothing");
    setting.peer(2).active = false;
    assert_eq!(
        setting.after(secs(100)),
        "nothing",
        "it was heard of meanwhile"
    );
    setting.peer(4).active = false;
    assert_eq!(
        setting.after(secs(86_400)),
        "nothing",
        "the spare is silent too"
    );
}

#[test]
fn a_removed_member_leaves_and_a_leader_transfers_leadership_first() {
    let gone = Wants::Removed;
    let mut setting = Setting::new(
        &[1, 2, 3],
        &[4],
        &[(1, AUTO), (2, gone), (3, AUTO), (4, gone)],
    );
    assert_eq!(setting.next_step(), "2 Outside");
    let mut setting = Setting::new(&[1, 2, 3], &[], &[(1, gone), (2, AUTO), (3, AUTO)]);
    setting.peer(2).matched = 90;
    assert_eq!(setting.next_step(), "transfer to 3");
    let mut setting = Setting::new(&[1, 2, 3], &[], &[(1, AUTO), (2, gone), (3, AUTO)]);
    setting.peer(3).active = false;
    assert_eq!(setting.next_step(), "nothing", "one of two would be awake");
    let mut setting = Setting::new(&[1], &[2], &[(1, gone), (2, AUTO)]);
    assert_eq!(setting.next_step(), "nothing", "nobody would vote");
    assert_eq!(setting.after(secs(5)), "2 Voter");
}

#[test]
fn one_of_two_voters_gives_up_its_vote_before_it_leaves() {
    let records = [(1, AUTO), (2, Wants::Removed)];
    let mut setting = Setting::new(&[1, 2], &[], &records);
    assert_eq!(setting.next_step(), "2 Learner");
    let mut setting = Setting::new(&[1], &[2], &records);
    assert_eq!(setting.next_step(), "2 Outside");
}

#[test]
fn the_younger_of_the_last_two_members_gives_up_its_vote_unless_it_was_promoted() {
    let gone = Wants::Removed;
    for (records, expected) in [
        ([(1, Wants::Voter), (2, AUTO), (3, gone)], "2 Learner"),
        ([(1, AUTO), (2, AUTO), (3, Wants::Worker)], "2 Learner"),
        ([(1, AUTO), (2, Wants::Voter), (3, gone)], "nothing"),
    ] {
        let mut setting = Setting::new(&[1, 2], &[], &records);
        assert_eq!(setting.next_step(), expected, "{records:?}");
    }
    let mut setting = Setting::new(&[1, 2], &[3], &[(1, AUTO), (2, AUTO), (3, AUTO)]);
    assert_eq!(setting.next_step(), "nothing", "a third is catching up");
}

#[test]
fn the_autopilot_waits_for_a_change_in_progress() {
    let mut setting = Setting::new(
        &[1, 2, 3],
        &[],
        &[(1, AUTO), (2, Wants::Removed), (3, AUTO)],
    );
    setting.status.membership.outgoing = vec![MemberId(1), MemberId(2), MemberId(3)];
    assert_eq!(setting.next_step(), "nothing");
}
