//! What all parts of a repository need of the file system.

use std::path::Path;
use std::{fs, io};

use coracle_disk::write_pieces;
use ring::digest::{SHA256, digest};

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Durably creates a directory whose parent exists.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| {
            path.parent()
                .map_or(Ok(()), coracle_os::disk::sync_directory)
        }),
    }
}

/// restic names every file after its digest.
pub(super) fn name_of(contents: &[u8]) -> String {
    hex::encode(digest(&SHA256, contents))
}

/// Durably adds a file to a directory of a repository, and returns its name. Some programs do not
/// copy empty directories, so it creates that one.
pub(super) fn add_file(directory: &Path, contents: Vec<u8>) -> io::Result<String> {
    create_directory(directory)?;
    let name = name_of(&contents);
    write_pieces(
        &directory.join(&name),
        &mut [Ok(contents.into())].into_iter(),
    )?;
    Ok(name)
}
