//! Archives of replicated volumes. They go straight to and from the volume's file system, so they
//! keep the owners of files even if the member does not run as root.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use coracle_base::Timestamp;
use coracle_volume::{
    Attributes, BLOCK_BYTES, FileError, FileKind, FileSystem, InodeId, Name, NewInode, Permissions,
    SetAttributes,
};
use tar::{Entry, EntryType, Header};

use super::attributes::{self, ExtendedAttributes};
use super::contents::Checksum;
use super::entries::Reader;
use super::source::{Data, Facts, Inode, Names, Source};
use super::{FILES, SUMMARY, Summary, incomplete, pack_with, read_summary, verify};

/// Like [`super::pack`], for a replicated volume.
pub(crate) fn export(volume: &dyn FileSystem, out: &mut dyn Write) -> io::Result<Summary> {
    pack_with(Ok(&Files(volume)), out, Checksum::new())
}

/// Replaces a volume's files with those of an archive, rereads them to verify them, and makes them
/// durable. After a failure, the volume is empty unless it cannot be written.
pub(crate) fn import(archive: impl Read, volume: &dyn FileSystem) -> io::Result<Summary> {
    let files = Files(volume);
    files.clear().map_err(failed)?;
    // A part of the files is of no use, and would keep its space on every copy.
    let summary = files.fill(archive).inspect_err(|_| {
        let _ = files.clear();
    })?;
    volume.confirm().map_err(failed)?;
    Ok(summary)
}

#[derive(Clone, Copy)]
pub(crate) struct Files<'a>(pub(crate) &'a dyn FileSystem);

struct OpenFile<'a> {
    volume: &'a dyn FileSystem,
    inode: InodeId,
}

/// The attributes that a directory gets after its contents, which would change its time.
struct Deferred {
    directory: InodeId,
    attributes: SetAttributes,
}

impl Files<'_> {
    /// Removes everything below the root.
    fn clear(self) -> Result<(), FileError> {
        let mut directories = vec![InodeId::ROOT];
        let mut found = Vec::new();
        while let Some(directory) = directories.pop() {
            for entry in self.0.list(directory)? {
                if entry.kind == FileKind::Directory {
                    directories.push(entry.inode);
                }
                found.push((directory, entry));
            }
        }
        // Each entry was found after its directory.
        for (directory, entry) in found.into_iter().rev() {
            let name = Name {
                directory,
                name: &entry.name,
            };
            match entry.kind {
                FileKind::Directory => self.0.remove_directory(name)?,
                _ => self.0.unlink(name)?,
            }
        }
        Ok(())
    }

    fn fill(self, archive: impl Read) -> io::Result<Summary> {
        let mut reader = Reader::new(archive);
        let mut summary = None;
        let mut has_sparse_files = false;
        let mut deferred = Vec::new();
        for entry in reader.entries()? {
            let mut entry = entry?;
            let path = entry.path_bytes().into_owned();
            if path == SUMMARY.as_bytes() {
                summary = Some(read_summary(entry)?);
                continue;
            }
            let extended = attributes::of_entry(&mut entry)?;
            attributes::check_has_none(&String::from_utf8_lossy(&path), &extended)?;
            has_sparse_files |= entry.header().entry_type().is_gnu_sparse();
            let added = self.add(&path, &mut entry).map_err(|error| {
                io::Error::other(format!("{}: {error}", String::from_utf8_lossy(&path)))
            })?;
            deferred.extend(added);
        }
        for later in deferred {
            let set = self.0.set_attributes(later.directory, later.attributes);
            set.map_err(failed)?;
        }
        let summary = summary.ok_or_else(incomplete)?;
        verify(&self, summary, has_sparse_files)
    }

    fn add(self, path: &[u8], entry: &mut Entry<'_, impl Read>) -> io::Result<Option<Deferred>> {
        let kind = entry.header().entry_type();
        let attributes = attributes_of(entry.header())?;
        let mut names = names_in(path)?;
        let Some(name) = names.pop() else {
            let root = Deferred {
                directory: InodeId::ROOT,
                attributes,
            };
            return kind.is_dir().then_some(Some(root)).ok_or_else(incomplete);
        };
        let directory = self.resolve(names)?.inode;
        let name = Name { directory, name };
        let target = Bytes::from(entry.link_name_bytes().unwrap_or_default().into_owned());
        let new = match kind {
            EntryType::Link => {
                let first = self.resolve(names_in(&target)?)?.inode;
                self.0.link(first, name).map_err(failed)?;
                return Ok(None);
            }
            EntryType::Directory => NewInode::Directory,
            EntryType::Symlink => NewInode::Symlink { target },
            _ => NewInode::File,
        };
        let is_file = new == NewInode::File;
        let private = Permissions {
            mode: 0o700,
            uid: 0,
            gid: 0,
        };
        let inode = self.0.create(name, new, private).map_err(failed)?.inode;
        if kind.is_dir() {
            return Ok(Some(Deferred {
                directory: inode,
                attributes,
            }));
        }
        if is_file {
            // Set the length first, so that a file that is too long fails before it is read.
            let length = SetAttributes {
                length: Some(entry.size()),
                ..SetAttributes::default()
            };
            self.0.set_attributes(inode, length).map_err(failed)?;
            self.write(inode, entry)?;
        }
        self.0.set_attributes(inode, attributes).map_err(failed)?;
        Ok(None)
    }

    fn write(self, inode: InodeId, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        let is_sparse = entry.header().entry_type().is_gnu_sparse();
        let length = entry.size();
        let mut buffer = vec![0; length.min(BLOCK_BYTES as u64) as usize];
        for offset in (0..length).step_by(BLOCK_BYTES) {
            let block = &mut buffer[..(length - offset).min(BLOCK_BYTES as u64) as usize];
            entry.read_exact(block)?;
            // The tar library returns holes as zeros. A block takes space up to its last write.
            let end = if !is_sparse {
                block.len()
            } else if *block == ZEROS[..block.len()] {
                continue;
            } else {
                let last = block.iter().rposition(|byte| *byte != 0);
                last.map_or(0, |last| last + 1)
            };
            self.0.write(inode, offset, &block[..end]).map_err(failed)?;
        }
        Ok(())
    }

    /// Looks up names from the root. It never follows a symbolic link, and `..` is an error.
    fn resolve<'a>(self, names: impl IntoIterator<Item = &'a [u8]>) -> io::Result<Attributes> {
        let mut found = self.0.attributes(InodeId::ROOT).map_err(failed)?;
        for name in names {
            let directory = found.inode;
            found = self.0.lookup(Name { directory, name }).map_err(failed)?;
        }
        Ok(found)
    }

    fn find(self, path: &Path) -> io::Result<Attributes> {
        let names = path.iter().map(std::ffi::OsStr::as_encoded_bytes);
        self.resolve(names.filter(|name| *name != b"."))
    }
}

