//! Tolerates errors caused by a full disk. A member must still start and stop then, because its
//! owner needs it to delete the pod that filled the disk.

use std::path::Path;

use anyhow::Result;

use crate::terminal::note;

/// A disk with fewer free bytes counts as full. The log only rejects writes below this.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Returns whether the disk that holds `path` is full. The path need not exist.
pub(crate) fn is_full(path: &Path) -> bool {
    let Ok(path) = std::path::absolute(path) else {
        return false;
    };
    let found = path
        .ancestors()
        .find_map(|path| coracle_os::disk::space(path).ok());
    found.is_some_and(|disk| disk.bytes.capacity > 0 && disk.bytes.available < FREE_BYTES_MIN)
}

/// Prints a note instead of failing if the disk that holds `path` is full. `consequence` is a
/// sentence for the user.
pub(crate) fn tolerate<T>(result: Result<T>, path: &Path, consequence: &str) -> Result<Option<T>> {
    match result {
        Err(error) if is_full(path) => {
            note(&format!(
                "The disk of {} is full ({error:#}). {consequence}",
                path.display()
            ));
            Ok(None)
        }
        other => other.map(Some),
    }
}
