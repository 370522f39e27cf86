//! Operations on a whole, unused data directory: key rotation, restore, recovery and deletion.
//!
//! Each of these can be done again where a crash interrupted it.

use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{DataDirectory, LOG, MARK, POINTER, key_file};
use crate::files::{Files, UNFINISHED, folder_of, machine, make_folders};
use crate::wal::{LogLock, SNAPSHOTS, lock, lock_at};
use crate::{Error, ErrorKind, durable};

/// The private keys that a directory has, sealed.
const PRIVATE_KEYS: [&str; 4] = [MARK, "peer-ca.key", "sa.key", "member.key"];
/// The name prefix of members' folders.
const MEMBER: &str = "member-";
/// The name prefix of the log and its companion files.
const LOG_STEM: &str = "raft.";

impl DataDirectory {
    /// The folders of a cluster's members that have a log: the directory itself, as an empty name,
    /// where it has one member.
    ///
    /// # Errors
    ///
    /// When the directory cannot be read.
    pub fn member_folders(&self) -> Result<Vec<String>, Error> {
        let mut names = self
            .files
            .list(&self.path)
            .map_err(|source| Error::file("read", &self.path, source))?;
        names.retain(|name| {
            name.starts_with(MEMBER) && self.files.is_there(&self.path.join(name).join(LOG))
        });
        names.sort();
        Ok(if names.is_empty() {
            vec![String::new()]
        } else {
            names
        })
    }

    /// Turns a shared directory into the survivor's own. The survivor's files move up beside its
    /// new log, except its old log and snapshots. The other members' folders move into `aside`,
    /// whose path is returned if there were any.
    ///
    /// # Errors
    ///
    /// When the directory cannot be read or written. It can be tried again, and until then no
    /// cluster starts with it.
    pub fn move_up(&self, survivor: &str, aside: &str) -> Result<Option<PathBuf>, Error> {
        let files = &*self.files;
        let renamed = |from: &Path, to: &Path| {
            files
                .rename(from, to)
                .map_err(|source| Error::file("move", from, source))
        };
        let synced = |path: &Path| {
            files
                .sync_folder(path)
                .map_err(|source| Error::file("write", path, source))
        };
        let others: Vec<String> = self
            .member_folders()?
            .into_iter()
            .filter(|folder| folder != survivor)
            .collect();
        let aside = self.path.join(aside);
        let rest = self.path.join(format!("{UNFINISHED}-{survivor}"));
        if !others.is_empty() {
            make_folders(files, &aside).map_err(|source| Error::file("create", &aside, source))?;
        }
        for other in &others {
            renamed(&self.path.join(other), &aside.join(other))?;
        }
        let from = self.path.join(survivor);
        let names = files
            .list(&from)
            .map_err(|source| Error::file("read", &from, source))?;
        for name in names
            .iter()
            .filter(|name| !name.starts_with(LOG_STEM) && *name != SNAPSHOTS)
        {
            renamed(&from.join(name), &self.path.join(name))?;
        }
        synced(&self.path)?;
        // With another name it is no member's, and the directory is that of one.
        if files.is_there(&rest) {
            files
                .remove(&rest)
                .map_err(|source| Error::file("delete", &rest, source))?;
        }
        renamed(&from, &rest)?;
        synced(&self.path)?;
        files
            .remove(&rest)
            .map_err(|source| Error::file("delete", &rest, source))?;
        Ok(files.is_there(&aside).then_some(aside))
    }
}

/// Makes a new key to a data directory, seals everything with it, and forgets the keys before. The
/// cluster must not run.
///
/// # Errors
///
/// When the directory is not a cluster's, is in use, or cannot be read or written. You can try
/// again: the file keeps the old and new keys until everything is resealed.
pub fn rotate_keys(directory: &Path) -> Result<(), Error> {
    rotate_keys_on(machine(), directory)
}

