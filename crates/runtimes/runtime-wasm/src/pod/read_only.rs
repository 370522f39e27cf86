//! Refuses read-only mounts that WASI cannot enforce.
//!
//! On Linux, mounting a directory read-only over itself protects that part of a writable mount. A
//! guest chooses by itself which mount a path starts from, so it could write through the outer one.

use std::path::Path;

use super::error::PodError;
use crate::volume::Preopen;

/// Fails if a read-only mount is meant to protect a part of a writable one. This blocks.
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
    Ok(())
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
