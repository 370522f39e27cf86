//! The changes to one volume that a power failure could still undo, and what it does to them.
//!
//! This is a model of ext4 in its default mode, and it does no I/O. The real files always have the
//! latest contents, so the model keeps only what it needs to take a change back.
//!
//! - Changes to names and truncations go through a journal. A crash keeps a prefix of them.
//! - Each sector of a file is written back on its own, and atomically. After a crash it holds one
//!   of the versions that it has had since the last sync.
//! - A file's length grows only after the data is on disk, so appends survive as a prefix.
//! - Data does not wait for the journal, so an overwrite can survive although an earlier growth of
//!   its file is lost.
//! - A sync of a changed file writes its data and commits the journal. A sync of a directory only
//!   commits the journal.
//!
//! Other file systems promise less. [`Weaknesses`] makes a crash behave like those.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsString;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use coracle_base::{Collect as _, Instant, Rng};

/// The age at which the kernel writes a change back by itself: Linux's `dirty_expire_centisecs`.
const WRITE_BACK_AGE: Duration = Duration::from_secs(30);
/// The maximum number of unsynced changes in a volume. Each sync examines all of them.
const CHANGES_MAX: usize = 4_096;
/// The maximum size of the overwritten, truncated and removed data that is kept for a volume.
pub(super) const OLD_BYTES_MAX: usize = 16 << 20;
/// The unit that a disk writes atomically.
pub(super) const SECTOR_BYTES: u64 = 512;
/// The odds of a write that survives for certain. Lower odds are fractions of this.
const CERTAIN: u64 = 3;

/// A file, directory or symbolic link. Unlike an inode number of the machine, it is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Inode(pub(super) u64);

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) directory: Inode,
    pub(super) name: OsString,
}

/// An inode that has lost a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Removed {
    pub(super) inode: Inode,
    pub(super) contents: Contents,
}

/// What it takes to bring a removed name back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Contents {
    /// Nothing, because the inode has another name.
    Linked,
    /// Only an empty directory can be removed.
    Directory,
    Symlink(PathBuf),
    File(Vec<u8>),
}

/// A write of at least one byte.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) file: Inode,
    pub(super) range: Range<u64>,
    pub(super) old_length: u64,
    /// The previous bytes of the range, up to the old length.
    pub(super) overwritten: Vec<u8>,
}

/// A change that has been made, with the state that it replaced.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Write(Write),
    Resize {
        file: Inode,
        old_length: u64,
        /// The bytes between the new length and the old one, if the file has shrunk.
        truncated: Vec<u8>,
    },
    Add {
        entry: Entry,
        inode: Inode,
    },
    Rename {
        from: Entry,
        to: Entry,
        inode: Inode,
        replaced: Option<Removed>,
    },
    Remove {
        entry: Entry,
        removed: Removed,
    },
}

/// One step from the latest state of a volume toward its state after a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Undo {
    Write {
        file: Inode,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Replaces the end of a file with bytes that the program has never written.
    Garbage {
        file: Inode,
        offset: u64,
        bytes: Vec<u8>,
    },
    SetLength {
        file: Inode,
        length: u64,
    },
    Remove {
        entry: Entry,
        inode: Inode,
    },
    Rename {
        from: Entry,
        to: Entry,
        inode: Inode,
    },
    Restore {
        entry: Entry,
        removed: Removed,
    },
}

/// The promises of ext4 that a crash does not keep.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Weaknesses {
    /// A file's length may grow before its data is on disk, as with `data=writeback`.
    pub(super) tears_appends: bool,
    /// Only the sync of a directory saves names, which is all that POSIX promises.
    pub(super) loses_names: bool,
}

/// The unsynced changes of a volume. Those of one file are always the latest that were made to it,
/// and so are those of the journal. Otherwise they could not be undone.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    /// The oldest comes first.
    changes: VecDeque<Recorded>,
    /// The sum of [`Change::old_bytes`].
    old_bytes: usize,
}

#[derive(Debug)]
struct Recorded {
    time: Instant,
    change: Change,
    /// Whether this is a change to a name that only the sync of a file has committed.
    is_committed: bool,
}

impl Unsynced {
    pub(super) fn record(&mut self, now: Instant, change: Change) {
        self.old_bytes += change.old_bytes();
        self.changes.push_back(Recorded {
            time: now,
            change,
            is_committed: false,
        });
        self.write_back(now);
    }

    /// Handles `fsync` and `fdatasync` of a file. They differ only in the file's times, which a
    /// crash does not take back.
    pub(super) fn sync_file(&mut self, now: Instant, file: Inode) {
        self.write_back(now);
        // A file that has not changed has nothing in the journal to wait for.
        let mut pending = self
            .changes
            .iter()
            .filter(|recorded| !recorded.is_committed);
        if pending.any(|recorded| recorded.change.inodes().contains(&Some(file))) {
            self.commit(BTreeSet::from([file]));
        }
    }

