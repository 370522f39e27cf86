//! Reads the entries of an archive that a hostile worker may have written.
//!
//! The tar library reads long names and the ranges of sparse files into memory, however large they
//! are. This module limits its input to prevent that.

use std::cell::Cell;
use std::io::{self, Read};
use std::path::Path;
use std::rc::Rc;

use cap_std::fs::Dir;
use tar::{Archive, Entry, EntryType};

use super::{BYTES_MAX, ENTRIES_MAX, attributes};

/// The maximum size of one entry's headers. It is enough for the ranges of any sparse file that a
/// sender accepts.
const HEADER_BYTES_MAX: u64 = 32 << 20;
/// The maximum length of a path or link target, which is Linux's limit.
const NAME_BYTES_MAX: usize = 4_096;

/// How far the library has read an archive, and how far it is allowed to read.
struct Progress {
    position: Cell<u64>,
    limit: Cell<u64>,
}

/// A reader that fails at [`Progress::limit`].
pub(super) struct Limited<R> {
    input: R,
    progress: Rc<Progress>,
}

impl<R: Read> Read for Limited<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let position = self.progress.position.get();
        let left = self.progress.limit.get().saturating_sub(position);
        if left == 0 {
            return Err(io::Error::other(
                "the archive or the headers of one of its files are too large",
            ));
        }
        let count = self.input.by_ref().take(left).read(into)?;
        self.progress.position.set(position + count as u64);
        Ok(count)
    }
}

/// An archive reader that enforces the limits.
pub(super) struct Reader<R: Read> {
    archive: Archive<Limited<R>>,
    progress: Rc<Progress>,
}

impl<R: Read> Reader<R> {
    pub(super) fn new(input: R) -> Self {
        let progress = Rc::new(Progress {
            position: Cell::new(0),
            limit: Cell::new(HEADER_BYTES_MAX),
        });
        let mut archive = Archive::new(Limited {
            input,
            progress: Rc::clone(&progress),
        });
        archive.set_preserve_permissions(true);
        archive.set_preserve_ownerships(cfg!(unix) && super::own_user() == 0);
        Self { archive, progress }
    }

    /// Returns the entries. An entry that exceeds a limit, or that a sender would never write, is
    /// an error.
    pub(super) fn entries(
        &mut self,
    ) -> io::Result<impl Iterator<Item = io::Result<Entry<'_, Limited<R>>>>> {
        let progress = Rc::clone(&self.progress);
        Ok(self
            .archive
            .entries()?
            .enumerate()
            .map(move |(number, entry)| {
                let mut entry = entry?;
                // The top directory and the summary do not count.
                if number >= ENTRIES_MAX + 2 {
                    return Err(io::Error::other(format!(
                        "the archive has more than {ENTRIES_MAX} entries"
                    )));
                }
                check(&mut entry)?;
                // Allow reading this entry's data and the next entry's headers, but no more.
                let end = progress
                    .position
                    .get()
                    .saturating_add(entry.header().entry_size()?);
                progress
                    .limit
                    .set(end.saturating_add(HEADER_BYTES_MAX).min(BYTES_MAX));
                Ok(entry)
            }))
    }

    /// Unpacks the archive into a directory, and returns whether it has a sparse file.
    pub(super) fn unpack(&mut self, destination: &Path) -> io::Result<bool> {
        // On Windows only the canonical form allows long paths.
        let destination = destination.canonicalize()?;
        let top = Dir::open_ambient_dir(&destination, cap_std::ambient_authority())?;
        let unpack = |entry: &mut Entry<'_, Limited<R>>| {
            let attributes = attributes::of_entry(entry)?;
            entry.unpack_in(&destination)?;
            attributes::write(&top, &entry.path()?, &attributes)
        };
        let mut has_sparse_files = false;
        // The directories above the current entry. Each gets its mode after its contents, because
        // the mode may forbid writing.
        let mut open: Vec<Entry<'_, Limited<R>>> = Vec::new();
        for entry in self.entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            let is_above = |directory: &Path| {
                path.parent()
                    .is_some_and(|parent| parent.starts_with(directory))
            };
            while let Some(mut complete) =
                open.pop_if(|last| !last.path().is_ok_and(|last| is_above(&last)))
            {
                unpack(&mut complete)?;
            }
            let kind = entry.header().entry_type();
            has_sparse_files |= kind.is_gnu_sparse();
            if kind.is_dir() {
                open.push(entry);
            } else {
                unpack(&mut entry)?;
            }
        }
        while let Some(mut complete) = open.pop() {
            unpack(&mut complete)?;
        }
        Ok(has_sparse_files)
    }
}

pub(super) fn unknown_kind() -> io::Error {
    io::Error::other("the archive has an entry of an unknown kind")
}

fn check(entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
    let has_attributes = !attributes::of_entry(entry)?.is_empty();
    match entry.header().entry_type() {
        EntryType::Regular | EntryType::GNUSparse | EntryType::Directory => {}
        EntryType::Symlink | EntryType::Link if !has_attributes => {}
        _ => return Err(unknown_kind()),
    }
    let target_bytes = entry.link_name_bytes().map_or(0, |target| target.len());
    if entry.path_bytes().len().max(target_bytes) > NAME_BYTES_MAX {
        return Err(io::Error::other(format!(
            "the archive has a name of more than {NAME_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}
