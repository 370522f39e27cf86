//! A claim or an `emptyDir` on a virtual disk. It tells the model about the changes to its real
//! files, and reads the data that they replace.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::PathBuf;

use cap_std::fs::Metadata;
use coracle_base::{Instant, Rng};
use coracle_disk::directories;
use coracle_runtime::activity::{Loss, LossKind};
use parking_lot::Mutex;

use super::inodes::Inodes;
use super::names::FileNames;
use super::tree::Tree;
use super::unsynced::{
    Change, Contents, OLD_BYTES_MAX, Removed, Undo, Unsynced, Weaknesses, Write,
};
use crate::usage::{FileChange, Meter, Perform};
use crate::volume::{Identity, Location, identity, links};

/// Where a volume's files would be on a real node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Medium {
    Disk,
    /// An `emptyDir` with `medium: Memory`.
    Memory,
}

#[derive(Debug)]
pub(super) struct Volume {
    pub(super) node: String,
    pub(super) medium: Medium,
    directory: PathBuf,
    /// A meter of the directory, whose count a crash makes outdated.
    meter: Mutex<Meter>,
    tracked: Mutex<Tracked>,
    reader: Mutex<Reader>,
    pub(super) names: FileNames,
    /// Each volume has its own generator, so that what it loses does not depend on the others.
    rng: Mutex<Rng>,
}

#[derive(Debug, Default)]
struct Tracked {
    unsynced: Unsynced,
    inodes: Inodes,
}

impl Volume {
    pub(super) fn new(node: String, directory: PathBuf, medium: Medium, rng: Rng) -> Self {
        Self {
            node,
            medium,
            names: FileNames::new(directory.clone()),
            directory,
            meter: Mutex::default(),
            tracked: Mutex::default(),
            reader: Mutex::default(),
            rng: Mutex::new(rng),
        }
    }

    pub(super) fn set_meter(&self, meter: Meter) {
        *self.meter.lock() = meter;
    }

    pub(super) fn change(
        &self,
        now: Instant,
        change: FileChange<'_>,
        perform: Perform<'_>,
    ) -> io::Result<()> {
        let mut tracked = self.tracked.lock();
        let Tracked { unsynced, inodes } = &mut *tracked;
        inodes.sweep(unsynced);
        if let Some(change) = make_change(inodes, &mut self.reader.lock(), change, perform)? {
            unsynced.record(now, change);
        }
        Ok(())
    }

    pub(super) fn sync(&self, now: Instant, found: &Metadata) {
        let mut tracked = self.tracked.lock();
        let Tracked { unsynced, inodes } = &mut *tracked;
        // Of a file that has no name, only the removal can become durable.
        if found.is_dir() || links(found) == 0 {
            unsynced.commit_journal();
        } else {
            inodes.sweep(unsynced);
            unsynced.sync_file(now, inodes.of(found));
        }
    }

    pub(super) fn commit_journal(&self) {
        self.tracked.lock().unsynced.commit_journal();
    }

    /// Leaves the files in a state that a power failure could have left.
    pub(super) fn lose_unsynced(
        &self,
        now: Instant,
        weaknesses: Weaknesses,
    ) -> io::Result<Vec<Loss>> {
        let Tracked {
            unsynced,
            mut inodes,
        } = std::mem::take(&mut *self.tracked.lock());
        self.names.clear();
        let steps = unsynced.crash(now, weaknesses, &mut self.rng.lock());
        self.undo(steps, &mut inodes)
    }

    /// Takes back the unsynced writes to a file.
    pub(super) fn drop_writes(&self, now: Instant, found: &Metadata) -> io::Result<Vec<Loss>> {
        if links(found) == 0 {
            return Ok(Vec::new());
        }
        let mut tracked = self.tracked.lock();
        let Tracked { unsynced, inodes } = &mut *tracked;
        let steps = unsynced.drop_writes(now, inodes.of(found));
        self.undo(steps, inodes)
    }

    fn undo(&self, steps: Vec<Undo>, inodes: &mut Inodes) -> io::Result<Vec<Loss>> {
        let mut losses = Vec::new();
        if steps.is_empty() {
            return Ok(losses);
        }
        self.reader.lock().close();
        let mut tree = Tree::read(&self.directory, inodes)?;
        let undone = steps.into_iter().try_for_each(|step| {
            losses.extend(tree.loss_of(&step));
            tree.apply(step)
        });
        undone.and(self.recount())?;
        losses.dedup_by(merge);
        Ok(losses)
    }

    /// Removes all files.
    pub(super) fn clear(&self) -> io::Result<()> {
        directories::remove_dir(&self.directory)?;
        fs::create_dir(&self.directory)?;
        self.recount()
    }

    fn recount(&self) -> io::Result<()> {
        let meter = self.meter.lock().clone();
        meter.recount(&self.directory).map_err(io::Error::other)
    }
}

