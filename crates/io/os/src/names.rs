//! Checks for file names that come from manifests, images and guests. On Windows, some names refer
//! to a drive, a device or a different file.
//!
//! Source: <https://learn.microsoft.com/en-us/windows/win32/fileio/naming-a-file>.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

/// Rejects a name, or a slash-separated path, that this system would not interpret literally. The
/// caller must handle `.` and `..`.
pub fn check(names: impl AsRef<OsStr>) -> io::Result<()> {
    if cfg!(windows)
        && let Some(name) = names
            .as_ref()
            .to_string_lossy()
            .split('/')
            .find(|name| is_special_on_windows(name))
    {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("Windows does not support the file name {name:?}"),
        ));
    }
    Ok(())
}

fn is_special_on_windows(name: &str) -> bool {
    // Device names are reserved in any case and with any extension: `nul.txt` is still `NUL`.
    let stem = name
        .split('.')
        .next()
        .unwrap_or(name)
        .trim_end_matches(' ')
        .to_ascii_uppercase();
    let port = stem
        .strip_prefix("COM")
        .or_else(|| stem.strip_prefix("LPT"))
        .and_then(|rest| rest.parse().ok());
    matches!(port, Some('0'..='9' | '¹' | '²' | '³'))
        || matches!(
            stem.as_str(),
            "AUX" | "CON" | "CONIN$" | "CONOUT$" | "NUL" | "PRN"
        )
        || name.contains(|letter| letter < ' ' || "<>:\"\\|?*".contains(letter))
        || (name.ends_with(['.', ' ']) && !matches!(name, "." | ".."))
}

/// Normalizes a name for comparison. The default file systems of macOS and Windows ignore case.
pub fn folded(name: &OsStr) -> Cow<'_, OsStr> {
    if cfg!(target_os = "linux") {
        return Cow::Borrowed(name);
    }
    // Convert both ways, because some letters, such as the Kelvin sign and the long s, map to their
    // counterparts in only one direction.
    Cow::Owned(name.to_string_lossy().to_lowercase().to_uppercase().into())
}

/// Returns a prefix for a temporary directory that no other call in a running process returns.
///
/// tempfile's random names repeat on threads whose `fastrand` has the same seed. One cluster could
/// then create a directory that another has just removed, and is about to remove again.
pub fn unique_prefix(name: &str) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{name}-{}-{number}-", std::process::id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drives_streams_devices_and_aliases_are_refused_on_windows_only() {
        for name in [
            "D:",
            "key::$DATA",
            "..\\up",
            "nul",
            "Aux .txt",
            "com1.log",
            "LPT²",
            "key.",
            ".. ",
            "a\0",
        ] {
            assert!(is_special_on_windows(name), "{name}");
            assert_eq!(
                check(format!("a/{name}/b")).is_err(),
                cfg!(windows),
                "{name}"
            );
        }
        for name in [
            "", ".", "..", "..data", "config", "com", "com10", "null.txt", "a b", "größe",
        ] {
            assert!(!is_special_on_windows(name), "{name}");
        }
    }
}
