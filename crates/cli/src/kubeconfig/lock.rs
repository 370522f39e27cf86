//! The lock that keeps two programs from editing a kubeconfig at once.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::disk::make_directory;

/// How many times to try locking the file. The attempts take five seconds in total.
const LOCK_TRIES: u32 = 100;
const LOCK_INTERVAL: Duration = Duration::from_millis(50);

/// The lock file next to the kubeconfig, which kubectl also takes while it edits. Without it, two
/// processes could lose each other's changes.
///
/// A killed process leaves the file behind. To detect that, Coracle marks its own lock file and
/// also locks the directory, which the OS unlocks when the process exits.
pub(super) struct Lock {
    file: PathBuf,
    _directory: Option<fs::File>,
}

impl Lock {
    /// Coracle's lock file is a symlink with this target.
    const MARK: &str = "locked-by-coracle";

    pub(super) fn take(path: &Path) -> Result<Self> {
        let what = || format!("cannot lock {}", path.display());
        let directory = path
            .parent()
            .filter(|directory| !directory.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        make_directory(directory).with_context(what)?;
        let directory = fs::File::open(directory).ok();
        let file = path.with_added_extension("lock");
        for _ in 0..LOCK_TRIES {
            let has_directory = directory
                .as_ref()
                .is_some_and(|directory| directory.try_lock().is_ok());
            match Self::make(&file, has_directory) {
                Ok(()) => {
                    return Ok(Self {
                        file,
                        _directory: directory,
                    });
                }
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                    std::thread::sleep(LOCK_INTERVAL);
                }
                Err(error) => return Err(error).with_context(what),
            }
        }
        bail!(
            "{} is locked by another program; if none is running, delete {}",
            path.display(),
            file.display()
        )
    }

    /// Creates the lock file. Only the holder of the directory lock creates a marked file, so if
    /// the holder finds one, its creator is dead and the file can be taken over.
    pub(super) fn make(file: &Path, has_directory: bool) -> std::io::Result<()> {
        if has_directory && fs::read_link(file).is_ok_and(|target| target == Path::new(Self::MARK))
        {
            return Ok(());
        }
        #[cfg(unix)]
        if has_directory && std::os::unix::fs::symlink(Self::MARK, file).is_ok() {
            return Ok(());
        }
        fs::File::create_new(file).map(drop)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.file);
    }
}
