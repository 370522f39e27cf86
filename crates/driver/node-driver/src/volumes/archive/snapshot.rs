//! A directory's files as they were at one instant, on a file system that has no snapshots.
//!
//! The files are copied while their pods run. The pods are then paused, and the copy is brought up
//! to date. The pause is short because it skips the files that have *settled*, and writes only the
//! blocks of the others that differ.
//!
//! A file's times do not prove that it is unchanged. Two writes can get the same time, and a write
//! through a memory mapping sets the time only if its page was clean. So a file counts as settled
//! only if its last change was long ago, all pages have been written back since, and it has kept
//! the same inode and times. Every other file is compared byte by byte.
//!
//! A settled file is copied only if there is room. Otherwise the archive reads it in place, and
//! fails if it has changed by then. So a large claim that mostly rests fits on a nearly full disk.
//! Nor is it copied if the last backup has it already.

use std::cmp::Reverse;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom, Write};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use cap_std::fs::Dir;
use coracle_base::OrderBy as _;
use coracle_disk::directories::create_private_dir;
use coracle_os::disk::Space;
use parking_lot::Mutex;
use tar::EntryType;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::attributes::{self, ExtendedAttributes};
use super::contents::{CHUNK_BYTES, Checksum, data_ranges};
use super::source::{Data, Facts, Names, Source, Walked};
use super::{Summary, Walk, pack_with};
use crate::volumes::capture::{BackupMemory, Borrowed};

/// How long ago a settled file was last changed. It is far longer than a tick of any file system's
/// clock, and than a write that has set the time but not yet stored its data.
pub(crate) const SETTLED_AFTER: Duration = Duration::from_secs(10);
/// The longest tick of the clock from which Linux takes the times of files.
pub(crate) const CLOCK_TICK: Duration = Duration::from_millis(10);
/// The part of a file that one thread takes at a time.
const PIECE_BYTES: u64 = 8 << 20;
/// More threads than this only compete for the memory's bandwidth.
const THREADS_MAX: usize = 4;
/// The unit in which a copy is corrected.
const BLOCK_BYTES: usize = 16 << 10;
/// The largest settled file that shares its copy's file with others. Creating and removing a file
/// would cost more than copying this much.
const SPOOLED_BYTES_MAX: u64 = 1 << 20;
/// The memory of a listed entry without its path. A new listing is made beside the last one, and a
/// walk holds the paths of a whole directory.
const ENTRY_BYTES: usize = 2 * size_of::<Entry>() + 128;
/// The smallest node of a map, which a file with extended attributes takes too.
const MAP_BYTES: usize = 640;

/// What copies must leave free on their disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reserve {
    bytes: u64,
    inodes: u64,
}

impl Reserve {
    /// Leaves these bytes of a disk that has `space`, and half of its free inodes.
    pub(crate) fn new(space: &Space, bytes: u64) -> Self {
        Self {
            bytes,
            inodes: space.inodes.available / 2,
        }
    }

    /// Returns a larger reserve, which also has half of the room that this one leaves.
    pub(crate) fn with_half_of_the_rest(self, space: &Space) -> Self {
        Self {
            bytes: self.bytes.midpoint(space.bytes.available),
            inodes: self.inodes.midpoint(space.inodes.available),
        }
    }

    fn allows(self, directory: &Path, bytes: u64) -> io::Result<bool> {
        let space = coracle_os::disk::space(directory)?;
        Ok(space.inodes.available >= self.inodes
            && space.bytes.available.saturating_sub(self.bytes) >= bytes)
    }
}

pub(crate) struct Snapshot {
    directory: PathBuf,
    /// The directory, as the latest listing has opened it.
    top: Dir,
    /// In the order of a walk, which is that of their paths.
    entries: Vec<Entry>,
    /// Covers the largest listing so far, which had `borrowed_bytes`.
    borrowed: Borrowed,
    borrowed_bytes: usize,
    /// Holds the copies, which are named by numbers.
    copies: TempDir,
    copy_count: u64,
    /// The small settled files, one after another.
    spool: Mutex<File>,
    /// A settled file that has not changed since then is in the last backup.
    pub(crate) saved_until: Option<SystemTime>,
}

