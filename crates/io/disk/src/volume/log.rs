//! A copy's log. A large commit writes its data to the file of pages, where checkpoints leave it,
//! and its record only names those pages.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_raft::{LogEntry, Restored, WalBatch};
use coracle_volume::copy::page_offsets;
use coracle_volume::{BLOCK_BYTES, PAGE_BYTES};

use super::entry::{StoredEntries, StoredEntry, is_normal};
use super::pages::{CONTENTS, Caching, Integrity, LoggedEntry, Page, Pages};
use super::{StoreError, failed_earlier};
use crate::wal::{self, CommitError};
use crate::{DataDirectory, Error, ErrorKind, LogFile};

/// A commit with fewer bytes in whole pages keeps them in its record. Writing those twice costs
/// less than waiting for a second sync.
#[cfg(not(test))]
const PAGED_BYTES_MIN: usize = 128 << 10;
/// Smaller in tests, whose volumes are small.
#[cfg(test)]
const PAGED_BYTES_MIN: usize = 8 << 10;

/// A copy's Raft log. It keeps other processes out of the copy's directory.
#[derive(Debug)]
pub struct CopyLog {
    file: LogFile,
    directory: DataDirectory,
    pages: Arc<Pages>,
    /// The pages that the durable log names, by the index of their entry.
    named: BTreeMap<u64, Arc<LoggedEntry>>,
    caching: Caching,
    has_failed: bool,
}

impl CopyLog {
    pub(super) fn new(file: LogFile, directory: DataDirectory, pages: Arc<Pages>) -> Self {
        Self {
            file,
            directory,
            pages,
            named: BTreeMap::new(),
            caching: Caching::default(),
            has_failed: false,
        }
    }

