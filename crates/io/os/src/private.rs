//! Files and directories that only the current user may open. Unix enforces this with the file
//! mode, and Windows with an access control list.
//!
//! New files are created private rather than restricted afterwards, because a handle that another
//! user opened in between would stay valid.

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

/// Creates a private file for writing. Fails if the path already exists.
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
    // `OpenOptions` cannot set a security descriptor, so create the file separately.
    #[cfg(windows)]
    match create_new(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => options.open(path),
    }
}

/// Creates a private directory. Its parent must exist.
pub fn create_dir(path: &Path) -> io::Result<()> {
    #[cfg(unix)]
    return std::fs::DirBuilder::new().mode(0o700).create(path);
    #[cfg(windows)]
    windows::create_dir(path)
}

/// Makes an existing directory private. On Windows this covers only contents created afterwards.
pub fn restrict_dir(path: &Path) -> io::Result<()> {
    #[cfg(unix)]
    return std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700));
    #[cfg(windows)]
    windows::restrict_dir(path)
}