    /// Handles a failed sync after which the kernel drops the file's dirty pages. Returns the steps
    /// that undo its unsynced writes since it was last resized.
    pub(super) fn drop_writes(&mut self, now: Instant, file: Inode) -> Vec<Undo> {
        self.write_back(now);
        let mut steps = Vec::new();
        for index in (0..self.changes.len()).rev() {
            match &self.changes[index].change {
                Change::Resize { file: resized, .. } if *resized == file => break,
                Change::Write(write) if write.file == file => {}
                _ => continue,
            }
            if let Some(dropped) = self.changes.remove(index) {
                self.old_bytes -= dropped.change.old_bytes();
                dropped.change.undo(&mut steps);
            }
        }
        steps
    }

    /// Makes all changes to names and all truncations durable, as a sync of a directory does.
    pub(super) fn commit_journal(&mut self) {
        self.commit(BTreeSet::new());
        self.forget_committed();
    }

    fn forget_committed(&mut self) {
        self.changes.retain(|recorded| !recorded.is_committed);
        let changes = self.changes.iter();
        self.old_bytes = changes.map(|recorded| recorded.change.old_bytes()).sum();
    }

    /// Commits the journal, and writes back the data of these files.
    fn commit(&mut self, mut written: BTreeSet<Inode>) {
        for mut recorded in std::mem::take(&mut self.changes).into_iter().rev() {
            match &recorded.change {
                Change::Write(write) if !written.contains(&write.file) => {
                    self.changes.push_front(recorded);
                    continue;
                }
                // The writes before a durable truncation can no longer be undone.
                Change::Resize { file, .. } => {
                    written.insert(*file);
                }
                Change::Write(_) => {}
                Change::Add { .. } | Change::Rename { .. } | Change::Remove { .. } => {
                    recorded.is_committed = true;
                    self.changes.push_front(recorded);
                    continue;
                }
            }
            self.old_bytes -= recorded.change.old_bytes();
        }
    }

    /// Forgets the changes that are old enough or beyond a limit, because they count as written.
    fn write_back(&mut self, now: Instant) {
        while let Some(oldest) = self.changes.front() {
            let is_due = now.saturating_since(oldest.time) >= WRITE_BACK_AGE;
            let is_over_limit = self.changes.len() > CHANGES_MAX || self.old_bytes > OLD_BYTES_MAX;
            if !is_due && !is_over_limit {
                return;
            }
            self.old_bytes -= oldest.change.old_bytes();
            self.changes.pop_front();
        }
    }

    /// Returns the inodes that the changes refer to, with repetitions.
    pub(super) fn inodes(&self) -> impl Iterator<Item = Inode> {
        self.changes
            .iter()
            .flat_map(|recorded| recorded.change.inodes())
            .flatten()
    }

    /// Decides what survives a power failure, and returns the steps that undo the rest, in order.
    pub(super) fn crash(
        mut self,
        now: Instant,
        weaknesses: Weaknesses,
        rng: &mut Rng,
    ) -> Vec<Undo> {
        self.write_back(now);
        if !weaknesses.loses_names {
            self.forget_committed();
        }
        let changes: Vec<Change> = self
            .changes
            .into_iter()
            .map(|recorded| recorded.change)
            .collect();
        if weaknesses.tears_appends
            && rng.below(4) > 0
            && let Some(torn) = TornAppend::choose(&changes, rng)
        {
            let mut steps = keep_prefix(changes, torn.index + 1);
            steps.push(torn.damage);
            return steps;
        }
        // In the middle of a sync, all data is written and the journal is not committed yet.
        if let Some(growth) = growth_before_overwrite(&changes)
            && rng.below(3) == 0
        {
            return tear(changes, growth, |_| TornFile::complete(), rng);
        }
        let cut = rng.below(changes.len() as u64 + 1) as usize;
        // Losing everything is the most likely outcome, as it is on a real machine.
        match rng.below(8) {
            0 => Vec::new(),
            1..=3 => keep_prefix(changes, 0),
            4 | 5 => keep_prefix(changes, cut),
            _ => {
                let is_write = |change: &&Change| matches!(change, Change::Write(_));
                let first_lost = cut + changes[cut..].iter().take_while(is_write).count();
                tear(changes, first_lost, TornFile::random, rng)
            }
        }
    }
}

/// An append that was reaching the disk when the power failed.
struct TornAppend {
    /// Its position among the changes.
    index: usize,
    damage: Undo,
}