    /// Gives the entries that were read from the file their data back.
    pub(super) fn restore(
        &mut self,
        log: &mut Restored,
        stored: &StoredEntries,
    ) -> Result<(), Error> {
        let path = self.directory.path().join(CONTENTS);
        let mut last_damaged = None;
        for entry in &mut log.entries {
            let Some(stored) = stored.get(&entry.index) else {
                continue;
            };
            let pages: Vec<Page> = stored.pages().collect();
            let mut contents = vec![0; pages.len() * PAGE_BYTES];
            let read = self.pages.read(&pages, &mut contents);
            if read.map_err(|source| Error::file("read", &path, source))? == Integrity::Damaged {
                last_damaged = Some(entry.index);
            }
            entry.data = stored.join(&contents);
            self.name_pages(entry, stored);
        }
        if let Some(index) = last_damaged.filter(|index| *index > log.snapshot.mark.index) {
            let message = format!(
                "the data of the log's entry {index} in {} is damaged",
                path.display()
            );
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        // Only a copy that lags needs the entries up to the checkpoint, and it can take a snapshot.
        // A block that shares the damaged page is repaired like any other.
        log.write(WalBatch {
            compact_to: last_damaged,
            ..WalBatch::default()
        });
        Ok(())
    }

    /// Decides whether the long writes of later commits stay in the system's cache.
    pub fn set_caching(&mut self, caching: Caching) {
        self.caching = caching;
    }

    /// Writes the batches atomically and durably. A checkpoint that a batch names must have been
    /// saved, and replaces all earlier ones.
    ///
    /// # Errors
    ///
    /// After [`StoreError::Full`], the log is unchanged. After any other error, all calls fail.
    pub fn commit(&mut self, batches: &[WalBatch]) -> Result<(), StoreError> {
        if self.has_failed {
            return Err(failed_earlier());
        }
        let result = self.write(batches);
        match result {
            Ok(()) => {}
            // A part of the pages may have taken the space that a checkpoint needs.
            Err(StoreError::Full) => self.shrink(),
            Err(_) => self.has_failed = true,
        }
        result
    }

    fn write(&mut self, batches: &[WalBatch]) -> Result<(), StoreError> {
        let stored = self.write_pages(batches)?;
        let mut record = batches.to_vec();
        let entries = record.iter_mut().flat_map(|batch| &mut batch.entries);
        for (entry, stored) in entries.filter(|entry| is_normal(entry)).zip(&stored) {
            entry.data = stored.encode();
        }
        match self.file.commit(self.directory.sealer(), &record) {
            Ok(()) => {}
            Err(CommitError::Full) => {
                self.pages
                    .release(stored.iter().flat_map(StoredEntry::pages));
                return Err(StoreError::Full);
            }
            // The record may be on the disk, so its pages must stay.
            Err(CommitError::Io(error)) => return Err(StoreError::Failed(error)),
        }
        self.follow(batches, &stored);
        if batches.iter().any(|batch| batch.snapshot.is_some()) {
            wal::remove_snapshots_before(&self.directory, self.file.snapshot());
        }
        Ok(())
    }

    /// Makes the pages of a large commit durable, and returns the form of each normal entry.
    fn write_pages(&self, batches: &[WalBatch]) -> Result<Vec<StoredEntry>, StoreError> {
        let entries = || {
            batches
                .iter()
                .flat_map(normal_entries)
                .map(|entry| &entry.data)
        };
        let mut offsets: Vec<Vec<usize>> = entries().map(page_offsets).collect();
        let mut contents = Vec::new();
        for (data, offsets) in entries().zip(&offsets) {
            contents.extend(offsets.iter().map(|offset| &data[*offset..][..PAGE_BYTES]));
        }
        let mut written = Vec::new().into_iter();
        if contents.len() * PAGE_BYTES < PAGED_BYTES_MIN {
            offsets.fill(Vec::new());
        } else {
            // A checkpoint reads the rest of each block that has changed, so scattered pages are
            // needed again on every copy.
            let caching = if has_long_writes(&offsets) {
                self.caching
            } else {
                Caching::Keep
            };
            written = self.pages.write(&contents, caching)?.into_iter();
            self.pages.sync()?;
        }
        let stored = entries()
            .zip(&offsets)
            .map(|(data, offsets)| StoredEntry::new(data, offsets, &mut written));
        Ok(stored.collect())
    }

    /// Keeps the pages of exactly those entries that [`Restored::write`] keeps.
    fn follow(&mut self, batches: &[WalBatch], stored: &[StoredEntry]) {
        let mut stored = stored.iter();
        let mut dropped = Vec::new();
        for batch in batches {
            if batch.restart {
                dropped.extend(std::mem::take(&mut self.named).into_values());
            }
            if let Some(first) = batch.entries.first() {
                dropped.extend(self.named.split_off(&first.index).into_values());
            }
            for (entry, stored) in normal_entries(batch).zip(&mut stored) {
                self.name_pages(entry, stored);
            }
            if let Some(index) = batch.compact_to {
                let kept = self.named.split_off(&(index + 1));
                dropped.extend(std::mem::replace(&mut self.named, kept).into_values());
            }
        }
        for entry in &dropped {
            self.pages.release_logged(entry);
        }
        // An idle volume drops its last entries after it has freed its blocks.
        if !dropped.is_empty() && self.named.is_empty() {
            self.shrink();
        }
    }

    fn name_pages(&mut self, entry: &LogEntry, stored: &StoredEntry) {
        let pages = stored.logged_pages();
        if !pages.is_empty() {
            let data = entry.data.clone();
            let logged = Arc::new(LoggedEntry { data, pages });
            self.pages.offer_logged(Arc::clone(&logged));
            self.named.insert(entry.index, logged);
        }
    }

    fn shrink(&self) {
        if let Err(error) = self.pages.truncate() {
            let path = self.directory.path().display();
            tracing::warn!(%path, %error, "a volume's copy keeps free space until its next checkpoint");
        }
    }
}

/// Whether the writes that have pages at these offsets of their entries are a block long on average.
fn has_long_writes(offsets: &[Vec<usize>]) -> bool {
    let writes = offsets
        .iter()
        .flat_map(|offsets| offsets.chunk_by(|one, next| one + PAGE_BYTES == *next));
    let pages: usize = offsets.iter().map(Vec::len).sum();
    pages * PAGE_BYTES >= writes.count() * BLOCK_BYTES
}

fn normal_entries(batch: &WalBatch) -> impl Iterator<Item = &LogEntry> {
    batch.entries.iter().filter(|entry| is_normal(entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_pages_are_not_a_long_write_if_headers_separate_them() {
        let entry = |step: usize| vec![(0..64).map(|page| 20 + page * step).collect()];
        assert!(has_long_writes(&entry(PAGE_BYTES)));
        assert!(!has_long_writes(&entry(PAGE_BYTES + 20)));
    }
}
