//! A guest's `fsync` or `fdatasync`, of a file or a directory.

use std::fs::File;
use std::io;
use std::time::Duration;

use cap_std::fs::Dir;

use super::ledger::Meter;

/// What a sync makes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncScope {
    /// `fdatasync`: the contents, and the metadata that is needed to read them.
    Data,
    /// `fsync`: the contents and all metadata.
    All,
}

impl Meter {
    /// Returns how long the guest must wait before [`Self::sync`]. This is zero on a real disk.
    pub fn sync_delay(&self) -> Duration {
        self.observer
            .as_ref()
            .map_or(Duration::ZERO, |observer| observer.sync_delay())
    }

    /// Syncs an open file or directory of this meter's directory.
    ///
    /// # Errors
    ///
    /// Fails with the operating system's error, or with an injected one.
    pub fn sync(&self, file: &File, scope: SyncScope) -> io::Result<()> {
        let perform = || match sync(file, scope) {
            // Windows flushes only a writable handle, while POSIX accepts any.
            Err(error) if cfg!(windows) && error.kind() == io::ErrorKind::PermissionDenied => {
                Ok(())
            }
            synced => synced,
        };
        match &self.observer {
            Some(observer) => observer.sync(file, Box::new(perform)),
            None => perform(),
        }
    }
}

fn sync(file: &File, scope: SyncScope) -> io::Result<()> {
    let sync_open = |file: &File| match scope {
        SyncScope::Data => file.sync_data(),
        SyncScope::All => file.sync_all(),
    };
    if !file.metadata()?.is_dir() {
        return sync_open(file);
    }
    // A directory may have been opened with `O_PATH`, and such a descriptor cannot be synced.
    let reopened = Dir::from_std_file(file.try_clone()?).open(".")?;
    sync_open(&reopened.into_std())
}
