//! Measures a directory by walking it.
//!
//! The walk moves from one open directory to the next, so it has no limit on depth or path length
//! and holds only a few descriptors. It does not follow symbolic links or enter other file systems,
//! and it counts a file with several hard links once.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::{fs, io};

use cap_std::ambient_authority;
use cap_std::fs::{Dir, Metadata};
use coracle_runtime::{ClaimsUsage, Footprint, StorageUsage};

use crate::volume::{Identity, expect, identity, links};

/// The result of a walk.
#[derive(Debug, Default)]
pub struct Measured {
    /// The size of everything that the walk could read, including the directory itself.
    pub footprint: Footprint,
    /// The first error. The walk continues after an error, so that one unreadable directory does
    /// not hide the others.
    pub error: Option<WalkError>,
}

/// A walk could not read some files. A file that vanishes during the walk is not an error.
#[derive(Debug, thiserror::Error)]
#[error("cannot measure all files in {}: {cause}", top.display())]
pub struct WalkError {
    top: PathBuf,
    pub(super) cause: io::Error,
}

/// Measures the allocated space of a directory and all its contents. A missing directory counts as
/// empty.
pub fn measure(top: &Path) -> Measured {
    walk(top, allocated)
}

/// Measures each directory in `parent` as a volume of that name.
pub fn measure_volumes(parent: &Path) -> StorageUsage {
    let mut used = StorageUsage::default();
    let entries = fs::read_dir(parent).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.unwrap_or_else(|cause| {
        if cause.kind() != io::ErrorKind::NotFound {
            used.error = Some(
                WalkError {
                    top: parent.to_owned(),
                    cause,
                }
                .to_string(),
            );
        }
        Vec::new()
    });
    for entry in entries {
        let Measured { footprint, error } = measure(&entry.path());
        used.volumes.insert(
            entry.file_name().to_string_lossy().into_owned(),
            footprint.bytes,
        );
        used.inodes += footprint.inodes;
        used.error = used.error.or(error.map(|error| error.to_string()));
    }
    used
}

/// Measures the directories of a pod's claims.
pub fn measure_claims(directories: &[PathBuf]) -> ClaimsUsage {
    let mut used = ClaimsUsage::default();
    for directory in directories {
        let Measured { footprint, error } = measure(directory);
        used.total = used.total.plus(footprint);
        used.error = used.error.or(error.map(|error| error.to_string()));
    }
    used
}

/// Adds up the `cost` of each inode in a directory.
pub(super) fn walk(top: &Path, cost: fn(&Metadata) -> Footprint) -> Measured {
    let mut walk = Walk {
        cost,
        total: Footprint::default(),
        linked: BTreeSet::new(),
        error: None,
    };
    if let Err(error) =
        Dir::open_ambient_dir(top, ambient_authority()).and_then(|top| walk.run(&top))
    {
        walk.note(error);
    }
    Measured {
        footprint: walk.total,
        error: walk.error.map(|cause| WalkError {
            top: top.to_owned(),
            cause,
        }),
    }
}

struct Walk {
    cost: fn(&Metadata) -> Footprint,
    total: Footprint,
    /// The files with several hard links that have already been counted.
    linked: BTreeSet<Identity>,
    error: Option<io::Error>,
}

/// A directory found in a listing.
struct Subdirectory {
    name: OsString,
    identity: Identity,
}

impl Subdirectory {
    /// Opens the directory, failing if something else has taken its name since the listing.
    fn open(&self, parent: &Dir) -> io::Result<Dir> {
        let opened = parent.open_dir(&self.name)?;
        expect(self.identity, &opened.dir_metadata()?)?;
        Ok(opened)
    }
}

/// A directory on the path from the top to the current one.
struct Level {
    directory: Subdirectory,
    /// The subdirectories that the walk has yet to enter.
    waiting: Vec<Subdirectory>,
}

impl Walk {
    fn run(&mut self, top: &Dir) -> io::Result<()> {
        let found = top.dir_metadata()?;
        self.count(&found);
        let directory = Subdirectory {
            name: ".".into(),
            identity: identity(&found),
        };
        let waiting = self.list(top, directory.identity);
        let mut levels = vec![Level { directory, waiting }];
        let mut current = top.try_clone()?;
        while let Some(level) = levels.last_mut() {
            let Some(directory) = level.waiting.pop() else {
                levels.pop();
                current = self.ascend(top, &current, &mut levels)?;
                continue;
            };
            match directory.open(&current) {
                Ok(opened) => {
                    let waiting = self.list(&opened, directory.identity);
                    if !waiting.is_empty() {
                        levels.push(Level { directory, waiting });
                        current = opened;
                    }
                }
                Err(error) => self.note(error),
            }
        }
        Ok(())
    }

    /// Reopens the last of `levels`, which was the parent of `current`.
    fn ascend(&mut self, top: &Dir, current: &Dir, levels: &mut Vec<Level>) -> io::Result<Dir> {
        if let Some(level) = levels.last()
            && let Ok(parent) = current.open_parent_dir(ambient_authority())
            && identity(&parent.dir_metadata()?) == level.directory.identity
        {
            return Ok(parent);
        }
        // A container has moved or removed the directory. Descend again from the top, as far as the
        // names still resolve.
        let mut reached = top.try_clone()?;
        let mut depth = 0;
        for level in levels.iter() {
            match level.directory.open(&reached) {
                Ok(opened) => reached = opened,
                Err(error) => {
                    self.note(error);
                    break;
                }
            }
            depth += 1;
        }
        levels.truncate(depth);
        Ok(reached)
    }

    /// Counts the entries of a directory, and returns its subdirectories.
    fn list(&mut self, dir: &Dir, own: Identity) -> Vec<Subdirectory> {
        let mut subdirectories = Vec::new();
        let listed = dir.entries().and_then(|entries| {
            for entry in entries {
                subdirectories.extend(self.visit(dir, own.0, &entry?.file_name()));
            }
            Ok(())
        });
        if let Err(error) = listed {
            self.note(error);
        }
        subdirectories
    }

    /// Counts one entry, and returns it if it is a directory to enter.
    fn visit(&mut self, dir: &Dir, device: u64, name: &OsStr) -> Option<Subdirectory> {
        let found = dir
            .symlink_metadata(name)
            .map_err(|error| self.note(error))
            .ok()?;
        let identity = identity(&found);
        let is_mount_point = found.is_dir() && identity.0 != device;
        if is_mount_point {
            return None;
        }
        self.count(&found);
        found.is_dir().then(|| Subdirectory {
            name: name.to_owned(),
            identity,
        })
    }

    fn count(&mut self, found: &Metadata) {
        let has_other_names = !found.is_dir() && links(found) > 1;
        if !has_other_names || self.linked.insert(identity(found)) {
            self.total = self.total.plus((self.cost)(found));
        }
    }

    fn note(&mut self, error: io::Error) {
        if error.kind() != io::ErrorKind::NotFound {
            self.error.get_or_insert(error);
        }
    }
}

/// Counts allocated blocks, because a sparse file takes up less space than its length.
#[cfg(unix)]
fn allocated(found: &Metadata) -> Footprint {
    use cap_std::fs::MetadataExt as _;
    Footprint {
        bytes: found.blocks().saturating_mul(512),
        inodes: 1,
    }
}

#[cfg(not(unix))]
fn allocated(found: &Metadata) -> Footprint {
    Footprint {
        bytes: found.len(),
        inodes: 1,
    }
}
