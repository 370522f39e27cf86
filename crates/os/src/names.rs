//! File names from manifests, images and guests. On Windows some of them name a drive, a device or
//! another file.
//!
//! Source: <https://learn.microsoft.com/en-us/windows/win32/fileio/naming-a-file>.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;

/// Refuses a name, or names between slashes, that this system would not take literally. The caller
/// deals with `.` and `..`.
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

/// A name in the form for comparisons. The usual file systems of macOS and Windows ignore case.
pub fn folded(name: &OsStr) -> Cow<'_, OsStr> {
    if cfg!(target_os = "linux") {
        return Cow::Borrowed(name);
    }
    // Some letters meet their twins only in one direction, as the Kelvin sign and the long s do.
    Cow::Owned(name.to_string_lossy().to_lowercase().to_uppercase().into())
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
