//! Refuses nested mounts that WASI cannot enforce.
//!
//! On Linux, mounting a directory read-only over itself protects that part of a writable mount. A
//! guest chooses by itself which mount a path starts from, so it could write through the outer one.
//! For the same reason, a mount cannot hide the files of another.

use std::path::Path;

use super::error::PodError;
use crate::volume::Preopen;

/// How deep a covered directory is searched for files. Empty directories may be mount points.
const DEPTH_MAX: u8 = 8;

/// Fails if a mount is meant to protect or to hide a part of another. This blocks.
pub(super) fn check(preopens: &[Preopen]) -> Result<(), PodError> {
    for inner in preopens.iter().filter(|preopen| preopen.read_only) {
        let mut writable = preopens.iter().filter(|preopen| !preopen.read_only);
        if let Some(outer) = writable.find(|outer| covers_itself(inner, outer)) {
            return Err(PodError::ReadOnlyPart {
                inner: inner.guest.clone(),
                outer: outer.guest.clone(),
            });
        }
    }
    for inner in preopens {
        if let Some(outer) = preopens.iter().find(|outer| hides_files(inner, outer)) {
            return Err(PodError::HiddenPart {
                inner: inner.guest.clone(),
                outer: outer.guest.clone(),
            });
        }
    }
    Ok(())
}

/// Returns whether the volume `outer` has other files at the path where `inner` is mounted. The
/// root does not count, because a mount often replaces an image's defaults.
fn hides_files(inner: &Preopen, outer: &Preopen) -> bool {
    let Ok(rest) = Path::new(&inner.guest).strip_prefix(&outer.guest) else {
        return false;
    };
    if outer.guest == "/" || rest.as_os_str().is_empty() || covers_itself(inner, outer) {
        return false;
    }
    has_files(&outer.directory.host.join(rest), DEPTH_MAX)
}

fn has_files(directory: &Path, depth: u8) -> bool {
    let mut entries = directory.read_dir().into_iter().flatten().flatten();
    entries.any(|entry| {
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        !is_directory || depth == 0 || has_files(&entry.path(), depth - 1)
    })
}

/// Returns whether `outer` has the directory of `inner` at the path where that is mounted.
fn covers_itself(inner: &Preopen, outer: &Preopen) -> bool {
    let Ok(rest) = Path::new(&inner.guest).strip_prefix(&outer.guest) else {
        return false;
    };
    let Ok(covered) = outer.directory.host.join(rest).canonicalize() else {
        return false;
    };
    let mounted = inner.directory.host.canonicalize();
    mounted.is_ok_and(|mounted| mounted == covered)
}
