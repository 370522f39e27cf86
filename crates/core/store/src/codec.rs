//! The encodings of entries and snapshots ([`wire`]). Each starts with a format version.

mod snapshot;

use bytes::Bytes;
use coracle_base::wire::{self, WireError};

use crate::{CodecError, Entry};

pub(crate) use snapshot::{decode_snapshot, digest, encode_snapshot};

/// The format version of [`Entry`] and all types in it. Forwarded transactions also use these
/// types, under the format version of peer messages.
const ENTRY_FORMAT: u8 = 2;

impl Entry {
    /// Encodes the entry for the log, with a format version. It has no checksum, because the log
    /// has its own.
    pub fn encode(&self) -> Bytes {
        wire::encode(&(ENTRY_FORMAT, self)).into()
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        wire::strip_version(ENTRY_FORMAT, bytes)
            .and_then(wire::decode)
            .map_err(error("entry"))
    }

    /// Checks that the bytes have a format version that [`Self::decode`] supports.
    pub fn check_version(bytes: &[u8]) -> Result<(), CodecError> {
        wire::strip_version(ENTRY_FORMAT, bytes)
            .map(drop)
            .map_err(error("entry"))
    }
}

fn error(what: &'static str) -> impl FnOnce(WireError) -> CodecError {
    move |cause| CodecError {
        what,
        cause: cause.to_string(),
    }
}

#[cfg(test)]
mod tests;
