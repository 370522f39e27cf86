//! The order and the pace at which messages cross a connection, so that a slow link causes no
//! elections. Several Raft groups can share the connection.
//!
//! An entry can take much longer to send than an election timeout. The sender's [`Outbox`] therefore
//! splits messages into [`Fragment`]s and lets heartbeats overtake them, and the receiver's
//! [`Assembler`] joins them again.
//!
//! Nothing can overtake what is already in the buffers of a socket or a router. So the receiver
//! acknowledges fragments, and the outbox holds back what the link cannot deliver soon.
//!
//! The connection must be reliable and ordered. Each new one needs a new outbox and assembler.

mod fragment;
mod outbox;
mod parts;
mod window;

pub use fragment::{Assembler, Fragment, InvalidFragment};
pub use outbox::Outbox;
pub use parts::Parts;

use crate::MemberId;

/// The class of a message, which decides how it is queued. Messages of the same group and class
/// arrive in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// A short message that a timer waits for, such as a vote. It overtakes entries and bulk data.
    Urgent,
    /// A heartbeat, which is as urgent as a vote. Its position says how many committed entries the
    /// follower already has, so the outbox can drop the appends that repeat them.
    Heartbeat(Position),
    /// A part of the leader's log.
    Entries(Position),
    /// Other data, such as a forwarded transaction. A message is dropped if an identical one is
    /// still queued.
    Bulk,
}

/// A place in a follower's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub(crate) to: MemberId,
    /// The leader's term.
    pub(crate) term: u64,
    /// For a heartbeat, the last committed index that the follower has. For an append, the index
    /// just before its entries.
    pub(crate) after: u64,
}

impl Traffic {
    /// Whether the message overtakes data.
    pub fn is_urgent(self) -> bool {
        matches!(self, Self::Urgent | Self::Heartbeat(_))
    }

    /// The number of the message's lane on the wire.
    fn class(self) -> u8 {
        match self {
            Self::Urgent | Self::Heartbeat(_) => 0,
            Self::Entries(_) => 1,
            Self::Bulk => 2,
        }
    }
}

#[cfg(test)]
mod tests;
