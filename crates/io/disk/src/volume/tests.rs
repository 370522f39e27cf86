//! Compares the file system of a volume with a directory on Linux. This needs files, so it cannot
//! be in the pure crate that implements the file system.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, symlink};
use std::path::Path;

use coracle_base::Rng;
use coracle_volume::{
    FileError, FileKind, FileSystem as _, InodeId, MemoryVolume, Name, NewInode, Permissions,
    SetAttributes,
};

const PERMISSIONS: Permissions = Permissions {
    mode: 0o700,
    uid: 0,
    gid: 0,
};
/// The target of every symbolic link. Nothing has that name, so no path resolves through a link.
const TARGET: &str = "nowhere";

/// A file that is open in both file systems, and may have lost its name.
struct Open {
    local: fs::File,
    inode: InodeId,
}

fn any_path(rng: &mut Rng) -> String {
    let depth = [1, 1, 2, 2, 3][rng.below(5) as usize];
    let names: Vec<&str> = (0..depth)
        .map(|_| ["a", "b", "c"][rng.below(3) as usize])
        .collect();
    names.join("/")
}

/// Resolves all of a path but its last name, as the kernel does before an operation.
fn resolve<'a>(volume: &MemoryVolume, path: &'a str) -> Result<Name<'a>, FileError> {
    let (directory, name) = match path.rsplit_once('/') {
        None => (InodeId::ROOT, path),
        Some((parent, name)) => {
            let parent = volume.lookup(resolve(volume, parent)?)?;
            match parent.kind {
                FileKind::Directory => (parent.inode, name),
                FileKind::File | FileKind::Pipe | FileKind::Socket => {
                    return Err(FileError::NotDirectory);
                }
                FileKind::Symlink => return Err(FileError::NotFound),
            }
        }
    };
    let name = name.as_bytes();
    Ok(Name { directory, name })
}

fn translate(error: io::Error) -> FileError {
    match error.kind() {
        ErrorKind::NotFound => FileError::NotFound,
        ErrorKind::AlreadyExists => FileError::Exists,
        ErrorKind::NotADirectory => FileError::NotDirectory,
        ErrorKind::IsADirectory => FileError::IsDirectory,
        ErrorKind::DirectoryNotEmpty => FileError::NotEmpty,
        ErrorKind::InvalidInput => FileError::Invalid,
        ErrorKind::PermissionDenied => FileError::NotPermitted,
        _ => panic!("{error}"),
    }
}

/// Changes names in both file systems, and compares the results.
fn change_names(rng: &mut Rng, top: &Path, volume: &MemoryVolume, open: &mut Vec<Open>) {
    let path = any_path(rng);
    let other = any_path(rng);
    let local = top.join(&path);
    let name = resolve(volume, &path);
    let create = |new| volume.create(name?, new, PERMISSIONS);
    let choice = rng.below(10);
    let (expected, found) = match choice {
        0 | 1 => (fs::create_dir(local), create(NewInode::Directory).map(drop)),
        2 | 3 => {
            let created = create(NewInode::File);
            let opened = fs::File::create_new(local).map(|local| {
                let inode = created.unwrap().inode;
                volume.retain(inode).unwrap();
                open.push(Open { local, inode });
            });
            (opened, created.map(drop))
        }
        4 => {
            let target = TARGET.into();
            let created = create(NewInode::Symlink { target });
            (symlink(TARGET, local), created.map(drop))
        }
        5 => {
            let source = name.and_then(|name| volume.lookup(name));
            let linked = source.and_then(|it| volume.link(it.inode, resolve(volume, &other)?));
            (fs::hard_link(local, top.join(&other)), linked.map(drop))
        }
        6 => (
            fs::remove_file(local),
            name.and_then(|name| volume.unlink(name)),
        ),
        7 => (
            fs::remove_dir(local),
            name.and_then(|name| volume.remove_directory(name)),
        ),
        _ => (
            fs::rename(local, top.join(&other)),
            name.and_then(|name| volume.rename(name, resolve(volume, &other)?)),
        ),
    };
    let expected = expected.map_err(translate);
    assert_eq!(found, expected, "operation {choice} on {path}, {other}");
}

fn change_contents(rng: &mut Rng, volume: &MemoryVolume, file: &Open) {
    let offset = rng.below(150_000);
    if rng.below(3) == 0 {
        file.local.set_len(offset).unwrap();
        let changes = SetAttributes {
            length: Some(offset),
            ..SetAttributes::default()
        };
        volume.set_attributes(file.inode, changes).unwrap();
    } else {
        let bytes = rng.uuid().repeat(rng.below(2_000) as usize);
        file.local.write_all_at(bytes.as_bytes(), offset).unwrap();
        volume.write(file.inode, offset, bytes.as_bytes()).unwrap();
    }
    let mut expected = vec![0; file.local.metadata().unwrap().len() as usize];
    file.local.read_exact_at(&mut expected, 0).unwrap();
    assert!(contents(volume, file.inode) == expected);
}

fn contents(volume: &MemoryVolume, inode: InodeId) -> Vec<u8> {
    let mut bytes = vec![1; 300_000];
    let length = volume.read(inode, 0, &mut bytes).unwrap();
    bytes.truncate(length);
    bytes
}

fn compare(local: &Path, volume: &MemoryVolume, directory: InodeId) {
    let entries = volume.list(directory).unwrap();
    assert_eq!(entries.len(), fs::read_dir(local).unwrap().count());
    for entry in entries {
        let path = local.join(std::str::from_utf8(&entry.name).unwrap());
        let expected = fs::symlink_metadata(&path).unwrap();
        if entry.kind == FileKind::Directory {
            assert_eq!(volume.parent(entry.inode), Ok(directory));
            compare(&path, volume, entry.inode);
            continue;
        }
        let found = volume.attributes(entry.inode).unwrap();
        assert_eq!(u64::from(found.links), expected.nlink());
        assert_eq!(found.length, expected.len());
        assert_eq!(entry.kind == FileKind::Symlink, expected.is_symlink());
        if expected.is_file() {
            assert!(contents(volume, entry.inode) == fs::read(path).unwrap());
        }
    }
}

#[test]
fn random_operations_have_the_same_results_as_in_a_local_directory() {
    for seed in 0..30 {
        let mut rng = Rng::seeded(seed);
        let top = tempfile::tempdir().unwrap();
        let volume = MemoryVolume::with_capacity(1 << 30);
        let mut open: Vec<Open> = Vec::new();
        for _ in 0..400 {
            let index = rng.below(open.len() as u64 + 1) as usize;
            match rng.below(20) {
                0 => volume.sync().unwrap(),
                1 => volume.checkpoint(),
                2 if index < open.len() => volume.release(open.swap_remove(index).inode),
                3..6 if index < open.len() => change_contents(&mut rng, &volume, &open[index]),
                _ => change_names(&mut rng, top.path(), &volume, &mut open),
            }
        }
        compare(top.path(), &volume, InodeId::ROOT);
    }
}
