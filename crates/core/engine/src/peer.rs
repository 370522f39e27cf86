//! The messages between members and their encoding: Raft's messages, and requests to the leader.
//!
//! Messages are plain data. The connection identifies the sender, so no message names it.

use coracle_base::wire::{self, WireError};
use coracle_raft::link::Traffic;
use coracle_raft::{MemberId, Message};
use coracle_store::Transaction;
use serde::{Deserialize, Serialize};

/// The format version of [`PeerMessage`] and all the types that it contains.
const FORMAT: u8 = 2;
/// The size limit of a message. An entry with one transaction can be as large as a request body,
/// and larger batches are split.
pub const PEER_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// How many transactions one message forwards, and how many heartbeats it carries.
pub(crate) const FORWARDED_MAX: usize = 4096;
const NODES_MAX: usize = 4096;
/// The longest name of a node that Kubernetes allows.
const NODE_NAME_BYTES_MAX: usize = 253;

/// A message from one member to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PeerMessage {
    /// A Raft message.
    Raft(Message),
    /// Only for the leader of `term`: transactions that another member prepared.
    Forward {
        /// The term of the intended leader. The transactions are not executed in any other term.
        term: u64,
        /// Identifies the sender's current run.
        boot: u64,
        /// The transactions, each with a sequence number that is unique within this run.
        transactions: Vec<(u64, Transaction)>,
    },
    /// The log position of forwarded transactions. Their outcomes are known once that index is
    /// applied.
    Forwarded {
        /// Identifies the run of the receiver that forwarded them.
        boot: u64,
        /// The entry's term.
        term: u64,
        /// The entry's index.
        index: u64,
        /// The number of each transaction, and its place in the entry.
        positions: Vec<(u64, u64)>,
    },
    /// Forwarded transactions that are not, and never will be, in the log.
    Declined {
        /// Identifies the run of the receiver that forwarded them.
        boot: u64,
        /// The transactions' sequence numbers.
        numbers: Vec<u64>,
    },
    /// Tells all members that these nodes' agents are alive. An empty list asks the voters whether
    /// the sender is still a member.
    Heartbeat { nodes: Vec<String> },
    /// To the leader: transfer the leadership to this member.
    TransferLead(MemberId),
    /// The receiver was removed from the cluster, and may not know it yet.
    Removed,
}

impl PeerMessage {
    /// Classifies the message for the queues of a link.
    pub fn traffic(&self) -> Traffic {
        match self {
            Self::Raft(message) => message.traffic(),
            Self::Forward { .. } => Traffic::Bulk,
            Self::Forwarded { .. }
            | Self::Declined { .. }
            | Self::Heartbeat { .. }
            | Self::TransferLead(_)
            | Self::Removed => Traffic::Urgent,
        }
    }

    /// Encodes the message for the wire, with a format version.
    pub fn encode(&self) -> Vec<u8> {
        wire::encode(&(FORMAT, self))
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    ///
    /// Fails if the bytes are corrupt, have another version, or exceed this module's limits.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        if bytes.len() > PEER_MESSAGE_BYTES_MAX {
            return Err(
                format!("a message of {} bytes exceeds the size limit", bytes.len()).into(),
            );
        }
        let message = wire::decode(wire::strip_version(FORMAT, bytes)?)?;
        let (length, most) = match &message {
            Self::Forward { transactions, .. } => (transactions.len(), FORWARDED_MAX),
            Self::Forwarded { positions, .. } => (positions.len(), FORWARDED_MAX),
            Self::Declined { numbers, .. } => (numbers.len(), FORWARDED_MAX),
            Self::Heartbeat { nodes }
                if nodes.iter().any(|node| node.len() > NODE_NAME_BYTES_MAX) =>
            {
                return Err("the name of a node is too long".into());
            }
            Self::Heartbeat { nodes } => (nodes.len(), NODES_MAX),
            Self::Raft(_) | Self::TransferLead(_) | Self::Removed => return Ok(message),
        };
        if length > most {
            return Err(format!("a list has {length} elements, but the limit is {most}").into());
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::ObjectKey;
    use coracle_api::resources::CONFIG_MAPS;
    use coracle_base::Rng;
    use coracle_store::Write;

    use super::*;

    fn messages() -> Vec<PeerMessage> {
        let key = ObjectKey::new(CONFIG_MAPS, "default", "a");
        let transaction = Transaction {
            writes: vec![Write::Delete { key }],
            ..Transaction::default()
        };
        vec![
            PeerMessage::Forward {
                term: 3,
                boot: u64::MAX,
                transactions: vec![(1, transaction.clone()), (7, transaction)],
            },
            PeerMessage::Forwarded {
                boot: 1,
                term: 2,
                index: 300,
                positions: vec![(1, 0), (7, 1)],
            },
            PeerMessage::Declined {
                boot: 1,
                numbers: vec![5, 6],
            },
            PeerMessage::Heartbeat {
                nodes: vec!["node-1".into(), "node-2".into()],
            },
            PeerMessage::TransferLead(MemberId(3)),
            PeerMessage::Removed,
        ]
    }

    #[test]
    fn a_message_round_trips() {
        for message in messages() {
            assert_eq!(PeerMessage::decode(&message.encode()), Ok(message));
        }
    }

    /// A change of these bytes needs a new format version.
    #[test]
    fn the_format_stays_as_it_is() {
        let bytes: Vec<u8> = messages().iter().flat_map(PeerMessage::encode).collect();
        assert_eq!(
            bytes.escape_ascii().to_string(),
            r"\x02\x01\x03\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x02\x01\x00\x01\x01\x00\nconfigmaps\x07default\x01a\x00\x00\x07\x00\x01\x01\x00\nconfigmaps\x07default\x01a\x00\x00\x02\x02\x01\x02\xac\x02\x02\x01\x00\x07\x01\x02\x03\x01\x02\x05\x06\x02\x04\x02\x06node-1\x06node-2\x02\x05\x03\x02\x06"
        );
    }

    #[test]
    fn a_damaged_message_is_an_error_or_another_message() {
        let mut rng = Rng::seeded(1);
        for good in messages().iter().map(PeerMessage::encode) {
            for length in 0..good.len() {
                assert!(
                    PeerMessage::decode(&good[..length]).is_err(),
                    "{length} bytes"
                );
            }
            for _ in 0..500 {
                let mut bad = good.clone();
                bad[rng.below(good.len() as u64) as usize] = rng.next_u64() as u8;
                let _ = PeerMessage::decode(&bad);
            }
            let mut longer = good;
            longer.push(0);
            assert!(PeerMessage::decode(&longer).is_err());
        }
    }

    #[test]
    fn a_message_beyond_the_limits_is_rejected() {
        let long = PeerMessage::Heartbeat {
            nodes: vec!["n".repeat(254)],
        };
        let many = PeerMessage::Declined {
            boot: 1,
            numbers: vec![0; FORWARDED_MAX + 1],
        };
        let huge = vec![FORMAT; PEER_MESSAGE_BYTES_MAX + 1];
        for bytes in [long.encode(), many.encode(), huge] {
            PeerMessage::decode(&bytes).unwrap_err();
        }
        assert!(
            PeerMessage::decode(&[1, 6])
                .unwrap_err()
                .to_string()
                .contains("format version is 1")
        );
        assert!(
            PeerMessage::decode(&[FORMAT, 99])
                .unwrap_err()
                .to_string()
                .contains("this version does not know")
        );
    }
}
