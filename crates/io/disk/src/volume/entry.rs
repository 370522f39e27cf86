//! The form that the data of an entry has in a copy's log file: its bytes, except for the pages
//! that are in the file of pages. Membership changes are stored as they are.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_base::wire;
use coracle_raft::{EntryKind, LogEntry};
use coracle_volume::PAGE_BYTES;
use serde::{Deserialize, Serialize};

use super::pages::{LoggedPage, Page};
use super::{FORMAT, decode, first_format};
use crate::{DataDirectory, Error};

/// The normal entries of a log, by their index.
pub(super) type StoredEntries = BTreeMap<u64, StoredEntry>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredEntry {
    segments: Vec<Segment>,
    /// The bytes after the last page.
    rest: Bytes,
}

#[derive(Debug, Serialize, Deserialize)]
struct Segment {
    /// The bytes between the previous page and this one.
    before: Bytes,
    page: Page,
}

pub(super) fn is_normal(entry: &LogEntry) -> bool {
    entry.kind == EntryKind::Normal
}

/// Decodes the entries that were read from a log file.
pub(super) fn decode_all<'a>(
    directory: &DataDirectory,
    entries: impl Iterator<Item = &'a LogEntry>,
) -> Result<StoredEntries, Error> {
    entries
        .filter(|entry| is_normal(entry))
        .map(|entry| Ok((entry.index, StoredEntry::decode(directory, &entry.data)?)))
        .collect()
}

impl StoredEntry {
    /// Replaces the pages at these ascending offsets of `data` with the next ones of `written`.
    pub(super) fn new(
        data: &Bytes,
        offsets: &[usize],
        written: &mut impl Iterator<Item = Page>,
    ) -> Self {
        let mut segments = Vec::with_capacity(offsets.len());
        let mut next = 0;
        for (&offset, page) in offsets.iter().zip(written) {
            let before = data.slice(next..offset);
            segments.push(Segment { before, page });
            next = offset + PAGE_BYTES;
        }
        let rest = data.slice(next..);
        Self { segments, rest }
    }

    fn decode(directory: &DataDirectory, data: &Bytes) -> Result<Self, Error> {
        if first_format::is_format_of(data) {
            return Ok(Self::new(data, &[], &mut std::iter::empty()));
        }
        decode(directory, data)
    }

    pub(super) fn encode(&self) -> Bytes {
        wire::encode(&(FORMAT, self)).into()
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = Page> {
        self.segments.iter().map(|segment| segment.page)
    }

    /// Returns the entry's data, given the concatenated contents of its pages.
    pub(super) fn join(&self, contents: &[u8]) -> Bytes {
        let mut parts: Vec<&[u8]> = Vec::new();
        for (segment, page) in self.segments.iter().zip(contents.chunks(PAGE_BYTES)) {
            parts.extend([&segment.before[..], page]);
        }
        parts.push(&self.rest);
        parts.concat().into()
    }

    /// Returns the pages together with their offsets in the entry's data.
    pub(super) fn logged_pages(&self) -> Vec<LoggedPage> {
        let mut end = 0;
        let locate = |segment: &Segment| {
            end += segment.before.len() + PAGE_BYTES;
            LoggedPage {
                page: segment.page,
                offset: end - PAGE_BYTES,
            }
        };
        self.segments.iter().map(locate).collect()
    }
}
