//! Operations on a whole data directory that is not in use: key rotation, restore, recovery and
//! deletion.
//!
//! Each operation can be repeated if a crash interrupts it.

use std::io::ErrorKind::{DirectoryNotEmpty, NotFound};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::contents::is_own;
use super::{DataDirectory, DirectoryRecord, LOG, MARK, POINTER, key_file, read_pointer};
use crate::files::{Files, UNFINISHED, create_directories, directory_of, machine, read};
use crate::seal::{IMAGE_STORE, SEALED_IMAGES, looks_sealed};
use crate::wal::{LogLock, SNAPSHOTS, lock, lock_at};
use crate::{Error, ErrorKind, durable};

/// The encrypted private keys in a data directory.
const PRIVATE_KEYS: [&str; 4] = [MARK, "peer-ca.key", "sa.key", "member.key"];
/// The name prefix of the members' subdirectories.
const MEMBER: &str = "member-";
/// The name prefix of the log and its companion files.
const LOG_STEM: &str = "raft.";

impl DataDirectory {
    /// Lists the member subdirectories that contain a log. For a single-member directory, returns
    /// one empty name, which stands for the directory itself.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be read.
    pub fn member_directories(&self) -> Result<Vec<String>, Error> {
        let mut names = self
            .files
            .list(&self.path)
            .map_err(|source| Error::file("read", &self.path, source))?;
        names.retain(|name| {
            name.starts_with(MEMBER) && self.files.exists(&self.path.join(name).join(LOG))
        });
        names.sort();
        Ok(if names.is_empty() {
            vec![String::new()]
        } else {
            names
        })
    }