struct Entry {
    path: PathBuf,
    facts: Facts,
    link_target: Option<PathBuf>,
    attributes: ExtendedAttributes,
    is_settled: bool,
    copy: Option<FileCopy>,
    /// Where the spool has the file. Only a settled one is there.
    spooled_at: Option<u64>,
}

struct FileCopy {
    number: u64,
    /// Where the original has data. The copy may have stale bytes elsewhere.
    ranges: Vec<Range<u64>>,
}

/// Which files a round copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Files {
    /// Those that may have changed. The round fails if one has no room.
    Changing,
    /// The others, as far as there is room.
    Settled,
}

impl Snapshot {
    /// Lists a directory, and finds the files that have settled. The copies will be in a temporary
    /// directory below `staging`.
    pub(crate) fn begin(
        directory: PathBuf,
        staging: &Path,
        memory: &BackupMemory,
    ) -> io::Result<Self> {
        Self::begin_with(directory, staging, memory, SETTLED_AFTER)
    }

    pub(super) fn begin_with(
        directory: PathBuf,
        staging: &Path,
        memory: &BackupMemory,
        settled_after: Duration,
    ) -> io::Result<Self> {
        create_private_dir(staging)?;
        // No volume's name begins with a dot.
        let copies = TempDir::with_prefix_in(".backup-", staging)?;
        let mut snapshot = Self {
            top: open(&directory)?,
            directory,
            entries: Vec::new(),
            borrowed: memory.nothing(),
            borrowed_bytes: 0,
            spool: Mutex::new(tempfile::tempfile_in(copies.path())?),
            copies,
            copy_count: 0,
            saved_until: None,
        };
        snapshot.list()?;
        let mut has_settled_files = false;
        for entry in &mut snapshot.entries {
            let age = entry.facts.changed.elapsed().unwrap_or_default();
            entry.is_settled = entry.is_file() && age >= settled_after;
            has_settled_files |= entry.is_settled;
        }
        if has_settled_files && !make_writes_set_times(&snapshot.directory) {
            for entry in &mut snapshot.entries {
                entry.is_settled = false;
            }
        }
        Ok(snapshot)
    }

    /// Reads the names and the metadata again. The copies stay, as the start for the next round.
    pub(crate) fn list(&mut self) -> io::Result<()> {
        // Open it again, because a move or a restore may have taken the directory away.
        self.top = open(&self.directory)?;
        let earlier = std::mem::take(&mut self.entries);
        self.entries.reserve_exact(earlier.len());
        let mut earlier = earlier.into_iter().peekable();
        let top = Walked::new(&self.top);
        let mut bytes = 0;
        Walk::all(&top, &mut |path, facts| {
            let is_link = facts.kind == Some(EntryType::Symlink);
            let link_target = is_link.then(|| self.top.link_target(path)).transpose()?;
            while earlier.next_if(|removed| *removed.path < *path).is_some() {}
            let known = earlier.next_if(|known| known.path == path);
            let settled = known.as_ref();
            let settled = settled.filter(|known| known.is_settled && known.facts.is_same(*facts));
            let attributes = match (settled, facts.kind) {
                (Some(known), _) => known.attributes.clone(),
                (_, Some(EntryType::Regular | EntryType::Directory)) => top.attributes(path)?,
                _ => ExtendedAttributes::new(),
            };
            let entry = Entry {
                path: path.to_owned(),
                facts: *facts,
                link_target,
                attributes,
                is_settled: settled.is_some(),
                spooled_at: settled.and_then(|known| known.spooled_at),
                copy: known.and_then(|known| known.copy),
            };
            bytes += entry.memory();
            if bytes > self.borrowed_bytes {
                self.borrowed.grow((bytes - self.borrowed_bytes) as u64)?;
                self.borrowed_bytes = bytes;
            }
            self.entries.push(entry);
            Ok(())
        })
    }

