//! The parts in which messages travel.
//!
//! An encoded fragment has the number of bytes that follow in later fragments (4 bytes), its class
//! of traffic, whether it wants an acknowledgment, the length of its group's name (1 byte each),
//! the name, and the data.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::outbox::OUTBOX_BYTES_MAX;
use super::window::{FRAGMENT_BYTES_MAX, FRAGMENT_BYTES_MIN};

/// The size of the fixed fields.
const HEAD_BYTES: usize = 7;

/// Identifies a lane, which carries the messages of one group and one class of traffic. A lane
/// finishes one message before it begins the next.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LaneId {
    /// The name of the Raft group, which has at most 255 bytes.
    pub(super) group: Arc<str>,
    pub(super) class: u8,
}

/// A part of a message.
#[derive(Clone, Debug)]
pub struct Fragment {
    pub(super) lane: LaneId,
    /// Whether the receiver must respond, so that the sender calls
    /// [`Outbox::acknowledge`](super::Outbox::acknowledge).
    pub wants_acknowledgment: bool,
    pub bytes: Bytes,
    /// How many bytes of the message follow in later fragments.
    pub(super) rest: usize,
}

/// Why a connection cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidFragment {
    #[error("a fragment is malformed")]
    Malformed,
    #[error("a fragment does not fit its message")]
    Mismatched,
    #[error("a message has an invalid length")]
    Length,
}

impl Fragment {
    /// No encoded fragment is longer than this many bytes.
    pub const ENCODED_BYTES: usize = HEAD_BYTES + u8::MAX as usize + FRAGMENT_BYTES_MAX;

    pub fn group(&self) -> &str {
        &self.lane.group
    }

    /// Encodes everything that precedes the data.
    pub fn head(&self) -> Vec<u8> {
        let name = self.group().as_bytes();
        let rest = (self.rest as u32).to_be_bytes();
        let wants_acknowledgment = u8::from(self.wants_acknowledgment);
        let fields = [self.lane.class, wants_acknowledgment, name.len() as u8];
        [&rest[..], &fields, name].concat()
    }

    /// Decodes a head and its data. The bytes may be hostile.
    pub fn decode(encoded: &Bytes) -> Result<Self, InvalidFragment> {
        let head = encoded.first_chunk::<HEAD_BYTES>();
        let [rest @ .., class, wants_acknowledgment, name_length] =
            *head.ok_or(InvalidFragment::Malformed)?;
        let name_end = HEAD_BYTES + usize::from(name_length);
        let name = encoded.get(HEAD_BYTES..name_end);
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        let group = name.ok_or(InvalidFragment::Malformed)?.into();
        Ok(Self {
            lane: LaneId { group, class },
            wants_acknowledgment: wants_acknowledgment != 0,
            bytes: encoded.slice(name_end..),
            rest: u32::from_be_bytes(rest) as usize,
        })
    }
}

/// The receiving side of a connection, which joins fragments into messages.
#[derive(Debug)]
pub struct Assembler {
    message_bytes_max: usize,
    unfinished: BTreeMap<LaneId, Unfinished>,
    /// The announced length of all unfinished messages.
    bytes: usize,
}

#[derive(Debug)]
struct Unfinished {
    bytes: Vec<u8>,
    length: usize,
}

impl Assembler {
    pub fn new(message_bytes_max: usize) -> Self {
        Self {
            message_bytes_max,
            unfinished: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Adds a fragment, and returns the whole message if this was its last fragment.
    pub fn add(&mut self, fragment: &Fragment) -> Result<Option<Bytes>, InvalidFragment> {
        self.add_with(fragment, Vec::with_capacity)
    }

    /// Like [`Self::add`]. `allocate` returns an empty buffer for a message of several fragments.
    pub fn add_with(
        &mut self,
        fragment: &Fragment,
        allocate: impl FnOnce(usize) -> Vec<u8>,
    ) -> Result<Option<Bytes>, InvalidFragment> {
        let missing = fragment.bytes.len().saturating_add(fragment.rest);
        let mut message = match self.unfinished.remove(&fragment.lane) {
            Some(message) => message,
            None if fragment.rest == 0 => return Ok(Some(fragment.bytes.clone())),
            None => self.begin(missing, allocate)?,
        };
        if message.length - message.bytes.len() != missing {
            return Err(InvalidFragment::Mismatched);
        }
        message.bytes.extend_from_slice(&fragment.bytes);
        if fragment.rest > 0 {
            self.unfinished.insert(fragment.lane.clone(), message);
            return Ok(None);
        }
        self.bytes -= message.length;
        Ok(Some(message.bytes.into()))
    }

    fn begin(
        &mut self,
        length: usize,
        allocate: impl FnOnce(usize) -> Vec<u8>,
    ) -> Result<Unfinished, InvalidFragment> {
        // The minimum length also limits the number of unfinished messages.
        let is_valid = (FRAGMENT_BYTES_MIN..=self.message_bytes_max).contains(&length);
        // An unfinished message is still in the sender's outbox, which holds no more than this.
        if !is_valid || self.bytes >= 2 * OUTBOX_BYTES_MAX {
            return Err(InvalidFragment::Length);
        }
        self.bytes += length;
        let bytes = allocate(length);
        Ok(Unfinished { bytes, length })
    }
}
