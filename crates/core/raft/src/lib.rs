//! Raft consensus. A [`Member`] is a pure state machine that wraps the `raft` crate without
//! exposing its types.
//!
//! Entries are opaque bytes, so this crate knows nothing about Kubernetes. It has no clock or
//! randomness of its own: the time and a seeded generator are passed in. It does no IO either, and
//! instead returns the batches to persist, the messages to send and the entries to apply.

pub mod link;
mod log;
mod member;
mod membership;
mod message;
mod read;
mod status;
mod wal;

pub use member::{Config, Input, LogMismatch, Member, MemberId, Output, ProposalId};
pub use membership::{ChangeRefused, MemberKind, Membership, MembershipChange};
pub use message::Message;
pub use read::ReadId;
pub use status::{PeerStatus, Role, Status};
pub use wal::{
    EntryKind, HardState, InvalidLog, LogEntry, PersistId, Restored, SnapshotMark, SnapshotPointer,
    WalBatch,
};