    /// Makes the copies of listed files equal to their originals.
    pub(crate) fn copy(
        &mut self,
        files: Files,
        reserve: Reserve,
        canceled: &CancellationToken,
    ) -> io::Result<()> {
        let mut wanted: Vec<_> = self.entries.iter_mut().collect();
        wanted.retain(|it| it.is_file() && it.is_settled == (files == Files::Settled));
        let is_saved = |it: &Entry| it.is_settled && Some(it.facts.changed) < self.saved_until;
        wanted.retain(|it| !is_saved(it) && it.spooled_at.is_none());
        // If the room runs out, those that are left are the least likely to change.
        wanted.order_by_key(|entry| Reverse(entry.facts.changed));
        for entry in wanted {
            let path = &entry.path;
            let earlier = entry.copy.take();
            let number = earlier.as_ref().map_or(self.copy_count, |it| it.number);
            self.copy_count += 1;
            let update = Update {
                top: &self.top,
                path,
                length: entry.facts.length,
                copy: self.copies.path().join(number.to_string()),
                earlier,
                canceled,
            };
            let copied = if entry.is_settled && entry.facts.length <= SPOOLED_BYTES_MAX {
                update.spool(self.spool.get_mut(), reserve)
            } else {
                Ok(None)
            };
            let copied = copied.and_then(|spooled_at| {
                entry.spooled_at = spooled_at;
                if spooled_at.is_none() {
                    let ranges = update.run(reserve)?;
                    entry.copy = Some(FileCopy { number, ranges });
                }
                Ok(())
            });
            match copied {
                Ok(()) => {}
                // A pod has removed it, which the next listing shows.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error)
                    if error.kind() == io::ErrorKind::StorageFull && files == Files::Settled => {}
                Err(error) => {
                    let message = format!("{}: {error}", path.display());
                    return Err(io::Error::new(error.kind(), message));
                }
            }
        }
        Ok(())
    }

    /// Whether the directory is still as it was listed.
    pub(crate) fn is_current(&self) -> io::Result<bool> {
        let mut listed = self.entries.iter();
        let mut is_same = true;
        Walk::all(&Walked::new(&open(&self.directory)?), &mut |path, facts| {
            let entry = listed.next();
            is_same &= entry.is_some_and(|it| it.path == path && it.facts.is_same(*facts));
            Ok(())
        })?;
        Ok(is_same && listed.next().is_none())
    }

    /// Like [`super::pack`], for the files as they were last listed and copied.
    pub(crate) fn pack(&self, out: &mut dyn Write) -> io::Result<Summary> {
        pack_with(Ok(self), out, Checksum::new())
    }

    /// Whether any later write to a file gives it other facts than it has here.
    pub(crate) fn is_settled(&self, path: &Path) -> bool {
        self.entry(path).is_ok_and(|entry| entry.is_settled)
    }

    fn entry(&self, path: &Path) -> io::Result<&Entry> {
        Ok(&self.entries[self.index_of(path)?])
    }

    fn index_of(&self, path: &Path) -> io::Result<usize> {
        let found = self.entries.binary_search_by(|it| (*it.path).cmp(path));
        found.map_err(|_| io::Error::other("it was never listed"))
    }
}

impl Entry {
    fn memory(&self) -> usize {
        let target = self.link_target.as_ref();
        let attributes = match attributes::size_of(&self.attributes) {
            0 => 0,
            bytes => bytes + MAP_BYTES,
        };
        ENTRY_BYTES
            + 2 * self.path.as_os_str().len()
            + target.map_or(0, |target| target.as_os_str().len())
            + attributes
    }

    fn is_file(&self) -> bool {
        self.facts.kind == Some(EntryType::Regular)
    }
}

fn open(directory: &Path) -> io::Result<Dir> {
    Dir::open_ambient_dir(directory, cap_std::ambient_authority())
}

/// Makes sure that any later write to a file below a directory changes its times. Returns `false`
/// if the file system cannot promise that.
///
/// These file systems make a mapped page read-only when they write it back, and set the times when
/// it becomes writable again. Others, such as tmpfs and NFS, do not.
#[cfg(target_os = "linux")]
fn make_writes_set_times(directory: &Path) -> bool {
    const EXT4: u32 = 0xEF53;
    const XFS: u32 = 0x5846_5342;
    const BTRFS: u32 = 0x9123_683E;
    const F2FS: u32 = 0xF2F5_2010;
    let kind = rustix::fs::statfs(directory).map(|found| found.f_type as u32);
    matches!(kind, Ok(EXT4 | XFS | BTRFS | F2FS)) && coracle_os::disk::sync_tree(directory).is_ok()
}

/// Only Linux runs containers, and a guest cannot map a file.
#[cfg(not(target_os = "linux"))]
fn make_writes_set_times(_directory: &Path) -> bool {
    true
}

