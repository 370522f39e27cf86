//! Files and folders that only this user may open: by their mode on Unix, and by an access control
//! list on Windows.
//!
//! A new one is private from its first moment, because another user's handle would outlast a later
//! change.

#[cfg(windows)]
mod windows;

use std::fs::{File, OpenOptions};
use std::io;
#[cfg(unix)]
use std::os::unix::fs::DirBuilderExt as _;
#[cfg(unix)]
use std::os::unix::fs::OpenOptionsExt as _;
#[cfg(unix)]
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Creates a file for writing. It fails if the name exists.
pub fn create_new(path: &Path) -> io::Result<File> {
    #[cfg(unix)]
    return OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    #[cfg(windows)]
    windows::create_new(path)
}

/// Opens a file, and creates it if it is missing. An existing file keeps its contents and its
/// permissions.
pub fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    #[cfg(unix)]
    return options.create(true).truncate(false).mode(0o600).open(path);
    #[cfg(windows)]
    match create_new(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => options.open(path),
    }
}

/// Creates a folder in an existing one.
pub fn create_dir(path: &Path) -> io::Result<()> {
    #[cfg(unix)]
    return std::fs::DirBuilder::new().mode(0o700).create(path);
    #[cfg(windows)]
    windows::create_dir(path)
}

/// Makes an existing folder private. On Windows that covers only its later contents.
pub fn restrict_dir(path: &Path) -> io::Result<()> {
    #[cfg(unix)]
    return std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700));
    #[cfg(windows)]
    windows::restrict_dir(path)
}
