//! A member ignores messages that no correct member would send.

use super::*;

struct Forged {
    what: &'static str,
    message: eraftpb::Message,
}

fn forged(
    what: &'static str,
    kind: MessageType,
    change: impl FnOnce(&mut eraftpb::Message),
) -> Forged {
    let mut message = eraftpb::Message::default();
    message.set_msg_type(kind);
    change(&mut message);
    Forged { what, message }
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        index,
        term,
        ..Entry::default()
    }
}

/// Messages that are invalid in every state, given the current term and the last log index.
fn always_wrong(term: u64, last: u64) -> Vec<Forged> {
    let change = |data: &[u8]| {
        let data = Bytes::copy_from_slice(data);
        vec![crate::message::to_raft(&crate::LogEntry {
            index: last + 1,
            term,
            kind: crate::EntryKind::Membership,
            data,
        })]
    };
    vec![
        forged(
            "asks for a vote in no term",
            MessageType::MsgRequestPreVote,
            |m| m.term = 0,
        ),
        forged("campaigns in no term", MessageType::MsgRequestVote, |m| {
            m.term = 0;
        }),
        forged(
            "campaigns beyond all terms",
            MessageType::MsgRequestVote,
            |m| m.term = u64::MAX,
        ),
        forged(
            "campaigns with another priority",
            MessageType::MsgRequestPreVote,
            |m| (m.term, m.priority) = (term, -1),
        ),
        forged("appends in no term", MessageType::MsgAppend, |m| {
            m.commit = 1_000;
        }),
        forged(
            "appends behind a falling term",
            MessageType::MsgAppend,
            |m| {
                m.index = last;
                m.log_term = term + 1;
                m.term = term;
            },
        ),
        forged(
            "appends what a committed entry forbids",
            MessageType::MsgAppend,
            |m| {
                m.term = term;
                m.index = last;
                m.log_term = 0;
                m.set_entries(vec![entry(last + 1, 0)].into());
            },
        ),
        forged("appends a gap", MessageType::MsgAppend, |m| {
            m.index = last;
            m.log_term = term;
            m.term = term;
            m.set_entries(vec![entry(last + 2, term)].into());
        }),
        forged(
            "changes the group unreadably",
            MessageType::MsgAppend,
            |m| {
                m.index = last;
                m.log_term = term;
                m.term = term;
                m.commit = last + 1;
                m.set_entries(change(b"?").into());
            },
        ),
        forged(
            "ends a change that nobody began",
            MessageType::MsgAppend,
            |m| {
                m.index = last;
                m.log_term = term;
                m.term = term;
                m.commit = last + 1;
                m.set_entries(change(&Step::leave().encode()).into());
            },
        ),
        forged(
            "knows of more than there is",
            MessageType::MsgHeartbeat,
            |m| (m.term, m.commit) = (term, 1_000),
        ),
        forged(
            "has taken more than there is",
            MessageType::MsgAppendResponse,
            |m| (m.term, m.index) = (term, 1_000),
        ),
        forged(
            "hints beyond all numbers",
            MessageType::MsgAppendResponse,
            |m| {
                m.term = term;
                m.reject = true;
                m.reject_hint = u64::MAX;
            },
        ),
        forged(
            "wants a snapshot by number",
            MessageType::MsgAppendResponse,
            |m| {
                m.term = term;
                m.reject = true;
                m.request_snapshot = 1_000;
            },
        ),
        forged(
            "forwards a read of nothing",
            MessageType::MsgReadIndex,
            |_| {},
        ),
        forged(
            "forwards a read of a term",
            MessageType::MsgReadIndex,
            |m| {
                m.term = term;
                m.set_entries(vec![entry(0, 0)].into());
            },
        ),
        forged(
            "transfers leadership from outside",
            MessageType::MsgTransferLeader,
            |m| m.term = term,
        ),
        forged("is local", MessageType::MsgHup, |m| m.term = term),
    ]
}

#[test]
fn invalid_messages_change_nothing() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    group.propose(1, "a");
    group.run_until(|group| (1..=3).all(|id| group.applied(MemberId(id)) == ["a"]));
    let leader = group.leader().unwrap();
    let follower = [1, 2, 3]
        .map(MemberId)
        .into_iter()
        .find(|id| *id != leader)
        .unwrap();
    let term = group.members[&leader].term();
    let last = group.members[&leader].status().last;
    for (from, to) in [(leader, follower), (follower, leader)] {
        for Forged { what, mut message } in always_wrong(term, last) {
            message.from = from.0;
            message.to = to.0;
            let outputs = group
                .members
                .get_mut(&to)
                .unwrap()
                .step(group.now, Input::Message(from, Message(message)));
            assert!(
                outputs.is_empty(),
                "member {to:?} received a message that {what}, and responded with {outputs:?}"
            );
        }
    }
    assert_eq!(group.leader(), Some(leader));
    group.propose(2, "b");
    group.run_until(|group| (1..=3).all(|id| group.applied(MemberId(id)) == ["a", "b"]));
    assert_eq!(group.members[&leader].term(), term, "nobody campaigned");
}

#[test]
fn a_message_with_a_forged_sender_is_ignored() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    let [one, two] = [1, 2, 3]
        .map(MemberId)
        .into_iter()
        .filter(|id| *id != leader)
        .collect::<Vec<_>>()[..]
    else {
        panic!("two of three follow");
    };
    let term = group.members[&leader].term();
    for (from, to) in [(leader, one), (two, leader)] {
        let campaign = forged("campaigns", MessageType::MsgRequestVote, |m| {
            (m.term, m.from, m.to) = (term + 1, from.0, to.0);
        });
        let outputs = group
            .members
            .get_mut(&one)
            .unwrap()
            .step(group.now, Input::Message(two, Message(campaign.message)));
        assert!(outputs.is_empty(), "{outputs:?}");
    }
    assert_eq!(group.members[&one].term(), term);
}

#[test]
fn messages_that_no_member_would_send_are_ignored() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    let other = (1..=3).map(MemberId).find(|id| *id != leader).unwrap();
    let term = group.members[&leader].term();
    let forge = |kind, from: MemberId, to: MemberId| {
        let mut message = eraftpb::Message::default();
        message.set_msg_type(kind);
        message.from = from.0;
        message.to = to.0;
        message.term = term;
        message
    };
    let mut read = forge(MessageType::MsgReadIndex, other, leader);
    read.term = 0;
    let mut ahead = forge(MessageType::MsgAppendResponse, other, leader);
    ahead.index = 1_000;
    let mut committed = forge(MessageType::MsgHeartbeat, leader, other);
    committed.commit = 1_000;
    let mut gap = forge(MessageType::MsgAppend, leader, other);
    gap.set_entries(
        vec![Entry {
            index: 9,
            term,
            ..Entry::default()
        }]
        .into(),
    );
    for message in [read, ahead, committed, gap] {
        let from = MemberId(message.from);
        let to = MemberId(message.to);
        group.step(to, Input::Message(from, Message(message)));
    }
    group.propose(1, "a");
    group.run_until(|group| (1..=3).all(|id| group.applied(MemberId(id)) == ["a"]));
}
