//! The directories on which volumes are mounted, and the removal of those that a crash has left.
//!
//! Each has a file beside it, which its process keeps locked. The lock tells a dead mount from a
//! live one without a request to either, which could wait for a frozen process.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};

/// The extension of a mount point's lock file.
const LOCK: &str = "lock";

/// An empty directory. Dropping it removes it, along with whatever is mounted on it.
#[derive(Debug)]
pub(crate) struct MountPoint {
    pub(crate) path: PathBuf,
    _lock: File,
}

impl MountPoint {
    /// Creates a mount point, and removes those of processes that have died.
    pub(crate) fn create() -> io::Result<Self> {
        let parent = parent()?;
        let mut private = fs::DirBuilder::new();
        private.recursive(true).mode(0o700).create(&parent)?;
        for entry in fs::read_dir(&parent)? {
            drop(Self::abandoned(&entry?.path()));
        }
        let path = parent.join(random_name()?);
        // The file gets its name only once it is locked, or another process could remove it.
        let unlocked = path.with_extension("new");
        let lock = File::create_new(&unlocked)?;
        lock.lock()?;
        fs::rename(&unlocked, path.with_extension(LOCK))?;
        let point = Self { path, _lock: lock };
        private.create(&point.path)?;
        Ok(point)
    }

    /// Takes over the mount point that belongs to a lock file, if no process holds the lock.
    fn abandoned(lock_file: &Path) -> Option<Self> {
        if lock_file.extension()? != LOCK {
            return None;
        }
        let lock = File::open(lock_file).ok()?;
        lock.try_lock().ok()?;
        Some(Self {
            path: lock_file.with_extension(""),
            _lock: lock,
        })
    }
}

impl Drop for MountPoint {
    fn drop(&mut self) {
        // Forcing ends the connection, also for containers that still have the volume.
        let flags = MntFlags::MNT_FORCE | MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
        if umount2(&self.path, flags) == Err(Errno::EPERM) {
            // Only root may unmount. Whether the helper has succeeded shows below.
            let _ = Command::new("fusermount3")
                .args(["-u", "-z", "-q", "--"])
                .arg(&self.path)
                .stderr(Stdio::null())
                .status();
        }
        // This fails while something is mounted. The lock file then stays, for another attempt.
        let remains =
            fs::remove_dir(&self.path).is_err_and(|error| error.kind() != io::ErrorKind::NotFound);
        if !remains {
            let _ = fs::remove_file(self.path.with_extension(LOCK));
        }
    }
}

/// Returns the directory of this user's mount points. The system empties it when it boots.
fn parent() -> io::Result<PathBuf> {
    let run = if nix::unistd::geteuid().is_root() {
        PathBuf::from("/run")
    } else {
        runtime_dir().ok_or_else(|| io::Error::other("XDG_RUNTIME_DIR is not set"))?
    };
    Ok(run.join("coracle/volumes"))
}

/// Returns the runtime directory of this user's session, or else that of this process's unit.
pub(crate) fn runtime_dir() -> Option<PathBuf> {
    let of_session = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let of_unit = std::env::var_os("RUNTIME_DIRECTORY").unwrap_or_default();
    let mut all = of_session
        .into_iter()
        .chain(std::env::split_paths(&of_unit));
    all.find(|path| path.is_absolute())
}

/// Returns a file name that nobody can guess.
pub(crate) fn random_name() -> io::Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(hex::encode(bytes))
}
