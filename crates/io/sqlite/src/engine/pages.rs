//! A volume whose recently read pages stay in memory.
//!
//! A commit empties SQLite's cache in every other connection. Each would then read the same pages
//! from the disk again, and verify their checksums.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_volume::{FileError, FileSystem, InodeId, SetAttributes};
use parking_lot::Mutex;

/// The bytes that all databases of the process share. The number of databases does not raise it.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// The sizes that a page of SQLite can have.
const PAGE_BYTES: RangeInclusive<usize> = 512..=64 << 10;

static CACHE: Mutex<Cache> = Mutex::new(Cache::new());
static LAST_DATABASE: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    database: u64,
    inode: InodeId,
    offset: u64,
}

/// Two generations of pages. When the newer one is full, the older one is dropped.
struct Cache {
    newer: BTreeMap<Place, Arc<[u8]>>,
    older: BTreeMap<Place, Arc<[u8]>>,
    /// The bytes that were added to `newer`.
    added: usize,
}

impl Cache {
    const fn new() -> Self {
        Self {
            newer: BTreeMap::new(),
            older: BTreeMap::new(),
            added: 0,
        }
    }

    fn get(&mut self, place: Place) -> Option<Arc<[u8]>> {
        if let Some(page) = self.newer.get(&place) {
            return Some(Arc::clone(page));
        }
        let page = self.older.remove(&place)?;
        self.insert(place, Arc::clone(&page));
        Some(page)
    }

    fn insert(&mut self, place: Place, page: Arc<[u8]>) {
        if self.added + page.len() > CACHE_BYTES_MAX / 2 {
            self.older = std::mem::take(&mut self.newer);
            self.added = 0;
        }
        self.added += page.len();
        self.newer.insert(place, page);
    }

    /// Removes the pages that have any byte from `start` up to the offset `end`.
    fn remove(&mut self, start: Place, end: u64) {
        let at = |offset| Place { offset, ..start };
        let candidates = at(start.offset.saturating_sub(*PAGE_BYTES.end() as u64))..at(end);
        for pages in [&mut self.newer, &mut self.older] {
            let overlaps = |place: &Place, page: &mut Arc<[u8]>| {
                place.offset + page.len() as u64 > start.offset
            };
            pages
                .extract_if(candidates.clone(), overlaps)
                .for_each(drop);
        }
    }
}

/// Reads and changes the contents of one database's files. Nothing else may change them.
#[derive(Debug)]
pub(super) struct Pages {
    volume: Arc<dyn FileSystem>,
    database: u64,
    /// Counts the changes, so that a read that overlaps one in time is not kept.
    changes: AtomicU64,
}

impl Pages {
    pub(super) fn new(volume: Arc<dyn FileSystem>) -> Self {
        Self {
            volume,
            database: LAST_DATABASE.fetch_add(1, Ordering::Relaxed),
            changes: AtomicU64::new(0),
        }
    }

    pub(super) fn read(
        &self,
        inode: InodeId,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, FileError> {
        if !PAGE_BYTES.contains(&buffer.len()) || !buffer.len().is_power_of_two() {
            return self.volume.read(inode, offset, buffer);
        }
        let place = self.place(inode, offset);
        let cached = CACHE.lock().get(place);
        if let Some(page) = cached.filter(|page| page.len() == buffer.len()) {
            buffer.copy_from_slice(&page);
            return Ok(buffer.len());
        }
        let changes = self.changes.load(Ordering::SeqCst);
        let length = self.volume.read(inode, offset, buffer)?;
        if length == buffer.len() {
            let page = Arc::from(&*buffer);
            let mut cache = CACHE.lock();
            if self.changes.load(Ordering::SeqCst) == changes {
                cache.insert(place, page);
            }
        }
        Ok(length)
    }

    pub(super) fn write(&self, inode: InodeId, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        let written = self.volume.write(inode, offset, bytes);
        // A write that has failed may have changed a part.
        self.forget(inode, offset, offset + bytes.len() as u64);
        written
    }

    pub(super) fn truncate(&self, inode: InodeId, length: u64) -> Result<(), FileError> {
        let changes = SetAttributes {
            length: Some(length),
            ..SetAttributes::default()
        };
        let truncated = self.volume.set_attributes(inode, changes);
        self.forget(inode, length, u64::MAX);
        truncated.map(drop)
    }

    fn forget(&self, inode: InodeId, start: u64, end: u64) {
        self.changes.fetch_add(1, Ordering::SeqCst);
        CACHE.lock().remove(self.place(inode, start), end);
    }

    fn place(&self, inode: InodeId, offset: u64) -> Place {
        Place {
            database: self.database,
            inode,
            offset,
        }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        let cache = &mut *CACHE.lock();
        for pages in [&mut cache.newer, &mut cache.older] {
            pages.retain(|place, _| place.database != self.database);
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::Rng;
    use coracle_volume::MemoryVolume;

    use super::*;
    use crate::engine::files::{Files, Role};

    fn empty_file() -> (Pages, InodeId) {
        let volume: Arc<dyn FileSystem> = Arc::new(MemoryVolume::with_capacity(64 << 20));
        let files = Arc::new(Files::new(Arc::clone(&volume)));
        let inode = files.open(Role::Database).unwrap().inode;
        (Pages::new(volume), inode)
    }

    #[test]
    fn a_read_returns_what_its_own_volume_has_after_any_writes_and_truncations() {
        let mut rng = Rng::seeded(1);
        let databases = [empty_file(), empty_file()];
        for step in 0..20_000_u32 {
            let (pages, inode) = &databases[rng.below(2) as usize];
            let offset = rng.below(16 << 10);
            match rng.below(20) {
                0 => pages.truncate(*inode, offset).unwrap(),
                1..5 => {
                    let bytes = vec![step as u8; rng.below(5_000) as usize];
                    pages.write(*inode, offset, &bytes).unwrap();
                }
                _ => {
                    let offset = offset.next_multiple_of(1_000);
                    let mut cached = vec![0; 512 << rng.below(3)];
                    let mut stored = cached.clone();
                    let length = pages.read(*inode, offset, &mut cached);
                    assert_eq!(length, pages.volume.read(*inode, offset, &mut stored));
                    assert!(cached == stored, "step {step} has read an outdated page");
                }
            }
        }
    }

    #[test]
    fn the_cache_stays_within_its_limit_and_keeps_a_page_that_is_in_use() {
        let mut cache = Cache::new();
        let place = |offset| Place {
            database: 0,
            inode: InodeId::ROOT,
            offset,
        };
        let page: Arc<[u8]> = vec![0; 4096].into();
        for offset in 0..10_000 {
            cache.insert(place(offset), Arc::clone(&page));
            assert!(cache.get(place(0)).is_some());
            assert!((cache.newer.len() + cache.older.len()) * page.len() <= CACHE_BYTES_MAX);
        }
    }
}
