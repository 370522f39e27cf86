//! Elections and leadership transfers.

use super::*;

#[test]
fn a_single_member_leads_at_once_and_applies_only_durable_entries() {
    let mut member = Member::new(
        Now::default(),
        Config::single(MemberId(1)),
        None,
        Rng::seeded(1),
    );
    assert_eq!(member.next_wakeup(), Some(Instant::ZERO));
    let mut persists = VecDeque::new();
    let mut applied = Vec::new();
    let mut inputs = VecDeque::from([Input::Tick]);
    while let Some(input) = inputs.pop_front() {
        for output in member.step(Now::default(), input) {
            match output {
                Output::Persist(id, _) => persists.push_back(id),
                Output::Leading(term) => {
                    assert_eq!(term, 2, "the first is that of the group's founding");
                }
                Output::Membership { index, .. } => assert_eq!(index, 1),
                Output::Leader(leader) => assert_eq!(leader, Some(MemberId(1))),
                Output::Apply { data, .. } => applied.push(data),
                other => panic!("unexpected {other:?}"),
            }
        }
        inputs.extend(persists.pop_front().map(Input::Persisted));
    }
    assert!(member.is_leader());
    assert_eq!(applied, [Bytes::new()], "the first entry of its term");
    assert_eq!(member.next_wakeup(), None);

    let outputs = member.step(
        Now::default(),
        Input::Propose(ProposalId(7), Bytes::from_static(b"a")),
    );
    let [
        Output::Appended {
            term: 2, index: 3, ..
        },
        Output::Persist(id, batch),
    ] = outputs.as_slice()
    else {
        panic!("unexpected {outputs:?}")
    };
    assert_eq!(batch.entries[0].data, "a");
    let outputs = member.step(Now::default(), Input::Persisted(*id));
    assert!(
        matches!(
            outputs.as_slice(),
            [Output::Apply {
                proposal: Some(ProposalId(7)),
                index: 3,
                ..
            }]
        ),
        "unexpected {outputs:?}"
    );
}

/// Returns the response of `from` to a vote request from member 1.
fn granted(from: MemberId, outputs: &[Output]) -> Option<Input> {
    let request = outputs.iter().find_map(|output| match output {
        Output::Send {
            to,
            message: Message(message),
            ..
        } if *to == from => Some(message),
        _ => None,
    })?;
    let answer = match request.get_msg_type() {
        MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgRequestVote => MessageType::MsgRequestVoteResponse,
        other => panic!("unexpected {other:?}"),
    };
    let mut message = eraftpb::Message::default();
    message.set_msg_type(answer);
    message.to = request.from;
    message.from = from.0;
    message.term = request.term;
    Some(Input::Message(from, Message(message)))
}

fn last_batch(outputs: &[Output]) -> PersistId {
    let batches = outputs.iter().filter_map(|output| match output {
        Output::Persist(id, _) => Some(*id),
        _ => None,
    });
    batches.max().unwrap()
}

#[test]
fn a_member_whose_disk_is_slow_does_not_lead_before_its_log_is_durable() {
    let [id, leader, third] = [1, 2, 3].map(MemberId);
    let config = Config {
        voters: vec![id, leader, third],
        ..Config::single(id)
    };
    let mut now = Now::default();
    let mut member = Member::new(now, config, None, Rng::seeded(1));
    let mut append = eraftpb::Message::default();
    append.set_msg_type(MessageType::MsgAppend);
    append.from = leader.0;
    append.to = id.0;
    append.term = 1;
    append.index = 3;
    append.log_term = 1;
    let entry = LogEntry {
        index: 4,
        term: 1,
        data: Bytes::from_static(b"a"),
        ..LogEntry::default()
    };
    append.set_entries(vec![to_raft(&entry)].into());
    let batch = last_batch(&member.step(now, Input::Message(leader, Message(append))));

    let vote = loop {
        now = now.after(Duration::from_millis(10));
        if let Some(vote) = granted(third, &member.step(now, Input::Tick)) {
            break vote;
        }
    };
    assert!(
        member.step(now, vote).is_empty(),
        "the entry is not durable yet"
    );
    let outputs = member.step(now, Input::Persisted(batch));
    let batch = last_batch(&outputs);
    let vote = granted(third, &outputs).unwrap();
    assert!(
        member.step(now, vote).is_empty(),
        "its own vote is not durable yet"
    );
    member.step(now, Input::Persisted(batch));
    assert!(member.is_leader());
}

#[test]
fn leadership_is_transferred_to_the_named_member() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    for successor in [1, 2, 3, 1].map(MemberId) {
        let leader = group.leader().unwrap();
        let before = group.now;
        group.step(leader, Input::TransferLead(successor));
        group.run_until(|group| group.leader() == Some(successor));
        assert!(
            group.now.mono.saturating_since(before.mono) < Duration::from_millis(100),
            "no election was waited for"
        );
    }
    assert!(
        group
            .members
            .values()
            .all(|member| member.status().leader == Some(MemberId(1)))
    );
}

#[test]
fn a_leader_steps_down_on_request_when_others_can_lead() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    group.step(leader, Input::GiveUpLead);
    assert_eq!(group.leader(), None);
    group.run_until(|group| group.leader().is_some());
    let mut alone = Group::new(1);
    alone.step(MemberId(1), Input::Tick);
    alone.step(MemberId(1), Input::GiveUpLead);
    assert_eq!(alone.leader(), Some(MemberId(1)));
}