impl TornAppend {
    fn choose(changes: &[Change], rng: &mut Rng) -> Option<Self> {
        let appends = changes
            .iter()
            .enumerate()
            .filter_map(|(index, change)| match change {
                Change::Write(write) if write.range.end > write.old_length => Some((index, write)),
                _ => None,
            });
        let count = appends.clone().count().max(1);
        let (index, write) = appends.clone().nth(rng.below(count as u64) as usize)?;
        let file = write.file;
        let start = write.range.start.max(write.old_length);
        let offset = start + rng.below(write.range.end - start);
        let rest = offset..write.range.end;
        let garbage = |bytes| Undo::Garbage {
            file,
            offset,
            bytes,
        };
        let damage = match rng.below(3) {
            0 => Undo::SetLength {
                file,
                length: offset,
            },
            1 => garbage(rest.map(|_| 0).collect()),
            _ => garbage(rest.map(|_| rng.next_u64() as u8).collect()),
        };
        Some(Self { index, damage })
    }
}

/// Undoes all but the first `count` changes.
fn keep_prefix(changes: Vec<Change>, count: usize) -> Vec<Undo> {
    let mut steps = Vec::new();
    for change in changes.into_iter().skip(count).rev() {
        change.undo(&mut steps);
    }
    steps
}

/// Returns the index of a change that makes a file longer, and after which a part of its old
/// contents is overwritten.
fn growth_before_overwrite(changes: &[Change]) -> Option<usize> {
    // The lowest offset of the later writes to each file.
    let mut written: BTreeMap<Inode, u64> = BTreeMap::new();
    changes.iter().rposition(|change| {
        let is_overwritten =
            |file, length| written.get(file).is_some_and(|offset| *offset < length);
        match change {
            Change::Resize {
                file,
                old_length,
                truncated,
            } => truncated.is_empty() && is_overwritten(file, *old_length),
            Change::Write(write) => {
                let is_found = write.range.end > write.old_length
                    && is_overwritten(&write.file, write.old_length);
                let lowest = written.entry(write.file).or_insert(u64::MAX);
                *lowest = write.range.start.min(*lowest);
                is_found
            }
            _ => false,
        }
    })
}

/// Undoes the journal from the index `first_lost` on. `choose` decides how much of each file's data
/// has been written.
fn tear(
    changes: Vec<Change>,
    first_lost: usize,
    choose: fn(&mut Rng) -> TornFile,
    rng: &mut Rng,
) -> Vec<Undo> {
    let shortened: BTreeSet<Inode> = changes[first_lost..]
        .iter()
        .filter_map(|change| match change {
            Change::Resize {
                file, truncated, ..
            } if !truncated.is_empty() => Some(*file),
            _ => None,
        })
        .collect_set();
    let mut files = BTreeMap::new();
    let mut steps = Vec::new();
    for (index, change) in changes.into_iter().enumerate().rev() {
        let is_committed = index < first_lost;
        match change {
            // If a truncation is lost, then so are the writes that went into its place.
            Change::Write(write) if is_committed || !shortened.contains(&write.file) => {
                let file = files.entry(write.file).or_insert_with(|| choose(rng));
                // A new length is part of the journal, so it cannot overtake a lost entry.
                let length = if is_committed {
                    file.choose_length(&write, rng)
                } else {
                    write.old_length
                };
                file.keep_length(&write, length, &mut steps);
                file.tear_sectors(&write, rng, &mut steps);
            }
            Change::Resize { file, .. } if is_committed => {
                files.insert(file, TornFile::complete());
            }
            _ if is_committed => {}
            lost => lost.undo(&mut steps),
        }
    }
    steps
}

/// The decisions so far about one file, whose writes are visited from the latest to the earliest.
struct TornFile {
    /// The odds that a part of a write survives, out of [`CERTAIN`].
    odds: u64,
    /// The sectors in which a later write has survived, and with it all earlier ones.
    kept_sectors: BTreeSet<u64>,
    /// Whether a later length has survived, and with it all earlier appends.
    has_kept_length: bool,
}

impl TornFile {
    fn random(rng: &mut Rng) -> Self {
        Self {
            odds: rng.below(CERTAIN),
            kept_sectors: BTreeSet::new(),
            has_kept_length: false,
        }
    }

    /// A file whose remaining writes all survive.
    fn complete() -> Self {
        Self {
            odds: CERTAIN,
            kept_sectors: BTreeSet::new(),
            has_kept_length: true,
        }
    }

    fn survives(&self, rng: &mut Rng) -> bool {
        rng.below(CERTAIN) < self.odds
    }

