//! Applies the outcome of a crash to a volume's real files.
//!
//! The model names inodes, and no descriptor is kept open for them. A walk therefore finds the
//! names of every inode first, and each step keeps them up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use cap_std::ambient_authority;
use cap_std::fs::Dir;
use coracle_runtime::activity::{Loss, LossKind};

use super::inodes::Inodes;
use super::unsynced::{Contents, Entry, Inode, Removed, Undo};
use crate::volume::{Creation, Location, Opening};

/// The files of a volume.
pub(super) struct Tree {
    top: Dir,
    top_inode: Inode,
    entries: BTreeMap<Inode, BTreeSet<Entry>>,
}

impl Tree {
    pub(super) fn read(path: &Path, inodes: &mut Inodes) -> io::Result<Self> {
        let top = Dir::open_ambient_dir(path, ambient_authority())?;
        let top_inode = inodes.of(&top.dir_metadata()?);
        let mut tree = Self {
            top,
            top_inode,
            entries: BTreeMap::new(),
        };
        let mut waiting = vec![top_inode];
        while let Some(directory) = waiting.pop() {
            let dir = tree.open_directory(directory)?;
            for listed in dir.entries()? {
                let name = listed?.file_name();
                let found = dir.symlink_metadata(&name)?;
                let inode = inodes.of(&found);
                tree.add(inode, Entry { directory, name });
                if found.is_dir() {
                    waiting.push(inode);
                }
            }
        }
        Ok(tree)
    }

    /// Returns what a step is going to take away, or `None` if its file has no name.
    pub(super) fn loss_of(&self, step: &Undo) -> Option<Loss> {
        let loss = |entry: &Entry, kind| Loss {
            file: entry.name.display().to_string(),
            kind,
        };
        Some(match step {
            Undo::Write { file, bytes, .. } => {
                let bytes = bytes.len() as u64;
                loss(self.entry_of(*file)?, LossKind::Overwrite { bytes })
            }
            Undo::Garbage { file, bytes, .. } => {
                let bytes = bytes.len() as u64;
                loss(self.entry_of(*file)?, LossKind::Garbage { bytes })
            }
            Undo::SetLength { file, length } => {
                let entry = self.entry_of(*file)?;
                let found = self.locate(entry).ok()?.metadata().ok()?;
                match found.len().checked_sub(*length) {
                    Some(bytes) => loss(entry, LossKind::Tail { bytes }),
                    None => loss(entry, LossKind::Truncation),
                }
            }
            Undo::Remove { entry, .. } => loss(entry, LossKind::Creation),
            Undo::Rename {
                from: new, to: old, ..
            } => {
                let to = new.name.display().to_string();
                loss(old, LossKind::Rename { to })
            }
            Undo::Restore { entry, .. } => loss(entry, LossKind::Removal),
        })
    }

    pub(super) fn apply(&mut self, step: Undo) -> io::Result<()> {
        match step {
            Undo::Write {
                file,
                offset,
                bytes,
            }
            | Undo::Garbage {
                file,
                offset,
                bytes,
            } => {
                if let Some(mut file) = self.open_file(file)? {
                    file.seek(SeekFrom::Start(offset))?;
                    file.write_all(&bytes)?;
                }
            }
            Undo::SetLength { file, length } => {
                if let Some(file) = self.open_file(file)? {
                    file.set_len(length)?;
                }
            }
            Undo::Remove { entry, inode } => {
                let at = self.locate(&entry)?;
                if at.metadata()?.is_dir() {
                    at.remove_dir()?;
                } else {
                    at.remove_file()?;
                }
                self.remove(inode, &entry);
            }
            Undo::Rename { from, to, inode } => {
                self.locate(&from)?.rename(&self.locate(&to)?)?;
                self.remove(inode, &from);
                self.add(inode, to);
            }
            Undo::Restore { entry, removed } => {
                self.restore(&self.locate(&entry)?, &removed)?;
                self.add(removed.inode, entry);
            }
        }
        Ok(())
    }

    fn restore(&self, at: &Location, removed: &Removed) -> io::Result<()> {
        match &removed.contents {
            Contents::Linked => {
                let other = self.entry_of(removed.inode);
                let other = other.ok_or(io::ErrorKind::NotFound)?;
                self.locate(other)?.hard_link(at)
            }
            Contents::Directory => at.create_dir(),
            Contents::Symlink(target) => at.symlink(target),
            Contents::File(bytes) => open(at, Creation::Always)?.write_all(bytes),
        }
    }

    fn add(&mut self, inode: Inode, entry: Entry) {
        self.entries.entry(inode).or_default().insert(entry);
    }

    fn remove(&mut self, inode: Inode, entry: &Entry) {
        self.entries.entry(inode).or_default().remove(entry);
    }

    /// Returns the lowest name of an inode, which does not depend on the order of the walk.
    pub(super) fn entry_of(&self, inode: Inode) -> Option<&Entry> {
        let entries = self.entries.get(&inode)?;
        entries.iter().min_by_key(|entry| &entry.name)
    }

    /// Returns `None` if the file's removal has survived, so that its contents do not matter.
    fn open_file(&self, file: Inode) -> io::Result<Option<File>> {
        self.entry_of(file)
            .map(|entry| open(&self.locate(entry)?, Creation::Never))
            .transpose()
    }

    /// The location has no meter, so that no limit or fault applies to it.
    fn locate(&self, entry: &Entry) -> io::Result<Location> {
        Ok(Location {
            dir: self.open_directory(entry.directory)?,
            name: entry.name.clone(),
            read_only: false,
            meter: None,
            is_on_node: false,
        })
    }

    fn open_directory(&self, mut inode: Inode) -> io::Result<Dir> {
        let mut names = Vec::new();
        while inode != self.top_inode {
            // If a writer without a meter has moved directories, the entries can form a cycle.
            let is_cycle = names.len() > self.entries.len();
            let entry = self.entry_of(inode).filter(|_| !is_cycle);
            let entry = entry.ok_or(io::ErrorKind::NotFound)?;
            names.push(&entry.name);
            inode = entry.directory;
        }
        let mut dir = self.top.try_clone()?;
        for name in names.into_iter().rev() {
            dir = dir.open_dir(name)?;
        }
        Ok(dir)
    }
}

fn open(at: &Location, creation: Creation) -> io::Result<File> {
    at.open_for_writing(Opening {
        creation,
        truncates: false,
        reads: false,
    })
}
