//! The user that a system unit runs as.
//!
//! A member must run as the owner of its data. Root would leave files there that the owner cannot
//! use, and another default directory would be another, empty cluster.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use nix::unistd::{Uid, User};

use crate::connection;

/// A user other than root.
#[derive(Clone, Debug)]
pub(super) struct Account(pub(super) User);

impl Account {
    /// Returns the user who has run this command with `sudo`.
    pub(super) fn of_caller() -> Result<Option<Self>> {
        let Some(uid) = crate::caller::caller() else {
            return Ok(None);
        };
        let user = User::from_uid(Uid::from_raw(uid))?;
        let user = user.with_context(|| format!("the user {uid} in SUDO_UID does not exist"))?;
        Ok(Some(Self(user)))
    }

    pub(super) fn named(name: &str) -> Result<Self> {
        let user = User::from_name(name)?.with_context(|| {
            format!("the installed service runs as {name}, who does not exist; uninstall it first")
        })?;
        Ok(Self(user))
    }

    /// Chooses the user of a new system unit, for this data directory or else the default one.
    /// `None` is root.
    pub(super) fn choose(data_dir: Option<&Path>) -> Result<Option<Self>> {
        let Some(caller) = Self::of_caller()? else {
            return Ok(None);
        };
        if let Some(data_dir) = data_dir {
            return Ok(caller.owns(data_dir).then_some(caller));
        }
        let of_root = connection::default_data_dir()?;
        let has_cluster = |data_dir: &Path| data_dir.join(coracle_disk::MARK).exists();
        if !has_cluster(&of_root) {
            return Ok(Some(caller));
        }
        if has_cluster(&caller.data_dir()) {
            bail!(
                "both {} and {} have a cluster; choose one with --data-dir",
                caller.data_dir().display(),
                of_root.display()
            );
        }
        Ok(None)
    }

    /// Whether this user owns a directory, or the one in which it would be created.
    fn owns(&self, directory: &Path) -> bool {
        let existing = directory.ancestors().find_map(|path| path.metadata().ok());
        existing.is_some_and(|found| found.uid() == self.0.uid.as_raw())
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.0.dir.join(".local/share/coracle")
    }

    pub(super) fn config_dir(&self) -> PathBuf {
        self.0.dir.join(".config")
    }

    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.0.dir.join(".kube/config")
    }
}
