//! Messages between members. They have their own encoding, so that the `raft` crate and its
//! protobuf types stay private.

use std::fmt;

use bytes::Bytes;
use coracle_base::wire::{self, WireError};
use raft::eraftpb::{self, ConfState, Entry, EntryType, MessageType, Snapshot};
use serde::{Deserialize, Serialize, Serializer};

use crate::link::{Position, Traffic};
use crate::{EntryKind, LogEntry, MemberId, Membership, SnapshotMark};

const FORMAT: u8 = 2;
/// The limit on indexes and terms in messages. Real ones never come close, and larger ones could
/// overflow sums.
const NUMBER_MAX: u64 = u64::MAX / 2;

/// The message types and their wire numbers. Local messages, forwarded proposals and transfer
/// requests are omitted, because no peer sends them.
const TYPES: [(u8, MessageType); 12] = [
    (3, MessageType::MsgAppend),
    (4, MessageType::MsgAppendResponse),
    (5, MessageType::MsgRequestVote),
    (6, MessageType::MsgRequestVoteResponse),
    (7, MessageType::MsgSnapshot),
    (8, MessageType::MsgHeartbeat),
    (9, MessageType::MsgHeartbeatResponse),
    (14, MessageType::MsgTimeoutNow),
    (15, MessageType::MsgReadIndex),
    (16, MessageType::MsgReadIndexResp),
    (17, MessageType::MsgRequestPreVote),
    (18, MessageType::MsgRequestPreVoteResponse),
];

/// A message between members.
#[derive(Clone, PartialEq, Deserialize)]
#[serde(try_from = "Encoded")]
pub struct Message(pub(crate) eraftpb::Message);

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(message) = self;
        write!(
            f,
            "{:?}({} -> {}, term {})",
            message.get_msg_type(),
            message.from,
            message.to,
            message.term
        )
    }
}

impl Message {
    /// Whether a member may accept this type of message from a peer.
    pub(crate) fn is_between_members(&self) -> bool {
        TYPES.iter().any(|(_, kind)| *kind == self.0.get_msg_type())
    }

    /// Whether a correct peer could have sent this to a member whose log ends at `last`.
    pub(crate) fn is_valid(&self, last: u64) -> bool {
        let Self(m) = self;
        // The raft crate treats a message without a term as local. Only a forwarded read
        // legitimately has none.
        let is_of_a_term = match m.get_msg_type() {
            MessageType::MsgReadIndex => m.term == 0,
            _ => (1..NUMBER_MAX).contains(&m.term),
        };
        is_of_a_term && self.is_between_members() && self.is_plausible(last)
    }

    fn is_plausible(&self, last: u64) -> bool {
        let Self(m) = self;
        match m.get_msg_type() {
            MessageType::MsgAppend => {
                let rises = |pair: &[Entry]| {
                    pair[0].index.checked_add(1) == Some(pair[1].index)
                        && pair[0].term <= pair[1].term
                };
                let follows = |first: &Entry| {
                    m.index.checked_add(1) == Some(first.index) && m.log_term <= first.term
                };
                m.log_term <= m.term
                    && m.entries.first().is_none_or(follows)
                    && m.entries.windows(2).all(rises)
                    && m.entries.last().is_none_or(|last| last.term <= m.term)
            }
            // A commit index beyond the log means that acknowledged entries are missing, so the log
            // was replaced by hand.
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse => m.commit <= last,
            // Members never request a snapshot by index.
            MessageType::MsgAppendResponse => {
                [m.index, m.reject_hint, m.commit]
                    .into_iter()
                    .all(|index| index <= last)
                    && m.request_snapshot == 0
            }
            // Election priorities are not used, so all candidates are equal.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                m.priority == 0 && m.deprecated_priority == 0
            }
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => m.entries.len() == 1,
            MessageType::MsgSnapshot => {
                let metadata = m.get_snapshot().get_metadata();
                let state = metadata.get_conf_state();
                (1..NUMBER_MAX).contains(&metadata.index)
                    && (1..=m.term).contains(&metadata.term)
                    && !state.auto_leave
                    && Membership::from_raft(state).is_valid()
            }
            _ => true,
        }
    }

    /// The position of the snapshot that this message describes, if any. The state is transferred
    /// separately.
    pub fn snapshot_mark(&self) -> Option<SnapshotMark> {
        let metadata = self.0.get_snapshot().get_metadata();
        self.is_snapshot().then_some(SnapshotMark {
            index: metadata.index,
            term: metadata.term,
        })
    }

    /// The payload bytes of the entries that this message carries.
    pub fn entry_bytes(&self) -> usize {
        self.0.entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// The data of the message's only entry, so that it can travel without being encoded.
    pub fn sole_entry_mut(&mut self) -> Option<&mut Bytes> {
        match self.0.entries.as_mut_slice() {
            [entry] if entry.get_entry_type() == EntryType::EntryNormal => Some(&mut entry.data),
            _ => None,
        }
    }

    /// Classifies the message for the queues of a link.
    ///
    /// An append without entries must not overtake earlier appends, or the follower would reject
    /// it. A heartbeat may overtake them, because it refers only to entries that the follower has
    /// acknowledged.
    pub fn traffic(&self) -> Traffic {
        let position = |after| Position {
            to: MemberId(self.0.to),
            term: self.0.term,
            after,
        };
        match self.0.get_msg_type() {
            MessageType::MsgAppend => Traffic::Entries(position(self.0.index)),
            // If the committed entry is compacted, `Member::identify_commit` has moved its index
            // from `commit` to `index`. The other field is zero.
            MessageType::MsgHeartbeat => {
                Traffic::Heartbeat(position(self.0.commit.max(self.0.index)))
            }
            _ => Traffic::Urgent,
        }
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        self.0.get_msg_type() == MessageType::MsgSnapshot
    }

    /// Whether the message asks this member to start an election immediately.
    pub(crate) fn is_timeout_now(&self) -> bool {
        self.0.get_msg_type() == MessageType::MsgTimeoutNow
    }

    /// Whether the message is a response to a vote or pre-vote request.
    pub(crate) fn is_vote(&self) -> bool {
        matches!(
            self.0.get_msg_type(),
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
        )
    }

    /// A heartbeat that commits nothing.
    pub(crate) fn heartbeat(from: MemberId, to: MemberId, term: u64) -> Self {
        let msg_type = MessageType::MsgHeartbeat;
        Self(eraftpb::Message {
            msg_type,
            from: from.0,
            to: to.0,
            term,
            ..eraftpb::Message::default()
        })
    }

    /// Marks a heartbeat as the last one before quiescence. The raft crate does not read `reject`
    /// in a heartbeat.
    pub(crate) fn mark_as_last_heartbeat(&mut self) {
        self.0.reject = true;
    }

    pub(crate) fn is_last_heartbeat(&self) -> bool {
        self.0.get_msg_type() == MessageType::MsgHeartbeat && self.0.reject
    }

    /// Encodes the message for the wire, with a format version.
    pub fn encode(&self) -> Vec<u8> {
        wire::encode(&(FORMAT, self))
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        wire::decode::<Encoded>(wire::strip_version(FORMAT, bytes)?)?.try_into()
    }
}

