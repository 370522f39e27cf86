//! Holds a path in place until Docker Engine has mounted it as a container's `subPath`.
//!
//! Another container could otherwise replace a part of the path with a symbolic link to the node's
//! files. A pinned inode cannot be moved or lose a name, just like a mount point.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::{Arc, Weak};

use coracle_volume::{FileError, FileKind, FileSystem, InodeId, Name, NewInode, Permissions};
use fuser::Errno;
use parking_lot::{Mutex, RwLock};

use crate::server::{Shared, errno};

/// Why a path cannot be pinned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PinError {
    #[error("in a replicated volume, it must not contain a symbolic link")]
    Symlink,
    #[error(transparent)]
    File(#[from] FileError),
}

/// The pinned inodes of a mount.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// Shared by the calls that remove names, and exclusive while a path is pinned.
    names: RwLock<()>,
    inodes: Mutex<BTreeMap<InodeId, Weak<()>>>,
}

impl Pins {
    /// Runs a call that removes or replaces these names, unless one of them is pinned.
    pub(crate) fn unless_pinned(
        &self,
        files: &dyn FileSystem,
        names: &[Name<'_>],
        call: impl FnOnce() -> Result<(), FileError>,
    ) -> Result<(), Errno> {
        let _names = self.names.read();
        let is_pinned = |name: &Name<'_>| {
            let Ok(found) = files.lookup(*name) else {
                return false;
            };
            let inodes = self.inodes.lock();
            let pin = inodes.get(&found.inode);
            pin.is_some_and(|pin| pin.strong_count() > 0)
        };
        if names.iter().any(is_pinned) {
            return Err(Errno::EBUSY);
        }
        call().map_err(errno)
    }

    fn pin(&self, inode: InodeId) -> Arc<()> {
        let mut inodes = self.inodes.lock();
        inodes.retain(|_, pin| pin.strong_count() > 0);
        let known = inodes.entry(inode).or_default();
        let pin = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&pin);
        pin
    }
}

/// A path that stays as it is until this is dropped.
#[derive(Debug)]
pub struct Pinned {
    _pins: Vec<Arc<()>>,
}

impl Pinned {
    pub(crate) fn new(shared: &Shared, path: &Path) -> Result<Self, PinError> {
        let files = shared.files()?;
        let _names = shared.pins.names.write();
        let mut pins = Vec::new();
        let mut current = files.attributes(InodeId::ROOT)?;
        for part in path {
            let name = Name {
                directory: current.inode,
                name: part.as_bytes(),
            };
            // As in Kubernetes, a missing directory is created, and any user may write to it.
            let permissions = Permissions {
                mode: 0o777,
                ..current.permissions
            };
            current = match files.lookup(name) {
                Err(FileError::NotFound) => files
                    .create(name, NewInode::Directory, permissions)
                    .inspect(|_| shared.missing.note_creation()),
                found => found,
            }?;
            if current.kind == FileKind::Symlink {
                return Err(PinError::Symlink);
            }
            pins.push(shared.pins.pin(current.inode));
        }
        Ok(Self { _pins: pins })
    }
}
