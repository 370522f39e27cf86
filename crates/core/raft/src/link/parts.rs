//! An encoded message that shares its data with the sender's log.

use std::ops::Range;

use bytes::Bytes;

/// An encoded message in two buffers, so that a large payload need not be copied behind its header.
/// The receiver gets their concatenation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    pub head: Bytes,
    pub data: Bytes,
}

impl Parts {
    pub fn length(&self) -> usize {
        self.head.len() + self.data.len()
    }

    pub fn concat(&self) -> Bytes {
        self.slice(0..self.length())
    }

    /// Returns a range of the message. The bytes are copied only if the range spans both buffers.
    pub(super) fn slice(&self, range: Range<usize>) -> Bytes {
        let boundary = self.head.len();
        if range.end <= boundary {
            self.head.slice(range)
        } else if range.start >= boundary {
            self.data
                .slice(range.start - boundary..range.end - boundary)
        } else {
            let data = &self.data[..range.end - boundary];
            [&self.head[range.start..], data].concat().into()
        }
    }
}

impl From<Bytes> for Parts {
    fn from(head: Bytes) -> Self {
        let data = Bytes::new();
        Self { head, data }
    }
}

impl From<Vec<u8>> for Parts {
    fn from(head: Vec<u8>) -> Self {
        Bytes::from(head).into()
    }
}