/// The work of making one copy equal to its original.
struct Update<'a> {
    top: &'a Dir,
    path: &'a Path,
    length: u64,
    copy: PathBuf,
    earlier: Option<FileCopy>,
    canceled: &'a CancellationToken,
}

impl Update<'_> {
    /// Appends the file to `spool`, and returns where. Returns `None` for a file with holes.
    fn spool(&self, spool: &mut File, reserve: Reserve) -> io::Result<Option<u64>> {
        self.check_is_wanted()?;
        let original = self.top.data(self.path)?;
        if bytes_in(&data_ranges(&*original, self.length)?) < self.length {
            return Ok(None);
        }
        self.check_room(self.length, reserve)?;
        let mut contents = Vec::new();
        read_chunk(&*original, &(0..self.length), &mut contents)?;
        let start = spool.seek(SeekFrom::End(0))?;
        spool.write_all(&contents).map(|()| Some(start))
    }

    fn check_room(&self, growth: u64, reserve: Reserve) -> io::Result<()> {
        if growth > 0 && !reserve.allows(self.copy.parent().unwrap_or(&self.copy), growth)? {
            let message = format!("the node's disk lacks {growth} bytes for a copy of it");
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(())
    }

    /// Returns the ranges that have data.
    fn run(&self, reserve: Reserve) -> io::Result<Vec<Range<u64>>> {
        self.check_is_wanted()?;
        let ranges = data_ranges(&*self.top.data(self.path)?, self.length)?;
        let taken = self.earlier.as_ref().map_or(0, |it| bytes_in(&it.ranges));
        self.check_room(bytes_in(&ranges).saturating_sub(taken), reserve)?;
        self.open_copy()?.set_len(self.length)?;

        let pieces: Vec<_> = ranges
            .iter()
            .flat_map(|range| split(range.clone(), PIECE_BYTES))
            .collect();
        let next = AtomicUsize::new(0);
        let work = || {
            let mine = std::iter::from_fn(|| pieces.get(next.fetch_add(1, Ordering::Relaxed)));
            self.copy_pieces(mine)
        };
        if bytes_in(&ranges) <= PIECE_BYTES {
            work()?;
        } else {
            on_several_threads(&work)?;
        }
        Ok(ranges)
    }

    fn copy_pieces<'a>(&self, pieces: impl Iterator<Item = &'a Range<u64>>) -> io::Result<()> {
        // Each thread needs files of its own, because a file has one position.
        let original = self.top.data(self.path)?;
        let mut copy = self.open_copy()?;
        let mut new = Vec::new();
        let mut old = Vec::new();
        for chunk in pieces.flat_map(|piece| split(piece.clone(), CHUNK_BYTES)) {
            self.check_is_wanted()?;
            read_chunk(&*original, &chunk, &mut new)?;
            if self.earlier.is_none() {
                write_at(&mut copy, chunk.start, &new)?;
                continue;
            }
            read_chunk(&copy, &chunk, &mut old)?;
            let blocks = new.chunks(BLOCK_BYTES).zip(old.chunks(BLOCK_BYTES));
            for (offset, (new, old)) in chunk.step_by(BLOCK_BYTES).zip(blocks) {
                if new != old {
                    write_at(&mut copy, offset, new)?;
                }
            }
        }
        Ok(())
    }

    fn open_copy(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        // `NotFound` would mean that the original is gone.
        options.open(&self.copy).map_err(io::Error::other)
    }

    fn check_is_wanted(&self) -> io::Result<()> {
        if self.canceled.is_cancelled() {
            return Err(io::Error::other("the copy was canceled"));
        }
        Ok(())
    }
}