    /// Returns how far a write has extended the file on disk: not at all, up to the end of one of
    /// its sectors, or all the way.
    fn choose_length(&self, write: &Write, rng: &mut Rng) -> u64 {
        let Range { start, end } = write.range;
        if end <= write.old_length {
            return write.old_length;
        }
        if self.has_kept_length {
            return end;
        }
        if !self.survives(rng) {
            return write.old_length;
        }
        let first = start.max(write.old_length) / SECTOR_BYTES;
        let count = end.div_ceil(SECTOR_BYTES) - first;
        let last_kept = first + rng.below(count);
        end.min((last_kept + 1) * SECTOR_BYTES)
    }

    /// Undoes the part of a write beyond `length`, which is at least the old length.
    fn keep_length(&mut self, write: &Write, length: u64, steps: &mut Vec<Undo>) {
        if length > write.old_length {
            self.has_kept_length = true;
            // The sector with the old end of the file was written back as a whole.
            self.kept_sectors.insert(write.old_length / SECTOR_BYTES);
        }
        if length < write.range.end {
            steps.push(Undo::SetLength {
                file: write.file,
                length,
            });
        }
    }

    /// Decides for each sector whether the bytes that a write overwrote come back.
    fn tear_sectors(&mut self, write: &Write, rng: &mut Rng, steps: &mut Vec<Undo>) {
        let mut offset = write.range.start;
        let mut left = write.overwritten.as_slice();
        while !left.is_empty() {
            let sector = offset / SECTOR_BYTES;
            let room = (SECTOR_BYTES - offset % SECTOR_BYTES) as usize;
            let (bytes, rest) = left.split_at(room.min(left.len()));
            if self.kept_sectors.contains(&sector) || self.survives(rng) {
                self.kept_sectors.insert(sector);
            } else {
                steps.push(Undo::Write {
                    file: write.file,
                    offset,
                    bytes: bytes.to_vec(),
                });
            }
            offset += bytes.len() as u64;
            left = rest;
        }
    }
}

impl Change {
    /// Returns the size of the file contents that this change keeps in memory.
    fn old_bytes(&self) -> usize {
        let of_removed = |removed: &Removed| match &removed.contents {
            Contents::File(bytes) => bytes.len(),
            Contents::Linked | Contents::Directory | Contents::Symlink(_) => 0,
        };
        match self {
            Self::Write(write) => write.overwritten.len(),
            Self::Resize { truncated, .. } => truncated.len(),
            Self::Add { .. } => 0,
            Self::Rename { replaced, .. } => replaced.as_ref().map_or(0, of_removed),
            Self::Remove { removed, .. } => of_removed(removed),
        }
    }

    fn inodes(&self) -> [Option<Inode>; 4] {
        match self {
            Self::Write(Write { file, .. }) | Self::Resize { file, .. } => {
                [Some(*file), None, None, None]
            }
            Self::Add { entry, inode }
            | Self::Remove {
                entry,
                removed: Removed { inode, .. },
            } => [Some(entry.directory), Some(*inode), None, None],
            Self::Rename {
                from,
                to,
                inode,
                replaced,
            } => [
                Some(from.directory),
                Some(to.directory),
                Some(*inode),
                replaced.as_ref().map(|replaced| replaced.inode),
            ],
        }
    }

    /// Adds the steps that undo the whole change.
    fn undo(self, steps: &mut Vec<Undo>) {
        match self {
            Self::Write(write) => {
                if write.range.end > write.old_length {
                    steps.push(Undo::SetLength {
                        file: write.file,
                        length: write.old_length,
                    });
                }
                steps.extend(rewrite(write.file, write.range.start, write.overwritten));
            }
            Self::Resize {
                file,
                old_length,
                truncated,
            } => {
                steps.push(Undo::SetLength {
                    file,
                    length: old_length,
                });
                let offset = old_length - truncated.len() as u64;
                steps.extend(rewrite(file, offset, truncated));
            }
            Self::Add { entry, inode } => steps.push(Undo::Remove { entry, inode }),
            Self::Rename {
                from,
                to,
                inode,
                replaced,
            } => {
                steps.push(Undo::Rename {
                    from: to.clone(),
                    to: from,
                    inode,
                });
                steps.extend(replaced.map(|removed| Undo::Restore { entry: to, removed }));
            }
            Self::Remove { entry, removed } => steps.push(Undo::Restore { entry, removed }),
        }
    }
}

/// Returns the step that puts old bytes back, if there are any.
fn rewrite(file: Inode, offset: u64, bytes: Vec<u8>) -> Option<Undo> {
    (!bytes.is_empty()).then_some(Undo::Write {
        file,
        offset,
        bytes,
    })
}

#[cfg(test)]
mod tests;
