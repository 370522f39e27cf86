//! The file that holds the data of a copy, in pages that its log and its blocks share.
//!
//! Two rules make this safe in a power failure. A page is durable before the log or the index names
//! it. Each of them releases a page only after it has durably stopped naming it. A page that is in
//! use is never written again, so writing one cannot tear another.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coracle_volume::PAGE_BYTES;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::space::{SLOTS_MAX, Space};
use super::{StoreError, failed_earlier};
use crate::DataDirectory;
use crate::files::{Access, File, Files};

pub(super) mod salvage;

pub(super) const CONTENTS: &str = "blocks";
/// The most file handles that a copy keeps open for later reads.
const IDLE_READERS_MAX: usize = 2;
/// The bytes that may be written without a sync. A large commit syncs the whole file, so it waits
/// for what a checkpoint has left unsynced.
const UNSYNCED_BYTES_MAX: usize = 8 << 20;
/// The shortest run of pages that bypasses the cache. Each such write waits for the disk.
const UNCACHED_BYTES_MIN: usize = 128 << 10;
/// The free bytes that the file may always have. The next writes use them, so moving pages to give
/// them back would be wasted.
#[cfg(not(test))]
const SLACK_BYTES: usize = 32 << 20;
/// Smaller in tests, whose volumes are small.
#[cfg(test)]
const SLACK_BYTES: usize = 64 << 10;
/// Beyond the slack, pages are moved once more than one part in this many of the file is free.
const FREE_PARTS: u32 = 4;

/// What happens to a moderate amount of free space inside the file of pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Slack {
    /// It stays for the copy's next writes.
    #[default]
    Keep,
    /// Pages are moved so that the file shrinks, because the disk is nearly full.
    GiveBack,
}

/// Whether written pages stay in the system's cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caching {
    #[default]
    Keep,
    /// Long runs of pages go straight to the disk, because nobody is expected to read them soon.
    Bypass,
}

/// Where a page is. Only the last page of a block may be shorter than [`PAGE_BYTES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Page {
    slot: u32,
    /// The CRC-32 of its bytes.
    checksum: u32,
}

/// Whether a read has returned what was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(super) enum Integrity {
    Intact,
    Damaged,
}

#[derive(Debug)]
pub(super) struct Pages {
    files: Arc<dyn Files>,
    path: PathBuf,
    /// Each read takes a handle of its own, because a handle has one position.
    readers: Mutex<Vec<Box<dyn File>>>,
    writer: Mutex<Writer>,
    /// The log's entries that have pages, by the address of their data in memory.
    logged: Mutex<BTreeMap<usize, Arc<LoggedEntry>>>,
    /// No other lock is taken while this one is held.
    space: Mutex<Space>,
}

/// An entry of the log, and its pages in their order.
#[derive(Debug)]
pub(super) struct LoggedEntry {
    /// While it exists, no other bytes can have its addresses.
    pub(super) data: Bytes,
    pub(super) pages: Vec<LoggedPage>,
}

#[derive(Debug)]
pub(super) struct LoggedPage {
    pub(super) page: Page,
    /// Where it begins in the entry's data.
    pub(super) offset: usize,
}

#[derive(Debug, Default)]
struct Writer {
    /// Open while it has writes that are not durable.
    file: Option<Box<dyn File>>,
    unsynced_bytes: usize,
    /// After a failed sync, the kernel may have dropped any of the writes before it.
    has_failed: bool,
}

impl Page {
    /// Zeros that take no space.
    pub(super) const HOLE: Self = Self {
        slot: SLOTS_MAX,
        checksum: 0,
    };

    pub(super) fn new(slot: u32, checksum: u32) -> Self {
        Self { slot, checksum }
    }

    /// Returns `None` for a hole.
    pub(super) fn slot(self) -> Option<u32> {
        (self.slot < SLOTS_MAX).then_some(self.slot)
    }

    fn precedes(self, next: Self) -> bool {
        next.slot().is_some() && self.slot.checked_add(1) == next.slot()
    }
}

impl Pages {
    /// Durably creates the file, apart from its name.
    pub(super) fn create(directory: &DataDirectory) -> io::Result<()> {
        let path = directory.path().join(CONTENTS);
        directory.files().open(&path, Access::New)?.sync()
    }

    /// `used` has each page as often as the durable log and index name it.
    pub(super) fn new(directory: &DataDirectory, used: impl Iterator<Item = Page>) -> Self {
        Self {
            files: Arc::clone(directory.files()),
            path: directory.path().join(CONTENTS),
            readers: Mutex::default(),
            writer: Mutex::default(),
            logged: Mutex::default(),
            space: Mutex::new(Space::with_users(used.filter_map(Page::slot).collect())),
        }
    }

    /// Fills `buffer` with pages that have exactly its length, and verifies them.
    pub(super) fn read(&self, pages: &[Page], mut buffer: &mut [u8]) -> io::Result<Integrity> {
        if pages.is_empty() {
            return Ok(Integrity::Intact);
        }
        let idle = self.readers.lock().pop();
        let mut file = match idle {
            Some(file) => file,
            None => self.files.open(&self.path, Access::Read)?,
        };
        for run in pages.chunk_by(|page, next| page.precedes(*next)) {
            let (part, rest) = buffer.split_at_mut(buffer.len().min(run.len() * PAGE_BYTES));
            buffer = rest;
            let Some(slot) = run[0].slot() else {
                part.fill(0);
                continue;
            };
            // A bad sector or a truncated file is damage that another copy can repair.
            let read = seek(&mut *file, slot).and_then(|()| file.read_exact(part));
            let checksums = part.chunks(PAGE_BYTES).map(crc32fast::hash);
            if read.is_err() || !checksums.eq(run.iter().map(|page| page.checksum)) {
                return Ok(Integrity::Damaged);
            }
        }
        let mut readers = self.readers.lock();
        if readers.len() < IDLE_READERS_MAX {
            readers.push(file);
        }
        Ok(Integrity::Intact)
    }