pub(crate) fn rotate_keys_on(files: Arc<dyn Files>, directory: &Path) -> Result<(), Error> {
    if !files.is_there(&directory.join(MARK)) {
        let message = format!("{} is not a cluster's data directory", directory.display());
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    let mut directory = DataDirectory::open_on(Arc::clone(&files), directory, None)?;
    let members = directory
        .member_folders()?
        .into_iter()
        .map(|folder| directory.folder(&folder));
    let members = members
        .map(|member| Ok((lock(&member)?, member)))
        .collect::<Result<Vec<_>, Error>>()?;
    directory.sealer.rotate(&*files)?;
    reseal(&directory, &PRIVATE_KEYS.map(str::to_owned))?;
    for (mut log, member) in members {
        let member = DataDirectory {
            sealer: directory.sealer.clone(),
            ..member
        };
        crate::wal::reseal(&member, &mut log)?;
        reseal(&member, &sealed_files(&member)?)?;
    }
    directory.sealer.forget_older(&*files)
}

/// Seals files anew that are sealed as a whole.
fn reseal(directory: &DataDirectory, files: &[String]) -> Result<(), Error> {
    for file in files {
        if let Some(plain) = directory.read(file)? {
            let path = directory.path.join(file);
            directory
                .write(file, &plain)
                .map_err(|source| Error::file("write", &path, source))?;
        }
    }
    Ok(())
}

/// The snapshots and checkpoints of a member, as their paths in its folder.
fn sealed_files(directory: &DataDirectory) -> Result<Vec<String>, Error> {
    let mut found = Vec::new();
    for (folder, inner) in [(SNAPSHOTS, ""), ("nodes", "/checkpoint")] {
        let path = directory.path.join(folder);
        let names = match directory.files.list(&path) {
            Err(error) if error.kind() == NotFound => continue,
            listed => listed.map_err(|source| Error::file("read", &path, source))?,
        };
        let whole = names.iter().filter(|name| !name.ends_with(UNFINISHED));
        found.extend(whole.map(|name| format!("{folder}/{name}{inner}")));
    }
    Ok(found)
}

/// Locks the log of each member in a data directory. No member can start there until the locks are
/// dropped.
///
/// # Errors
///
/// When the directory is in use, or cannot be read or written.
pub fn lock_members(directory: &Path) -> Result<Vec<LogLock>, Error> {
    lock_members_on(&*machine(), directory)
}

fn lock_members_on(files: &dyn Files, directory: &Path) -> Result<Vec<LogLock>, Error> {
    let names = files
        .list(directory)
        .map_err(|source| Error::file("read", directory, source))?;
    let members = names
        .iter()
        .filter(|name| name.starts_with(MEMBER))
        .map(|name| directory.join(name));
    let logs = members
        .chain([directory.to_owned()])
        .map(|folder| folder.join(LOG));
    logs.filter(|log| files.is_there(log))
        .map(|log| lock_at(files, &log))
        .collect()
}

/// Deletes a cluster's data directory and its keys, and nothing that is no such directory.
///
/// # Errors
///
/// When the directory is not a cluster's, is in use, or cannot be deleted.
pub fn delete_data(directory: &Path) -> Result<(), Error> {
    delete_data_on(&*machine(), directory)
}

pub(crate) fn delete_data_on(files: &dyn Files, directory: &Path) -> Result<(), Error> {
    if !files.is_there(&directory.join(MARK)) {
        let message = format!(
            "{} is not deleted: it is not a cluster's data directory",
            directory.display()
        );
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    remove_all(files, directory, lock_members_on(files, directory)?)
}

/// Removes a directory and the file of its keys. The cluster's mark and the pointer to the keys go
/// last, so an interrupted removal can be repeated.
fn remove_all(files: &dyn Files, directory: &Path, locks: Vec<LogLock>) -> Result<(), Error> {
    let removed = |path: &Path| match files.remove(path) {
        Err(error) if error.kind() != NotFound => Err(Error::file("delete", path, error)),
        _ => Ok(()),
    };
    let names = files
        .list(directory)
        .map_err(|source| Error::file("read", directory, source))?;
    for name in names
        .iter()
        .filter(|name| ![MARK, POINTER].contains(&name.as_str()))
    {
        removed(&directory.join(name))?;
    }
    let synced = |path: &Path| {
        files
            .sync_folder(path)
            .map_err(|source| Error::file("write", path, source))
    };
    if let Some(keys) = key_file(files, directory)? {
        removed(&keys)?;
        removed(&durable::temporary(&keys))?;
        synced(folder_of(&keys))?;
    }
    removed(&directory.join(POINTER))?;
    synced(directory)?;
    // On Windows a removed file may stay in its folder while it is open.
    drop(locks);
    removed(directory)
}

/// Makes a data directory that appears with everything that `build` writes into it, or not at all.
/// It gets a key of its own, in `key_directory` or beside the data.
///
/// # Errors
///
/// When the directory is there already and not empty, when it cannot be written, and when `build`
/// fails.
pub fn create_whole<E: From<Error>>(
    directory: &Path,
    key_directory: Option<&Path>,
    build: impl FnOnce(&DataDirectory) -> Result<(), E>,
) -> Result<(), E> {
    create_whole_on(&machine(), directory, key_directory, build)
}

pub(crate) fn create_whole_on<E: From<Error>>(
    files: &Arc<dyn Files>,
    directory: &Path,
    key_directory: Option<&Path>,
    build: impl FnOnce(&DataDirectory) -> Result<(), E>,
) -> Result<(), E> {
    check_vacant_on(&**files, directory)?;
    let mut name = directory.as_os_str().to_owned();
    name.push(".");
    name.push(UNFINISHED);
    let unfinished = PathBuf::from(name);
    discard(&**files, &unfinished);
    let built =
        DataDirectory::open_on(Arc::clone(files), &unfinished, key_directory).map_err(E::from);
    let created = built.and_then(|new| build(&new)).and_then(|()| {
        files
            .rename(&unfinished, directory)
            .map_err(|source| Error::file("create", directory, source))?;
        let folder = folder_of(directory);
        files
            .sync_folder(folder)
            .map_err(|source| Error::file("write", folder, source).into())
    });
    if created.is_err() {
        discard(&**files, &unfinished);
    }
    created
}

/// Whether a cluster can be restored into a directory: it is not there yet, or empty.
///
/// # Errors
///
/// When the directory is not empty.
pub fn check_vacant(directory: &Path) -> Result<(), Error> {
    check_vacant_on(&*machine(), directory)
}

fn check_vacant_on(files: &dyn Files, directory: &Path) -> Result<(), Error> {
    if files.list(directory).is_ok_and(|names| !names.is_empty()) {
        let message = format!(
            "{} is not empty: restore into a directory that is not there yet",
            directory.display()
        );
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    Ok(())
}

/// Deletes the leftovers of an interrupted restore: the name is used for nothing else.
fn discard(files: &dyn Files, unfinished: &Path) {
    if files.is_there(unfinished)
        && let Err(error) = remove_all(files, unfinished, Vec::new())
    {
        tracing::warn!(%error, "what an interrupted restore left cannot be deleted");
    }
}
