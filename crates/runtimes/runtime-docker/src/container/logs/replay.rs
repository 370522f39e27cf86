//! Recognizes the chunks that the follower of Docker Engine 20.10 may have damaged.
//!
//! When it first reaches the end of a new file, it takes that for a truncated one, and starts it
//! again. If it was in the middle of a record, it completes that with the file's first bytes. The
//! files are intact, so a request that does not follow gets the true chunks.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use coracle_base::Timestamp;

/// The most chunks of one line that are remembered. A file of a container's log holds 640.
const CHUNKS_MAX: usize = 4096;
/// A record begins with four bytes for its length, of which the first is zero, and then a newline.
const LENGTH_BYTES: usize = 4;

/// The digests of a stream's chunks that have its latest timestamp.
#[derive(Debug, Default)]
pub(super) struct Replay {
    at: Option<Timestamp>,
    digests: BTreeSet<u64>,
}

impl Replay {
    /// Notes a chunk. Returns whether it may be a repeated or a damaged one.
    pub(super) fn is_suspect(&mut self, at: Timestamp, text: &[u8]) -> bool {
        let is_full = self.digests.len() == CHUNKS_MAX;
        if self.at.replace(at) != Some(at) || is_full {
            self.digests.clear();
        }
        let digest = BuildHasherDefault::<DefaultHasher>::new().hash_one(text);
        let is_known = !self.digests.insert(digest);
        let line = text.strip_suffix(b"\n").unwrap_or(text);
        let end = &line[line.len().saturating_sub(LENGTH_BYTES)..];
        is_full || is_known || line.contains(&b'\n') || end.contains(&0)
    }
}