impl Source for Files<'_> {
    fn facts(&self, path: &Path) -> io::Result<Facts> {
        let found = self.find(path)?;
        let time = |time: Timestamp| {
            let nanos = u64::try_from(time.as_nanos()).unwrap_or_default();
            SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos)
        };
        Ok(Facts {
            kind: match found.kind {
                FileKind::File => Some(EntryType::Regular),
                FileKind::Directory => Some(EntryType::Directory),
                FileKind::Symlink => Some(EntryType::Symlink),
                FileKind::Pipe | FileKind::Socket => None,
            },
            length: found.length,
            modified: time(found.modified),
            changed: time(found.changed),
            number: found.inode.0,
            mode: found.permissions.mode,
            user: found.permissions.uid,
            group: found.permissions.gid,
            inode: (found.links > 1).then_some(Inode {
                device: 0,
                number: found.inode.0,
            }),
            has_holes: found.allocated < found.length,
        })
    }

    fn names(&self, directory: &Path) -> io::Result<Names<'_>> {
        let entries = self.0.list(self.find(directory)?.inode).map_err(failed)?;
        Ok(Box::new(
            entries.into_iter().map(|entry| os_string(&entry.name)),
        ))
    }

    fn link_target(&self, path: &Path) -> io::Result<PathBuf> {
        let target = self.0.read_link(self.find(path)?.inode).map_err(failed)?;
        os_string(&target).map(PathBuf::from)
    }

    fn data(&self, path: &Path) -> io::Result<Box<dyn Data + '_>> {
        Ok(Box::new(OpenFile {
            volume: self.0,
            inode: self.find(path)?.inode,
        }))
    }

    fn own_user(&self) -> u32 {
        0
    }

    fn attributes(&self, _: &Path) -> io::Result<ExtendedAttributes> {
        Ok(ExtendedAttributes::new())
    }
}

impl Data for OpenFile<'_> {
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.volume.next_data(self.inode, offset).map_err(failed)
    }

    fn read_range(&self, range: Range<u64>, into: &mut Vec<u8>) -> io::Result<()> {
        into.resize((range.end - range.start) as usize, 0);
        let length = self.volume.read(self.inode, range.start, into);
        into.truncate(length.map_err(failed)?);
        Ok(())
    }
}

/// Splits an entry's path into its names below [`FILES`].
fn names_in(path: &[u8]) -> io::Result<Vec<&[u8]>> {
    let names = path.split(|byte| *byte == b'/');
    let mut names = names.filter(|name| !matches!(*name, b"" | b"."));
    if names.next() != Some(FILES.as_bytes()) {
        return Err(io::Error::other("it is not among the volume's files"));
    }
    Ok(names.collect())
}

fn attributes_of(header: &Header) -> io::Result<SetAttributes> {
    let id = |id: u64| u32::try_from(id).map_err(io::Error::other);
    let seconds = i64::try_from(header.mtime()?).unwrap_or(i64::MAX);
    Ok(SetAttributes {
        mode: Some(header.mode()? & 0o7777),
        uid: Some(id(header.uid()?)?),
        gid: Some(id(header.gid()?)?),
        modified: Some(Timestamp::from_secs(seconds)),
        ..SetAttributes::default()
    })
}

/// Converts an error. Its kind is never `NotFound`, because no file may be left out silently.
fn failed(error: FileError) -> io::Error {
    match error {
        FileError::Damaged => io::Error::new(io::ErrorKind::InvalidData, error),
        FileError::Full => io::Error::other("the claim, or the disk of one of its nodes, is full"),
        _ => io::Error::other(error),
    }
}

#[cfg(unix)]
#[expect(clippy::unnecessary_wraps, reason = "it fails on other systems")]
pub(super) fn os_string(bytes: &[u8]) -> io::Result<OsString> {
    Ok(std::os::unix::ffi::OsStringExt::from_vec(bytes.to_vec()))
}

#[cfg(not(unix))]
pub(super) fn os_string(bytes: &[u8]) -> io::Result<OsString> {
    let text = std::str::from_utf8(bytes).map_err(io::Error::other)?;
    Ok(text.into())
}