    /// Writes pages to free slots, and makes the caller their user. Only the last may be short.
    pub(super) fn write(
        &self,
        contents: &[&[u8]],
        caching: Caching,
    ) -> Result<Vec<Page>, StoreError> {
        if contents.is_empty() {
            return Ok(Vec::new());
        }
        let slots = self.space.lock().allocate(contents.len());
        let placed = slots.ok_or(StoreError::Full)?.into_iter().zip(contents);
        let pages: Vec<Page> = placed
            .map(|(slot, bytes)| Page {
                slot,
                checksum: crc32fast::hash(bytes),
            })
            .collect();
        if let Err(error) = self.write_slots(&pages, contents, caching) {
            self.release(pages);
            return Err(error);
        }
        Ok(pages)
    }

    /// Makes all written pages durable.
    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.writer.lock().sync()
    }

    /// Adds a user to a page that has one.
    pub(super) fn share(&self, page: Page) -> Page {
        if let Some(slot) = page.slot() {
            self.space.lock().share(slot);
        }
        page
    }

    /// Removes one user of each page.
    pub(super) fn release(&self, pages: impl IntoIterator<Item = Page>) {
        let mut space = self.space.lock();
        for slot in pages.into_iter().filter_map(Page::slot) {
            space.release(slot);
        }
    }

    /// Lets blocks share an entry's pages until [`Self::release_logged`].
    pub(super) fn offer_logged(&self, entry: Arc<LoggedEntry>) {
        self.logged.lock().insert(entry.data.as_ptr().addr(), entry);
    }

    /// Adds a user to the page that the log has written from this very memory, if there is one.
    /// That needs neither a checksum nor a comparison.
    pub(super) fn share_logged(&self, bytes: &[u8; PAGE_BYTES]) -> Option<Page> {
        let logged = self.logged.lock();
        let address = bytes.as_ptr().addr();
        let (start, entry) = logged.range(..=address).next_back()?;
        let found = entry
            .pages
            .binary_search_by_key(&(address - start), |page| page.offset);
        Some(self.share(entry.pages[found.ok()?].page))
    }

    pub(super) fn release_logged(&self, entry: &LoggedEntry) {
        self.logged.lock().remove(&entry.data.as_ptr().addr());
        self.release(entry.pages.iter().map(|logged| logged.page));
    }

    /// If much of the file is free, returns the slot at which it would end without gaps.
    pub(super) fn compacted_end(&self, slack: Slack) -> Option<u32> {
        let space = self.space.lock();
        let tolerated = match slack {
            Slack::Keep => (space.end() / FREE_PARTS).max((SLACK_BYTES / PAGE_BYTES) as u32),
            Slack::GiveBack => 0,
        };
        (space.free_slots() > tolerated).then(|| space.end() - space.free_slots())
    }

    pub(super) fn has_gap_before(&self, slot: u32) -> bool {
        self.space.lock().first_free() < slot
    }

    /// Cuts off the free end of the file. A power failure may undo that, which does no harm.
    pub(super) fn truncate(&self) -> Result<(), StoreError> {
        // Slots that are allocated from here on are written only after this lock is released.
        let mut writer = self.writer.lock();
        let end = offset_of(self.space.lock().end());
        if self.files.open(&self.path, Access::Read)?.length()? > end {
            self.file(&mut writer)?.set_length(end)?;
        }
        Ok(())
    }

    fn write_slots(
        &self,
        pages: &[Page],
        mut contents: &[&[u8]],
        caching: Caching,
    ) -> Result<(), StoreError> {
        let mut writer = self.writer.lock();
        if writer.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            writer.sync()?;
        }
        writer.unsynced_bytes += pages.len() * PAGE_BYTES;
        let file = self.file(&mut writer)?;
        for run in pages.chunk_by(|page, next| page.precedes(*next)) {
            let (own, rest) = contents.split_at(run.len());
            contents = rest;
            seek(file, run[0].slot)?;
            let is_long = run.len() * PAGE_BYTES >= UNCACHED_BYTES_MIN;
            if caching == Caching::Bypass && is_long && file.write_uncached(own)? {
                continue;
            }
            let mut slices: Vec<_> = own.iter().map(|bytes| IoSlice::new(bytes)).collect();
            write_all_vectored(file, &mut slices)?;
        }
        Ok(())
    }

    /// Returns the file for writing. The next sync closes it.
    fn file<'a>(&self, writer: &'a mut Writer) -> io::Result<&'a mut dyn File> {
        let file = if let Some(file) = writer.file.take() {
            file
        } else {
            let mut file = self.files.open(&self.path, Access::Change)?;
            // A failed sync in an earlier process may have lost the length.
            let length = file.length()?;
            file.set_length(length)?;
            file
        };
        Ok(&mut **writer.file.insert(file))
    }
}

impl Writer {
    fn sync(&mut self) -> Result<(), StoreError> {
        if self.has_failed {
            return Err(failed_earlier());
        }
        if let Some(mut file) = self.file.take()
            && let Err(error) = file.sync()
        {
            self.has_failed = true;
            return Err(StoreError::Failed(error));
        }
        self.unsynced_bytes = 0;
        Ok(())
    }
}

fn offset_of(slot: u32) -> u64 {
    u64::from(slot) * PAGE_BYTES as u64
}

fn seek(file: &mut dyn File, slot: u32) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset_of(slot))).map(drop)
}

/// The standard library's method of this name is not stable yet.
fn write_all_vectored(file: &mut dyn File, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !slices.is_empty() {
        match file.write_vectored(slices) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut slices, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