/// The wire form of a message.
#[derive(Serialize, Deserialize)]
struct Encoded {
    /// The type's number in [`TYPES`].
    kind: u8,
    to: u64,
    from: u64,
    term: u64,
    log_term: u64,
    index: u64,
    commit: u64,
    commit_term: u64,
    request_snapshot: u64,
    reject: bool,
    reject_hint: u64,
    priorities: (u64, i64),
    context: Bytes,
    entries: Vec<LogEntry>,
    snapshot: Option<EncodedSnapshot>,
}

#[derive(Serialize, Deserialize)]
struct EncodedSnapshot {
    mark: SnapshotMark,
    /// The voters, the learners, the outgoing voters and the next learners.
    members: [Vec<u64>; 4],
    auto_leave: bool,
    data: Bytes,
}

impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(m) = self;
        let known = TYPES.iter().find(|(_, kind)| *kind == m.get_msg_type());
        let encoded = Encoded {
            kind: known.expect("members exchange no local messages").0,
            to: m.to,
            from: m.from,
            term: m.term,
            log_term: m.log_term,
            index: m.index,
            commit: m.commit,
            commit_term: m.commit_term,
            request_snapshot: m.request_snapshot,
            reject: m.reject,
            reject_hint: m.reject_hint,
            priorities: (m.deprecated_priority, m.priority),
            context: m.context.clone(),
            entries: m.entries.iter().map(from_raft).collect(),
            snapshot: m.snapshot.as_ref().map(EncodedSnapshot::from_raft),
        };
        encoded.serialize(serializer)
    }
}

impl TryFrom<Encoded> for Message {
    type Error = WireError;

    fn try_from(e: Encoded) -> Result<Self, WireError> {
        let known = TYPES.iter().find(|(known, _)| *known == e.kind);
        Ok(Self(eraftpb::Message {
            msg_type: known
                .ok_or_else(|| format!("{} is not a peer message type", e.kind))?
                .1,
            to: e.to,
            from: e.from,
            term: e.term,
            log_term: e.log_term,
            index: e.index,
            commit: e.commit,
            commit_term: e.commit_term,
            request_snapshot: e.request_snapshot,
            reject: e.reject,
            reject_hint: e.reject_hint,
            deprecated_priority: e.priorities.0,
            priority: e.priorities.1,
            context: e.context,
            entries: e.entries.iter().map(to_raft).collect(),
            snapshot: e.snapshot.map(EncodedSnapshot::into_raft).into(),
            ..eraftpb::Message::default()
        }))
    }
}

impl EncodedSnapshot {
    fn from_raft(snapshot: &Snapshot) -> Self {
        let metadata = snapshot.get_metadata();
        let state = metadata.get_conf_state();
        Self {
            mark: SnapshotMark {
                index: metadata.index,
                term: metadata.term,
            },
            members: [
                &state.voters,
                &state.learners,
                &state.voters_outgoing,
                &state.learners_next,
            ]
            .map(Vec::clone),
            auto_leave: state.auto_leave,
            data: snapshot.data.clone(),
        }
    }

