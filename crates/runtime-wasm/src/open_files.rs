//! Open files of this process: guests leave some of them to the rest of the node, the API's connections first.

/// The most that is kept back.
#[cfg(unix)]
const KEPT_MAX: u64 = 1_024;

/// Whether only those files are left that are kept back.
///
/// A new file gets the lowest free descriptor. So guests that stop at a bound leave the higher descriptors to the node.
#[cfg(unix)]
pub(crate) fn are_scarce() -> bool {
    use std::os::fd::AsRawFd as _;

    let Some(limit) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current else { return false };
    let bound = limit - KEPT_MAX.min(limit / 8);
    // The one folder that is always there.
    std::fs::File::open("/").map_or(true, |next| u64::try_from(next.as_raw_fd()).is_ok_and(|next| next >= bound))
}

/// Elsewhere the system has no such limit.
#[cfg(not(unix))]
pub(crate) fn are_scarce() -> bool {
    false
}