    /// Turns a shared directory into the survivor's own. The survivor's files, except its old log
    /// and snapshots, move up next to its new log. The other members' directories move into
    /// `aside`, whose path is returned if there were any.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be read or written. The call can be retried, and no cluster
    /// starts from the directory until it succeeds.
    pub fn move_up(&self, survivor: &str, aside: &str) -> Result<Option<PathBuf>, Error> {
        let files = &*self.files;
        let renamed = |from: &Path, to: &Path| {
            files
                .rename(from, to)
                .map_err(|source| Error::file("move", from, source))
        };
        let others: Vec<String> = self
            .member_directories()?
            .into_iter()
            .filter(|directory| directory != survivor)
            .collect();
        let aside = self.path.join(aside);
        let rest = self.path.join(format!("{UNFINISHED}-{survivor}"));
        if !others.is_empty() {
            create_directories(files, &aside)
                .map_err(|source| Error::file("create", &aside, source))?;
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
        sync(files, &self.path)?;
        // The rename below is the commit point. It removes the last member subdirectory in one
        // step, which makes this a single-member directory.
        if files.exists(&rest) {
            files
                .remove(&rest)
                .map_err(|source| Error::file("delete", &rest, source))?;
        }
        renamed(&from, &rest)?;
        sync(files, &self.path)?;
        files
            .remove(&rest)
            .map_err(|source| Error::file("delete", &rest, source))?;
        Ok(files.exists(&aside).then_some(aside))
    }
}

/// Generates a new key for a data directory, and re-encrypts everything with it. The cluster must
/// be stopped. A [shared key file](super::shared_key_file) stays as it is, beside the new one.
///
/// # Errors
///
/// Fails if the directory is not a cluster's data directory, is in use, or cannot be read or
/// written. It is safe to retry, because the key file keeps both the old and the new keys until
/// everything has been re-encrypted.
pub fn rotate_keys(directory: &Path) -> Result<(), Error> {
    rotate_keys_on(machine(), directory)
}

pub(crate) fn rotate_keys_on(files: Arc<dyn Files>, directory: &Path) -> Result<(), Error> {
    if !files.exists(&directory.join(MARK)) {
        let message = format!("{} is not a cluster's data directory", directory.display());
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    let mut directory = DataDirectory::open_on(Arc::clone(&files), directory, None)?;
    let members = directory
        .member_directories()?
        .into_iter()
        .map(|dir| directory.directory(&dir));
    // Lock every log before touching the keys, so that a running member makes this fail early.
    let members = members
        .map(|member| Ok((lock(&member)?, member)))
        .collect::<Result<Vec<_>, Error>>()?;
    directory.add_key()?;
    reseal(&directory, &PRIVATE_KEYS.map(str::to_owned))?;
    for (mut log, member) in members {
        // `member` was created before the rotation and still holds only the old keys.
        let member = DataDirectory {
            sealer: directory.sealer.clone(),
            ..member
        };
        crate::wal::reseal(&member, &mut log)?;
        reseal(&member, &sealed_files(&member)?)?;
        reseal_images(&member.directory(IMAGE_STORE))?;
    }
    directory.sealer.forget_older(&*files)
}

/// Re-encrypts files that are encrypted as a single unit.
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

/// Lists a member's snapshots and checkpoints, relative to its directory.
fn sealed_files(directory: &DataDirectory) -> Result<Vec<String>, Error> {
    let mut found = Vec::new();
    for (dir, inner) in [(SNAPSHOTS, ""), ("nodes", "/checkpoint")] {
        let paths = finished_entries(directory, dir)?;
        found.extend(paths.into_iter().map(|path| path + inner));
    }
    Ok(found)
}

fn reseal_images(store: &DataDirectory) -> Result<(), Error> {
    for file in finished_entries(store, SEALED_IMAGES)? {
        match reseal(store, &[file]) {
            // The node reports a damaged image and replaces it, so that must not keep an old key.
            Err(error) if error.kind() == ErrorKind::Corrupt => {}
            resealed => resealed?,
        }
    }
    Ok(())
}

/// Lists a subdirectory, if it exists. The paths are relative to `directory`.
fn finished_entries(directory: &DataDirectory, dir: &str) -> Result<Vec<String>, Error> {
    let path = directory.path.join(dir);
    let names = match directory.files.list(&path) {
        Err(error) if error.kind() == NotFound => Vec::new(),
        listed => listed.map_err(|source| Error::file("read", &path, source))?,
    };
    let whole = names.iter().filter(|name| !name.ends_with(UNFINISHED));
    Ok(whole.map(|name| format!("{dir}/{name}")).collect())
}

/// Locks the log of each member in a data directory. No member can start there until the locks are
/// dropped.
///
/// # Errors
///
/// Fails if the directory is in use, or cannot be read or written.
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
        .map(|dir| dir.join(LOG));
    logs.filter(|log| files.exists(log))
        .map(|log| lock_at(files, &log))
        .collect()
}

/// Deletes a cluster's data, but not a [shared key file](super::shared_key_file). The directory
/// itself stays if it has other files too.
///
/// # Errors
///
/// Fails without deleting anything if the directory is not a cluster's data directory or is in use.
/// Also fails if a file cannot be deleted.
pub fn delete_data(directory: &Path) -> Result<(), Error> {
    let files = machine();
    // A pointer that cannot be read must not prevent the deletion.
    let key_file = read_pointer(&*files, directory).ok().flatten();
    let record = key_file.map(|file| DirectoryRecord::new(directory, directory_of(&file)));
    delete_data_on(&*files, directory)?;
    record.map_or(Ok(()), |record| record.forget())
}

pub(crate) fn delete_data_on(files: &dyn Files, directory: &Path) -> Result<(), Error> {
    if !is_data_directory(files, directory)? {
        let message = format!(
            "{} is not deleted: it is not a cluster's data directory",
            directory.display()
        );
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    remove_all(files, directory, lock_members_on(files, directory)?)
}

/// Other programs have a file named like the marker too, so that alone is no proof.
fn is_data_directory(files: &dyn Files, directory: &Path) -> Result<bool, Error> {
    let mark = directory.join(MARK);
    if !files.exists(&mark) {
        return Ok(false);
    }
    if files.exists(&directory.join(POINTER)) {
        return Ok(true);
    }
    // An interrupted deletion may have removed the pointer already.
    let contents = read(files, &mark).map_err(|source| Error::file("read", &mark, source))?;
    Ok(contents.is_some_and(|contents| looks_sealed(&contents)))
}

/// Removes Coracle's files, and then the directory if that leaves it empty. The marker file and the
/// pointer to the key file are removed last, so an interrupted removal can be repeated.
fn remove_all(files: &dyn Files, directory: &Path, mut locks: Vec<LogLock>) -> Result<(), Error> {
    let names = files
        .list(directory)
        .map_err(|source| Error::file("read", directory, source))?;
    let last = [POINTER, MARK];
    let mut not_empty = Vec::new();
    for name in names.iter().map(String::as_str) {
        if is_own(name) && !last.contains(&name) {
            let path = directory.join(name);
            match files.remove(&path) {
                Err(error) if error.kind() == DirectoryNotEmpty => not_empty.push(path),
                removed => check_removed(&path, removed)?,
            }
        }
    }
    // On Windows, a removed file may stay in its directory while it is open, as a member's lock is.
    if !not_empty.is_empty() {
        locks.clear();
    }
    for path in not_empty {
        remove(files, &path)?;
    }
    for name in last {
        sync(files, directory)?;
        remove(files, &directory.join(name))?;
    }
    drop(locks);
    // This fails if the directory has other files, or is a mount point or a link.
    let _ = files.remove_empty(directory);
    Ok(())
}

fn remove(files: &dyn Files, path: &Path) -> Result<(), Error> {
    check_removed(path, files.remove(path))
}

fn check_removed(path: &Path, outcome: std::io::Result<()>) -> Result<(), Error> {
    match outcome {
        Err(error) if error.kind() != NotFound => Err(Error::file("delete", path, error)),
        _ => Ok(()),
    }
}

fn sync(files: &dyn Files, directory: &Path) -> Result<(), Error> {
    files
        .sync_directory(directory)
        .map_err(|source| Error::file("write", directory, source))
}

/// Creates a data directory atomically, with everything that `build` writes into it. The directory
/// gets its own key, in `key_directory` or next to the data.
///
/// # Errors
///
/// Fails if the directory exists and is not empty, if it cannot be written, if another call is
/// creating it, or if `build` fails.
pub fn create_atomically<E: From<Error>>(
    directory: &Path,
    key_directory: Option<&Path>,
    build: impl FnOnce(&DataDirectory) -> Result<(), E>,
) -> Result<(), E> {
    let files = machine();
    let lock_file = unfinished(directory).with_added_extension("lock");
    let lock = create_directories(&*files, directory_of(&lock_file))
        .and_then(|()| files.claim(&lock_file))
        .map_err(|source| Error::file("create", directory, source))?;
    let Some(_lock) = lock else {
        let message = format!(
            "another command is restoring into {}, and holds {}",
            directory.display(),
            lock_file.display()
        );
        return Err(Error::new(ErrorKind::Unusable, message).into());
    };
    let created = create_atomically_on(&files, directory, key_directory, build);
    // The next call takes over a file that stays.
    let _ = files.remove(&lock_file);
    created?;
    if let Some(key_directory) = key_directory {
        DirectoryRecord::new(directory, key_directory).save();
    }
    Ok(())
}

pub(crate) fn create_atomically_on<E: From<Error>>(
    files: &Arc<dyn Files>,
    directory: &Path,
    key_directory: Option<&Path>,
    build: impl FnOnce(&DataDirectory) -> Result<(), E>,
) -> Result<(), E> {
    check_vacant_on(&**files, directory)?;
    // Build under a temporary name, so that the directory appears with a single rename.
    let unfinished = unfinished(directory);
    discard(&**files, &unfinished);
    let built =
        DataDirectory::open_on(Arc::clone(files), &unfinished, key_directory).map_err(E::from);
    let created = built.and_then(|new| build(&new)).and_then(|()| {
        files
            .rename(&unfinished, directory)
            .map_err(|source| Error::file("create", directory, source))?;
        let parent = directory_of(directory);
        files
            .sync_directory(parent)
            .map_err(|source| Error::file("write", parent, source).into())
    });
    if created.is_err() {
        discard(&**files, &unfinished);
    }
    created
}

fn unfinished(directory: &Path) -> PathBuf {
    // This drops a slash at the end, which would put the name inside the directory.
    let mut name = directory.components().as_path().as_os_str().to_owned();
    name.push(".");
    name.push(UNFINISHED);
    name.into()
}

/// Checks that a cluster can be restored into a directory, which must be missing or empty.
///
/// # Errors
///
/// Fails if the directory is not empty.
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

/// Deletes the leftovers of an interrupted restore. This is safe because the caller holds the
/// name's lock, and no member has run with the key.
fn discard(files: &dyn Files, unfinished: &Path) {
    let remove_with_key = || {
        if let Some(keys) = key_file(files, unfinished)? {
            remove(files, &keys)?;
            remove(files, &durable::temporary(&keys))?;
            sync(files, directory_of(&keys))?;
        }
        remove_all(files, unfinished, Vec::new())
    };
    if files.exists(unfinished)
        && let Err(error) = remove_with_key()
    {
        tracing::warn!(%error, "what an interrupted restore left cannot be deleted");
    }
}