fn on_several_threads(work: &(dyn Fn() -> io::Result<()> + Sync)) -> io::Result<()> {
    let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    std::thread::scope(|scope| {
        // If a thread cannot be started, the others do its work.
        let others: Vec<_> = (1..cpus.min(THREADS_MAX))
            .filter_map(|_| std::thread::Builder::new().spawn_scoped(scope, work).ok())
            .collect();
        work()?;
        others.into_iter().try_for_each(|thread| {
            let joined = thread.join();
            joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}

fn bytes_in(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

fn split(range: Range<u64>, bytes_max: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    let starts = range.step_by(bytes_max as usize);
    starts.map(move |start| start..end.min(start + bytes_max))
}

/// Pads the chunk with zeros if the file has shrunk.
fn read_chunk(file: &dyn Data, chunk: &Range<u64>, into: &mut Vec<u8>) -> io::Result<()> {
    let length = (chunk.end - chunk.start) as usize;
    into.clear();
    into.reserve(length);
    file.read_range(chunk.clone(), into)?;
    into.resize(length, 0);
    Ok(())
}

fn write_at(file: &mut File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset))?;
    file.write_all(bytes)
}

/// No error has the kind `NotFound`, because no file may be left out silently.
impl Source for Snapshot {
    fn facts(&self, path: &Path) -> io::Result<Facts> {
        Ok(self.entry(path)?.facts)
    }

    fn names(&self, directory: &Path) -> io::Result<Names<'_>> {
        let later = &self.entries[self.index_of(directory)?..];
        let below = &later[..later.partition_point(|it| it.path.starts_with(directory))];
        let names: Vec<_> = below
            .iter()
            .filter(|it| it.path.parent() == Some(directory))
            .filter_map(|it| it.path.file_name())
            .collect();
        Ok(Box::new(names.into_iter().map(|name| Ok(name.to_owned()))))
    }

    fn link_target(&self, path: &Path) -> io::Result<PathBuf> {
        let target = self.entry(path)?.link_target.clone();
        target.ok_or_else(|| io::Error::other("it is not a link"))
    }

    fn data(&self, path: &Path) -> io::Result<Box<dyn Data + '_>> {
        let entry = self.entry(path)?;
        if let Some(start) = entry.spooled_at {
            let spool = &self.spool;
            return Ok(Box::new(Spooled { spool, start }));
        }
        if let Some(FileCopy { number, ranges }) = &entry.copy {
            let file = File::open(self.copies.path().join(number.to_string()));
            let file = file.map_err(io::Error::other)?;
            return Ok(Box::new(Copied { file, ranges }));
        }
        let in_place = InPlace {
            file: self.top.data(path).map_err(|_| changed_without_copy())?,
            top: &self.top,
            path: path.to_owned(),
            facts: &entry.facts,
        };
        in_place.check()?;
        Ok(Box::new(in_place))
    }

    fn own_user(&self) -> u32 {
        self.top.own_user()
    }

    fn attributes(&self, path: &Path) -> io::Result<ExtendedAttributes> {
        Ok(self.entry(path)?.attributes.clone())
    }
}

struct Spooled<'a> {
    spool: &'a Mutex<File>,
    start: u64,
}

impl Data for Spooled<'_> {
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        Ok(Some(offset..u64::MAX))
    }

    fn read_range(&self, range: Range<u64>, into: &mut Vec<u8>) -> io::Result<()> {
        let range = self.start + range.start..self.start + range.end;
        self.spool.lock().read_range(range, into)
    }
}

struct Copied<'a> {
    file: File,
    ranges: &'a [Range<u64>],
}

impl Data for Copied<'_> {
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let index = self.ranges.partition_point(|range| range.end <= offset);
        let range = self.ranges.get(index);
        Ok(range.map(|range| range.start.max(offset)..range.end))
    }

    fn read_range(&self, range: Range<u64>, into: &mut Vec<u8>) -> io::Result<()> {
        self.file.read_range(range, into)
    }
}

/// A settled file that has no copy. Every read proves afterwards that it is still the same.
struct InPlace<'a> {
    file: Box<dyn Data + 'a>,
    top: &'a Dir,
    path: PathBuf,
    facts: &'a Facts,
}

impl InPlace<'_> {
    fn check(&self) -> io::Result<()> {
        match self.top.facts(&self.path) {
            Ok(facts) if facts.is_same(*self.facts) => Ok(()),
            _ => Err(changed_without_copy()),
        }
    }
}

impl Data for InPlace<'_> {
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let range = self.file.next_data(offset)?;
        self.check().map(|()| range)
    }

    fn read_range(&self, range: Range<u64>, into: &mut Vec<u8>) -> io::Result<()> {
        self.file.read_range(range, into)?;
        self.check()
    }
}

fn changed_without_copy() -> io::Error {
    io::Error::other(
        "it changed during the backup, and was renamed before or had no room for a copy",
    )
}

#[cfg(all(test, unix))]
mod tests;