    fn into_raft(self) -> Snapshot {
        let Self {
            mark,
            members: [voters, learners, voters_outgoing, learners_next],
            auto_leave,
            data,
        } = self;
        let mut snapshot = Snapshot {
            data,
            ..Snapshot::default()
        };
        let metadata = snapshot.mut_metadata();
        metadata.index = mark.index;
        metadata.term = mark.term;
        let state = ConfState {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
            ..ConfState::default()
        };
        metadata.set_conf_state(state);
        snapshot
    }
}

/// Converts an entry to the form that the log and peers use. The raft crate needs its own encoding
/// of a proposed membership change. Ours is in the entry's context and is the only one that leaves
/// the member, so the raft crate's parser never sees peer input.
pub(crate) fn from_raft(entry: &Entry) -> LogEntry {
    let (kind, data) = match entry.get_entry_type() {
        EntryType::EntryNormal => (EntryKind::Normal, &entry.data),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
            (EntryKind::Membership, &entry.context)
        }
    };
    LogEntry {
        index: entry.index,
        term: entry.term,
        kind,
        data: data.clone(),
    }
}

pub(crate) fn to_raft(entry: &LogEntry) -> Entry {
    let mut raft = Entry {
        index: entry.index,
        term: entry.term,
        ..Entry::default()
    };
    match entry.kind {
        EntryKind::Normal => raft.data = entry.data.clone(),
        EntryKind::Membership => {
            raft.set_entry_type(EntryType::EntryConfChangeV2);
            raft.context = entry.data.clone();
        }
    }
    raft
}

#[cfg(test)]
mod tests {
    use coracle_base::Rng;

    use super::*;

    /// A message with every field set.
    fn message(kind: MessageType) -> Message {
        let data = Bytes::from_static(b"data");
        let entry = |index, kind| {
            to_raft(&LogEntry {
                index,
                term: 7,
                kind,
                data: data.clone(),
            })
        };
        let entries = vec![
            entry(300, EntryKind::Membership),
            entry(301, EntryKind::Normal),
        ];
        let mut snapshot = Snapshot {
            data: Bytes::from_static(b"descriptor"),
            ..Snapshot::default()
        };
        snapshot.mut_metadata().index = 200;
        snapshot.mut_metadata().term = 6;
        let mut members = ConfState {
            voters: vec![1, 2],
            learners: vec![3],
            auto_leave: true,
            ..ConfState::default()
        };
        members.voters_outgoing = vec![4];
        members.learners_next = vec![4];
        snapshot.mut_metadata().set_conf_state(members);
        let mut m = eraftpb::Message::default();
        m.set_msg_type(kind);
        m.to = 1;
        m.from = 2;
        m.term = 7;
        m.log_term = 6;
        m.index = 299;
        m.commit = 298;
        m.commit_term = 6;
        m.request_snapshot = 5;
        m.reject_hint = 4;
        m.reject = true;
        m.deprecated_priority = 1;
        m.priority = -1;
        m.context = Bytes::from_static(b"read");
        m.set_entries(entries.into());
        m.set_snapshot(snapshot);
        Message(m)
    }

    #[test]
    fn a_message_round_trips() {
        for (_, kind) in TYPES {
            let message = message(kind);
            assert_eq!(Message::decode(&message.encode()), Ok(message));
        }
        let empty = Message({
            let mut m = eraftpb::Message::default();
            m.set_msg_type(MessageType::MsgHeartbeat);
            m
        });
        assert_eq!(Message::decode(&empty.encode()), Ok(empty));
    }

    /// Changing these bytes requires a new format version, both here and for peer messages.
    #[test]
    fn the_format_stays_as_it_is() {
        let bytes = message(MessageType::MsgAppend).encode();
        assert_eq!(
            bytes.escape_ascii().to_string(),
            r"\x02\x03\x01\x02\x07\x06\xab\x02\xaa\x02\x06\x05\x01\x04\x01\x01\x04read\x02\xac\x02\x07\x01\x04data\xad\x02\x07\x00\x04data\x01\xc8\x01\x06\x02\x01\x02\x01\x03\x01\x04\x01\x04\x01\ndescriptor"
        );
    }

    #[test]
    fn a_damaged_message_is_an_error_or_another_message() {
        let good = message(MessageType::MsgAppend).encode();
        for length in 0..good.len() {
            assert!(Message::decode(&good[..length]).is_err(), "{length} bytes");
        }
        let mut rng = Rng::seeded(1);
        for _ in 0..2000 {
            let mut bad = good.clone();
            bad[rng.below(good.len() as u64) as usize] = rng.next_u64() as u8;
            let _ = Message::decode(&bad);
        }
    }

    #[test]
    fn local_message_types_are_rejected_from_peers() {
        let mut bytes = message(MessageType::MsgAppend).encode();
        for local in [0, 1, 2, 10, 11, 12, 13, 19] {
            bytes[1] = local;
            let error = Message::decode(&bytes).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("{local} is not a peer message type")
            );
        }
    }
}
