//! Writes to the WAL that have not reached the volume yet.
//!
//! SQLite writes each frame's header and page separately, and every write to a volume is a change
//! that all copies apply. So a connection collects the writes, and joins the adjacent ones.

use std::collections::BTreeMap;

/// The maximum number of bytes that one connection collects. It has room for the largest page.
const PENDING_BYTES_MAX: usize = 64 << 10;

/// Writes that do not overlap.
#[derive(Debug, Default)]
pub(super) struct Pending {
    by_offset: BTreeMap<u64, Vec<u8>>,
    bytes: usize,
}

/// Adjacent writes, joined into one.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

impl Pending {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn overlaps(&self, offset: u64, length: usize) -> bool {
        let last = self.by_offset.range(..offset + length as u64).next_back();
        last.is_some_and(|(start, bytes)| start + bytes.len() as u64 > offset)
    }

    pub(super) fn accepts(&self, offset: u64, length: usize) -> bool {
        self.bytes + length <= PENDING_BYTES_MAX && !self.overlaps(offset, length)
    }

    /// Adds a write that overlaps no other.
    pub(super) fn add(&mut self, offset: u64, bytes: &[u8]) {
        self.by_offset.insert(offset, bytes.to_vec());
        self.bytes += bytes.len();
    }

    /// Returns the writes in the order of their offsets.
    pub(super) fn runs(&self) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for (&offset, bytes) in &self.by_offset {
            match runs.last_mut() {
                Some(run) if run.offset + run.bytes.len() as u64 == offset => {
                    run.bytes.extend_from_slice(bytes);
                }
                _ => runs.push(Run {
                    offset,
                    bytes: bytes.clone(),
                }),
            }
        }
        runs
    }
}