/// Adds a loss to the previous one if they are of one file and kind. Returns whether it has.
fn merge(next: &mut Loss, previous: &mut Loss) -> bool {
    if next.file != previous.file {
        return false;
    }
    match (&mut previous.kind, &next.kind) {
        (LossKind::Tail { bytes }, LossKind::Tail { bytes: more })
        | (LossKind::Overwrite { bytes }, LossKind::Overwrite { bytes: more }) => {
            *bytes += more;
            true
        }
        // The truncated bytes come back in a step of their own.
        (LossKind::Truncation, LossKind::Overwrite { .. }) => true,
        _ => false,
    }
}

/// Makes a change, and describes it for the model. Returns `None` if there is nothing to undo.
fn make_change(
    inodes: &mut Inodes,
    reader: &mut Reader,
    change: FileChange<'_>,
    perform: Perform<'_>,
) -> io::Result<Option<Change>> {
    match change {
        FileChange::Write {
            file,
            before,
            offset,
            bytes,
        } => {
            // If a crash brings a removed file back, it has the contents from before its removal.
            if bytes.is_empty() || links(before) == 0 {
                return perform().map(|()| None);
            }
            let end = offset.saturating_add(bytes.len() as u64);
            let overwritten = reader.read(file, before, offset..end.min(before.len()))?;
            perform()?;
            Ok(Some(Change::Write(Write {
                file: inodes.of(before),
                range: offset..end,
                old_length: before.len(),
                overwritten,
            })))
        }
        FileChange::Resize {
            file,
            before,
            length,
        } => {
            if length == before.len() || links(before) == 0 {
                return perform().map(|()| None);
            }
            let truncated = reader.read(file, before, length..before.len())?;
            perform()?;
            Ok(Some(Change::Resize {
                file: inodes.of(before),
                old_length: before.len(),
                truncated,
            }))
        }
        FileChange::Add(at, _) => {
            perform()?;
            Ok(Some(Change::Add {
                entry: inodes.entry(at)?,
                inode: inodes.of(&at.metadata()?),
            }))
        }
        FileChange::Rename { from, to } => {
            reader.close();
            let moved = from.metadata()?;
            let replaced = match to.metadata() {
                // Renaming one hard link onto another link to the same file does nothing.
                Ok(found) if identity(&found) == identity(&moved) => {
                    return perform().map(|()| None);
                }
                Ok(found) => Some(remove(inodes, to, &found, perform)?),
                Err(_) => perform().map(|()| None)?,
            };
            Ok(Some(Change::Rename {
                from: inodes.entry(from)?,
                to: inodes.entry(to)?,
                inode: inodes.of(&moved),
                replaced,
            }))
        }
        FileChange::Remove(at) => {
            reader.close();
            let removed = remove(inodes, at, &at.metadata()?, perform)?;
            Ok(Some(Change::Remove {
                entry: inodes.entry(at)?,
                removed,
            }))
        }
    }
}

/// Makes a change that takes the name `at` from the inode `found`.
fn remove(
    inodes: &mut Inodes,
    at: &Location,
    found: &Metadata,
    perform: Perform<'_>,
) -> io::Result<Removed> {
    let contents = if found.is_dir() {
        Contents::Directory
    } else if links(found) > 1 {
        Contents::Linked
    } else if found.is_symlink() {
        Contents::Symlink(at.dir.read_link_contents(&at.name)?)
    } else {
        Contents::File(read(&at.open_on_host()?, 0..found.len())?)
    };
    perform()?;
    let inode = inodes.of(found);
    if contents != Contents::Linked {
        inodes.forget(found);
    }
    Ok(Removed { inode, contents })
}

/// Reads through a guest's descriptor, which may be write-only.
///
/// Opening a file again costs more than the write that needs it, so the last one stays open. That
/// also keeps the machine from giving its identity to another file.
#[derive(Debug, Default)]
struct Reader(Option<Reopened>);

#[derive(Debug)]
struct Reopened {
    identity: Identity,
    file: File,
}

impl Reader {
    fn read(&mut self, file: &File, found: &Metadata, range: Range<u64>) -> io::Result<Vec<u8>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let identity = identity(found);
        let reopened = match self.0.take() {
            Some(last) if last.identity == identity => last,
            _ => Reopened {
                identity,
                file: coracle_os::disk::reopen_for_reading(file)?,
            },
        };
        read(&self.0.insert(reopened).file, range)
    }

    /// Call this before names change. Windows cannot move a directory that has an open file.
    fn close(&mut self) {
        self.0 = None;
    }
}

/// Reads a part of a file. It stops one byte beyond the model's limit, because the model then
/// counts the change as written back and never uses the bytes.
fn read(mut file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let count = (range.end - range.start).min(OLD_BYTES_MAX as u64 + 1);
    let mut bytes = Vec::with_capacity(count as usize);
    file.seek(SeekFrom::Start(range.start))?;
    file.take(count).read_to_end(&mut bytes)?;
    Ok(bytes)
}
