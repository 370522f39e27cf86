//! The space of a file system, and the calls that make names durable.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

#[cfg(windows)]
use windows_sys::Win32::Foundation;
#[cfg(windows)]
use windows_sys::Win32::Storage::FileSystem;

use crate::Amount;
#[cfg(windows)]
use crate::win32;

/// The size of a file system, and what this user may still take of it.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// Its bytes.
    pub bytes: Amount,
    /// Its inodes. A file system without a fixed number of them reports none.
    pub inodes: Amount,
}

/// The space of the file system that holds a folder.
#[cfg(unix)]
pub fn space(folder: &Path) -> io::Result<Space> {
    let found = rustix::fs::statvfs(folder)?;
    let [capacity, available] =
        [found.f_blocks, found.f_bavail].map(|blocks| blocks.saturating_mul(found.f_frsize));
    let inodes = Amount {
        capacity: found.f_files,
        available: found.f_favail,
    };
    Ok(Space {
        bytes: Amount {
            capacity,
            available,
        },
        inodes,
    })
}

/// The space of the file system that holds a folder.
#[cfg(windows)]
#[expect(
    unsafe_code,
    reason = "the standard library does not measure file systems"
)]
pub fn space(folder: &Path) -> io::Result<Space> {
    // The name of a network share must end with a separator.
    let name = win32::wide(folder.join(""));
    let mut bytes = Amount::default();
    let available = &raw mut bytes.available;
    let capacity = &raw mut bytes.capacity;
    // SAFETY: the name ends with a zero, two places take the answers, and the third is optional.
    win32::checked(unsafe {
        FileSystem::GetDiskFreeSpaceExW(name.as_ptr(), available, capacity, std::ptr::null_mut())
    })?;
    Ok(Space {
        bytes,
        inodes: Amount::default(),
    })
}

/// Opens a file or folder without any access, so that no other handle conflicts. `follows`: a link
/// stands for its target.
#[cfg(windows)]
pub fn open_for_metadata(path: &Path, follows: bool) -> io::Result<fs::File> {
    use std::os::windows::fs::OpenOptionsExt as _;

    let link = if follows {
        0
    } else {
        FileSystem::FILE_FLAG_OPEN_REPARSE_POINT
    };
    fs::OpenOptions::new()
        .access_mode(0)
        .custom_flags(FileSystem::FILE_FLAG_BACKUP_SEMANTICS | link)
        .open(path)
}

/// Makes durable which names a folder has.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    // Windows opens a folder only with this flag, and flushes only a handle that may write.
    #[cfg(windows)]
    std::os::windows::fs::OpenOptionsExt::custom_flags(
        options.write(true),
        FileSystem::FILE_FLAG_BACKUP_SEMANTICS,
    );
    match options
        .read(true)
        .open(folder)
        .and_then(|folder| folder.sync_all())
    {
        // This user may make files there but not look, or the file system knows no sync of folders:
        // none can be waited for.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::InvalidInput
            ) =>
        {
            Ok(())
        }
        #[cfg(windows)]
        Err(error)
            if win32::is_any(
                &error,
                &[
                    Foundation::ERROR_INVALID_FUNCTION,
                    Foundation::ERROR_NOT_SUPPORTED,
                ],
            ) =>
        {
            Ok(())
        }
        synced => synced,
    }
}

/// Makes a folder durable with all its contents. It can have thousands of files, so Linux syncs its
/// whole file system.
#[cfg(target_os = "linux")]
pub fn sync_tree(top: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(fs::File::open(top)?)?)
}

/// Makes a folder durable with all its contents.
#[cfg(not(target_os = "linux"))]
pub fn sync_tree(top: &Path) -> io::Result<()> {
    let mut folders = vec![top.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            match entry.file_type()? {
                kind if kind.is_dir() => folders.push(entry.path()),
                kind if kind.is_file() => flush(&entry.path())?,
                _ => {}
            }
        }
        sync_folder(&folder)?;
    }
    Ok(())
}

/// Hands a file to the drive. The sync of its folder then empties the drive's cache, which takes
/// far longer.
#[cfg(all(unix, not(target_os = "linux")))]
fn flush(file: &Path) -> io::Result<()> {
    Ok(rustix::fs::fsync(fs::File::open(file)?)?)
}

#[cfg(windows)]
fn flush(file: &Path) -> io::Result<()> {
    let before = fs::metadata(file)?.permissions();
    let mut writable = before.clone();
    #[expect(
        clippy::permissions_set_readonly_false,
        reason = "on Windows the flag gives other users no right"
    )]
    writable.set_readonly(false);
    fs::set_permissions(file, writable)?;
    let opened = fs::OpenOptions::new().write(true).open(file)?;
    opened.set_permissions(before)?;
    opened.sync_all()
}

/// Gives a file or folder another name, in the place of a file that has it.
///
/// Windows refuses while a virus scanner or kubectl has either one open, so the call tries for
/// about two seconds there.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(windows)]
    for doubling in 0..11 {
        match fs::rename(from, to) {
            Err(error)
                if win32::is_any(
                    &error,
                    &[
                        Foundation::ERROR_ACCESS_DENIED,
                        Foundation::ERROR_SHARING_VIOLATION,
                    ],
                ) =>
            {
                // Unix also replaces an empty folder.
                if !(from.is_dir() && fs::remove_dir(to).is_ok()) {
                    std::thread::sleep(std::time::Duration::from_millis(1 << doubling));
                }
            }
            renamed => return renamed,
        }
    }
    fs::rename(from, to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_with_a_read_only_file_is_synced_and_replaces_an_empty_folder() {
        let top = tempfile::tempdir().unwrap();
        let [from, to, file] = ["from", "to", "from/inner/file"].map(|name| top.path().join(name));
        fs::create_dir_all(from.join("inner"))
            .and_then(|()| fs::create_dir(&to))
            .unwrap();
        let mut permissions = fs::File::create(&file)
            .unwrap()
            .metadata()
            .unwrap()
            .permissions();
        permissions.set_readonly(true);
        fs::set_permissions(&file, permissions).unwrap();
        sync_tree(&from).unwrap();
        rename(&from, &to).unwrap();
        assert!(
            to.join("inner/file")
                .metadata()
                .unwrap()
                .permissions()
                .readonly()
        );
        assert!(sync_folder(&from).is_err() && space(&from).is_err());
        let Amount {
            capacity,
            available,
        } = space(&to).unwrap().bytes;
        assert!((1..=capacity).contains(&available));
    }
}
