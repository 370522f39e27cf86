//! A disposable directory that has the names that guests have used in a replicated volume, but none
//! of its data.
//!
//! wasmtime needs a real descriptor for each of a guest's files. The skeleton provides them, and so
//! answers every question about types, lengths and times. Its files are sparse, and nothing may read
//! them: their data is only in the volume. It is never synced, because each mount starts a new one.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io, thread};

use cap_std::ambient_authority;
use cap_std::fs::{Dir, Metadata};
use coracle_disk::directories;
use coracle_os::names::unique_prefix;
use coracle_volume::{FileSystem, InodeId};
use parking_lot::Mutex;

use super::contents::{Contents, Removed};
use super::staging::Staging;
use super::{Frontend, ListedName, MountError, attach};
use crate::usage::Meter;

/// The name of the volume's root inside a skeleton's directory. Files are staged beside it.
const ROOT: &str = "root";

/// The names of this process's skeletons. Any other one was left by a crash.
static IN_USE: Mutex<BTreeSet<OsString>> = Mutex::new(BTreeSet::new());

/// A replicated volume, mounted for the guests and functions of this process.
#[derive(Debug)]
pub struct Skeleton {
    pub(crate) contents: Arc<Contents>,
    /// Orders the changes of all pods. It has no limit, because the volume enforces its own size.
    meter: Meter,
    directory: Scratch,
}

/// Keeps the files that lose their last name until it is dropped.
///
/// A guest's descriptor is registered a moment after it has been opened. If another guest replaces
/// the file in between, the first one must still be able to read it.
#[derive(Debug, Default)]
pub struct PendingOpen(Option<Arc<Removed>>);

impl PendingOpen {
    /// Also keeps the files of this volume.
    pub(crate) fn cover(&mut self, skeleton: &Skeleton) {
        skeleton
            .contents
            .report_removals(self.0.get_or_insert_default());
    }
}

impl Skeleton {
    /// Returns the skeleton of a session. If there is none, it is created in the directory `parent`.
    pub(crate) fn of(files: &Arc<dyn FileSystem>, parent: &Path) -> Result<Arc<Self>, MountError> {
        attach(files, || {
            let directory = Scratch::create(parent)?;
            let contents = Contents::new(Arc::clone(files), Staging::new(directory.0.clone()));
            let top = Dir::open_ambient_dir(&directory.0, ambient_authority())?;
            let root = files.attributes(InodeId::ROOT)?;
            contents
                .staging
                .lock()
                .place(&contents, &root, &top, ROOT.as_ref())?;
            Ok(Self {
                contents,
                meter: Meter::default(),
                directory,
            })
        })
    }

    /// Returns this skeleton, or its replacement if it no longer matches the volume.
    pub(crate) fn current(&self) -> Result<Arc<Self>, MountError> {
        let own = &self.directory.0;
        Self::of(&self.contents.files, own.parent().unwrap_or(own))
    }

    /// Lists an open directory in the order of its names. The host's listing would lack the names
    /// that no guest has used yet.
    pub fn list(&self, directory: &fs::File) -> io::Result<Vec<ListedName>> {
        self.contents.list(&Metadata::from_file(directory)?)
    }

    /// Makes the host's listing of an open directory complete, for a caller that needs more than
    /// [`Self::list`] returns. The first call creates a file for each name.
    pub fn complete(&self, directory: &fs::File) -> io::Result<()> {
        self.contents.complete(directory)
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.directory.0.join(ROOT)
    }

    /// Returns a meter whose changes go to the volume. It keeps the skeleton on disk.
    pub(crate) fn meter(self: &Arc<Self>) -> Meter {
        self.meter.clone().replicated_by(Arc::clone(self))
    }
}

impl Frontend for Skeleton {
    fn is_usable(&self) -> bool {
        !self.contents.has_diverged()
    }
}

/// A directory that is removed when this is dropped.
#[derive(Debug)]
struct Scratch(PathBuf);

impl Scratch {
    /// Creates a directory in `parent`, and removes those that a crash has left there.
    fn create(parent: &Path) -> io::Result<Self> {
        directories::create_private_dir(parent)?;
        let mut in_use = IN_USE.lock();
        for entry in fs::read_dir(parent)? {
            let entry = entry?;
            if !in_use.contains(&entry.file_name()) {
                // A leftover that stays costs only space.
                let _ = directories::remove_dir(&entry.path());
            }
        }
        let name = unique_prefix("volume");
        let path = parent.join(&name);
        fs::create_dir(&path)?;
        in_use.insert(name.into());
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let remove = |path: &Path| {
            // The next mount removes whatever is left.
            let _ = directories::remove_dir(path);
            IN_USE.lock().remove(path.file_name().unwrap_or_default());
        };
        // Under virtual time, a thread would race with the removal of the whole disk.
        if coracle_os::task::is_inline() {
            return remove(&self.0);
        }
        // The last user may be a task that must not block, and a skeleton can have many files.
        let path = self.0.clone();
        let removing = thread::Builder::new()
            .name("coracle-unmount".to_owned())
            .spawn(move || remove(&path));
        if removing.is_err() {
            remove(&self.0);
        }
    }
}
