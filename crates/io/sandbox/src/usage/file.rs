//! Reads and counted writes of an open file.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use cap_std::fs::Metadata;

use super::budget::OpenInode;
use super::ledger::{Meter, cost, cost_of_length};
use super::observer::{Accessed, FileChange};
use crate::replicated::VolumeFile;

/// Where a write begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// At this offset in bytes.
    At(u64),
    /// At the end of the file.
    End,
}

/// The meter of one descriptor. It does not keep the descriptor open, so each call takes it as an
/// argument.
#[derive(Clone, Debug)]
pub struct FileMeter {
    meter: Meter,
    inode: Arc<OpenInode>,
    /// The file's data, if the descriptor belongs to a skeleton.
    volume_file: Option<Arc<VolumeFile>>,
}

impl FileMeter {
    /// Registers a new descriptor in the directory of `meter`. Read-only descriptors count too,
    /// because they also keep an unlinked file on disk.
    ///
    /// # Errors
    ///
    /// Fails if the file's metadata cannot be read, or if its replicated volume is unavailable.
    pub fn new(meter: Option<&Meter>, file: &Arc<File>) -> io::Result<Self> {
        // Do not meter pipes: they take no space, and a write to one could hold the directory's
        // lock forever.
        let found = Metadata::from_file(file)?;
        let meter = meter.filter(|_| found.is_file());
        let meter = meter.cloned().unwrap_or_default();
        let inode = meter.opened(file)?;
        let volume_file = meter
            .on_replicated(file, |skeleton| skeleton.contents.open(&found))
            .transpose()?;
        Ok(Self {
            meter,
            inode,
            volume_file,
        })
    }

    /// The meter of the file's directory.
    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    /// Returns how many bytes of a write at this position to pass to [`Self::write`]. That is all
    /// of them, unless an injected fault makes it a short write.
    pub fn accepted_length(&self, file: &File, position: Position, length: usize) -> usize {
        // A replicated volume has no such faults, so spare it the system call.
        let (Some(observer), None) = (&self.meter.observer, &self.volume_file) else {
            return length;
        };
        let offset = match position {
            Position::At(offset) => Ok(offset),
            Position::End => file.metadata().map(|found| found.len()),
        };
        offset.map_or(length, |offset| observer.accepted_length(offset, length))
    }

    /// Writes all bytes, and returns the offset after them.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::StorageFull`], without writing anything, if the bytes would exceed
    /// a limit. Any other error comes from the operating system.
    pub fn write(&self, file: &File, position: Position, bytes: &[u8]) -> io::Result<u64> {
        let start = |length: u64| match position {
            Position::At(offset) => offset,
            Position::End => length,
        };
        let end = |length: u64| start(length).saturating_add(bytes.len() as u64);
        // An empty write never extends a file, whatever its offset.
        let new_length = |length: u64| {
            if bytes.is_empty() {
                length
            } else {
                length.max(end(length))
            }
        };
        let write = |before: &Metadata| {
            let length = before.len();
            let offset = start(length);
            let change = FileChange::Write {
                file,
                before,
                offset,
                bytes,
            };
            self.meter.perform(change, || match position {
                // The observer has written the data. A skeleton needs only the length and the time.
                _ if self.volume_file.is_some() => {
                    if new_length(length) > length {
                        file.set_len(new_length(length))
                    } else {
                        file.set_modified(SystemTime::now())
                    }
                }
                Position::At(_) => write_at(file, bytes, offset),
                Position::End => append(file, bytes, length),
            })
        };
        self.change(file, new_length, write).map(end)
    }

    /// Truncates or extends the file.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::write`].
    pub fn set_len(&self, file: &File, length: u64) -> io::Result<()> {
        let resize = |before: &Metadata| {
            let change = FileChange::Resize {
                file,
                before,
                length,
            };
            self.meter.perform(change, || file.set_len(length))
        };
        self.change(file, |_| length, resize).map(drop)
    }

    /// Sets the file's permission bits.
    #[cfg(unix)]
    pub fn set_mode(&self, file: &File, mode: u32) -> io::Result<()> {
        use std::os::unix::fs::PermissionsExt as _;

        match &self.volume_file {
            Some(volume_file) => volume_file.set_mode(file, mode),
            None => file.set_permissions(std::fs::Permissions::from_mode(mode)),
        }
    }

    /// Runs `work` if the new length fits within the limits. `new_length` receives the current
    /// length, which is also returned.
    fn change(
        &self,
        file: &File,
        new_length: impl FnOnce(u64) -> u64,
        work: impl FnOnce(&Metadata) -> io::Result<()>,
    ) -> io::Result<u64> {
        let mut change = self.meter.begin();
        let before = Metadata::from_file(file)?;
        let expected = cost_of_length(new_length(before.len()));
        let growth = expected.minus(cost(&before)).bytes;
        if growth > 0 {
            change.reserve(growth)?;
        }
        let result = work(&before);
        // Record the actual size even after an error, because a failed write may have been partial.
        if expected != cost(&before) {
            change.record_resize(&self.inode, &before, &Metadata::from_file(file)?);
        }
        result.map(|()| before.len())
    }
}

/// Reads an open file from an offset on, wherever its data is.
#[derive(Clone, Debug)]
pub struct FileReader {
    file: Arc<File>,
    meter: FileMeter,
    offset: u64,
}

impl FileReader {
    pub fn new(file: Arc<File>, meter: FileMeter, offset: u64) -> Self {
        Self {
            file,
            meter,
            offset,
        }
    }

    pub fn metadata(&self) -> io::Result<std::fs::Metadata> {
        self.file.metadata()
    }

    /// Sets the offset of the next read.
    pub fn move_to(&mut self, offset: u64) {
        self.offset = offset;
    }
}

impl io::Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = match &self.meter.volume_file {
            Some(volume_file) => {
                let read = volume_file.read(self.offset, buffer);
                self.meter
                    .meter
                    .observe_access(Accessed::Open(&self.file), read)?
            }
            None => read_at(&self.file, buffer, self.offset)?,
        };
        self.offset += count as u64;
        Ok(count)
    }
}

#[cfg(unix)]
fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    std::os::unix::fs::FileExt::read_at(file, buffer, offset)
}

#[cfg(windows)]
fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_read(file, buffer, offset)
}

#[cfg(unix)]
fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    std::os::unix::fs::FileExt::write_all_at(file, bytes, offset)
}

/// Lets the OS find the end of the file, because a process outside the node may be appending to it
/// too.
#[cfg(unix)]
fn append(mut file: &File, bytes: &[u8], _length: u64) -> io::Result<()> {
    use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

    let flags = fcntl_getfl(file)?;
    fcntl_setfl(file, flags | OFlags::APPEND)?;
    let written = io::Write::write_all(&mut file, bytes);
    fcntl_setfl(file, flags)?;
    written
}

#[cfg(windows)]
fn write_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let count = std::os::windows::fs::FileExt::seek_write(file, bytes, offset)?;
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        bytes = &bytes[count..];
        offset += count as u64;
    }
    Ok(())
}

#[cfg(windows)]
fn append(file: &File, bytes: &[u8], length: u64) -> io::Result<()> {
    write_at(file, bytes, length)
}
