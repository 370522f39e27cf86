//! The calls that change a guest's disk usage, shared by all WASI versions.
//!
//! The node implements these calls instead of wasmtime, so that each one is counted and fails at a
//! limit. Every function here blocks on disk I/O.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use coracle_os::errno::{EBADF, EISDIR, ENOTDIR, EPERM};
use coracle_sandbox::replicated::ListedName;
use coracle_sandbox::usage::{FileMeter, FileReader, Meter, Position};
use wasmtime_wasi::filesystem::{Descriptor, Dir, OpenMode};

use crate::volume::{Access, Creation, Location, Mounts, Opening};

/// Returns the open file or directory behind a guest's handle.
pub(crate) fn file_of(descriptor: &Descriptor) -> &Arc<File> {
    match descriptor {
        Descriptor::File(file) => &file.file,
        Descriptor::Dir(dir) => &dir.dir,
    }
}

/// The meter that counts the changes made through one descriptor.
#[derive(Clone, Debug)]
pub(crate) enum Metered {
    /// `None` if the mount is not metered.
    Directory(Option<Meter>),
    File(FileMeter),
}

impl Metered {
    /// Creates the meter for a descriptor that was just opened in the mount of `meter`.
    pub(super) fn new(descriptor: &Descriptor, meter: Option<Meter>) -> io::Result<Self> {
        Ok(match descriptor {
            Descriptor::Dir(_) => Self::Directory(meter),
            Descriptor::File(file) => Self::File(FileMeter::new(meter.as_ref(), &file.file)?),
        })
    }

    /// Returns the meter of the descriptor's mount.
    pub(super) fn meter(&self) -> Option<&Meter> {
        match self {
            Self::Directory(meter) => meter.as_ref(),
            Self::File(file) => Some(file.meter()),
        }
    }

    /// Whether the descriptor is in a replicated volume. wasmtime must not read such a file,
    /// because it would find only zeros.
    pub(super) fn is_replicated(&self) -> bool {
        self.meter().is_some_and(Meter::is_replicated)
    }

    /// Lists this descriptor if it is a directory of a replicated volume. wasmtime would find only
    /// the names that guests have used.
    pub(super) fn list_replicated(
        &self,
        descriptor: &Descriptor,
    ) -> Option<io::Result<Vec<ListedName>>> {
        let Self::Directory(Some(meter)) = self else {
            return None;
        };
        let directory = file_of(descriptor);
        meter.on_replicated(directory, |skeleton| skeleton.list(directory))
    }

    /// Returns a reader for this descriptor, which must be a readable file.
    pub(super) fn reader(&self, descriptor: &Descriptor, offset: u64) -> io::Result<FileReader> {
        match (self, descriptor) {
            (Self::File(meter), Descriptor::File(file))
                if file.open_mode.contains(OpenMode::READ) =>
            {
                let file = Arc::clone(&file.file);
                Ok(FileReader::new(file, meter.clone(), offset))
            }
            (_, Descriptor::Dir(_)) => Err(io::Error::from_raw_os_error(EISDIR)),
            _ => Err(io::Error::from_raw_os_error(EBADF)),
        }
    }

    /// Returns a path relative to this descriptor, which must be a directory.
    pub(super) fn path(&self, descriptor: &Descriptor, path: String) -> io::Result<GuestPath> {
        match (self, descriptor) {
            (Self::Directory(meter), Descriptor::Dir(start)) => Ok(GuestPath {
                start: start.clone(),
                meter: meter.clone(),
                path,
            }),
            _ => Err(io::Error::from_raw_os_error(ENOTDIR)),
        }
    }

    /// Returns a writer for this descriptor, which must be a writable file.
    pub(super) fn writer(&self, descriptor: &Descriptor) -> io::Result<Writer> {
        match (self, descriptor) {
            (_, Descriptor::File(file)) if file.perms.write_not_permitted() => {
                Err(io::Error::from_raw_os_error(EPERM))
            }
            // The host would refuse the call, but a replicated volume changes first.
            (_, Descriptor::File(file))
                if self.is_replicated() && !file.open_mode.contains(OpenMode::WRITE) =>
            {
                Err(io::Error::from_raw_os_error(EBADF))
            }
            (Self::File(meter), Descriptor::File(file)) => Ok(Writer {
                file: Arc::clone(&file.file),
                meter: meter.clone(),
            }),
            _ => Err(io::Error::from_raw_os_error(EBADF)),
        }
    }
}

/// An open file whose writes are counted.
#[derive(Clone)]
pub(crate) struct Writer {
    file: Arc<File>,
    meter: FileMeter,
}

impl Writer {
    /// Creates a writer for a file that was just opened at `location`.
    pub(crate) fn new(location: &Location, file: &Arc<File>) -> io::Result<Self> {
        Ok(Self {
            file: Arc::clone(file),
            meter: FileMeter::new(location.meter.as_ref(), file)?,
        })
    }

    /// Returns how many bytes of a write to pass on, which is fewer for an injected short write.
    pub(super) fn accepted_length(&self, position: Position, length: usize) -> usize {
        self.meter.accepted_length(&self.file, position, length)
    }

    /// Writes all bytes or fails, and returns the offset after them.
    pub(super) fn write_at(&self, position: Position, bytes: &[u8]) -> io::Result<u64> {
        self.meter.write(&self.file, position, bytes)
    }

    pub(super) fn set_len(&self, length: u64) -> io::Result<()> {
        self.meter.set_len(&self.file, length)
    }

    #[cfg(unix)]
    pub(crate) fn set_mode(&self, mode: u32) -> io::Result<()> {
        self.meter.set_mode(&self.file, mode)
    }

    /// Returns a cursor for sequential writes, starting at `position`.
    pub(crate) fn cursor(self, position: Position) -> Cursor {
        Cursor {
            writer: self,
            position,
        }
    }
}

/// A file with the position of its next write.
pub(crate) struct Cursor {
    writer: Writer,
    position: Position,
}

impl Cursor {
    pub(super) fn move_to(&mut self, offset: u64) {
        self.position = Position::At(offset);
    }
}

impl io::Write for Cursor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A stream cannot report a short write, so only an error in the rest makes it visible.
        let accepted = self.writer.accepted_length(self.position, bytes.len());
        let (first, rest) = bytes.split_at(accepted);
        let mut end = self.writer.write_at(self.position, first)?;
        if !rest.is_empty() {
            end = self.writer.write_at(Position::At(end), rest)?;
        }
        if let Position::At(offset) = &mut self.position {
            *offset = end;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A guest's path, with the directory that it is relative to.
#[derive(Clone)]
pub(super) struct GuestPath {
    start: Dir,
    pub(super) meter: Option<Meter>,
    pub(super) path: String,
}

impl GuestPath {
    pub(super) fn locate(&self, mounts: &Mounts, access: Access) -> io::Result<Location> {
        let start = cap_std::fs::Dir::from_std_file(self.start.dir.try_clone()?);
        let read_only = self.start.perms.write_not_permitted();
        mounts.resolve(
            start,
            read_only,
            self.meter.as_ref(),
            Path::new(&self.path),
            access,
        )
    }
}

/// A file whose times wasmtime sets. If it is in a replicated volume, that changes only the
/// skeleton, so the node then passes the times on.
pub(super) enum Dated {
    Open { file: Arc<File>, meter: Meter },
    Path { path: GuestPath, access: Access },
}

impl Dated {
    /// Returns `None` if the descriptor is not in a replicated volume.
    pub(super) fn open(metered: &Metered, descriptor: &Descriptor) -> Option<Self> {
        let meter = metered.meter().filter(|meter| meter.is_replicated())?;
        Some(Self::Open {
            file: Arc::clone(file_of(descriptor)),
            meter: meter.clone(),
        })
    }

    pub(super) fn save(&self, mounts: &Mounts) -> io::Result<()> {
        match self {
            Self::Open { file, meter } => meter.save_times(file),
            Self::Path { path, access } => path.locate(mounts, *access)?.save_times(),
        }
    }
}

/// A call that adds, moves or removes a name.
pub(super) enum NameChange {
    CreateDirectory(GuestPath),
    Symlink {
        target: String,
        at: GuestPath,
    },
    Link {
        from: GuestPath,
        to: GuestPath,
        follows: bool,
    },
    Rename {
        from: GuestPath,
        to: GuestPath,
    },
    RemoveDirectory(GuestPath),
    Unlink(GuestPath),
}

impl NameChange {
    pub(super) fn execute(&self, mounts: &Mounts) -> io::Result<()> {
        let new = |path: &GuestPath| path.locate(mounts, Access::NoFollow);
        let moved = |path: &GuestPath| path.locate(mounts, Access::Move);
        match self {
            Self::CreateDirectory(at) => new(at)?.create_dir(),
            // A trailing slash names a directory, and a new link cannot be one.
            Self::Symlink { at, .. } if at.path.ends_with('/') => {
                Err(io::ErrorKind::NotFound.into())
            }
            Self::Symlink { target, at } => new(at)?.symlink(Path::new(target)),
            // wasmtime rejects this flag too.
            Self::Link { follows: true, .. } => Err(io::ErrorKind::InvalidInput.into()),
            // A trailing slash names a directory, and a hard link cannot be one.
            Self::Link { to, .. } if to.path.ends_with('/') => Err(io::ErrorKind::NotFound.into()),
            Self::Link { from, to, .. } => moved(from)?.hard_link(&new(to)?),
            Self::Rename { from, to } => moved(from)?.rename(&moved(to)?),
            Self::RemoveDirectory(at) => moved(at)?.remove_dir(),
            Self::Unlink(at) => moved(at)?.remove_file(),
        }
    }
}

/// The flags of a call that opens a path.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenRequest {
    pub(super) follows: bool,
    pub(super) creates: bool,
    pub(super) is_exclusive: bool,
    pub(super) truncates: bool,
    pub(super) wants_directory: bool,
    pub(super) reads: bool,
    /// Whether any flag for synchronous writes is set.
    pub(super) syncs: bool,
}

/// A file that [`OpenRequest::open`] has opened.
pub(super) struct OpenedFile {
    pub(super) file: File,
    pub(super) meter: Option<Meter>,
}

impl OpenRequest {
    pub(super) fn access(self) -> Access {
        // As with `O_EXCL`, an exclusive open never follows a final symbolic link.
        Access::following(self.follows && !self.is_exclusive)
    }

    /// Returns whether opening may itself change disk usage. If not, wasmtime handles the call.
    pub(super) fn changes_usage(self) -> bool {
        self.creates || self.truncates
    }

    /// Creates or truncates a file. This rejects the same flags as wasmtime.
    pub(super) fn open(self, path: &GuestPath, mounts: &Mounts) -> io::Result<OpenedFile> {
        if self.syncs {
            return Err(io::ErrorKind::Unsupported.into());
        }
        if self.wants_directory {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if path.path.ends_with('/') {
            return Err(io::Error::from_raw_os_error(EISDIR));
        }
        let creation = match (self.creates, self.is_exclusive) {
            (false, _) => Creation::Never,
            (true, false) => Creation::IfMissing,
            (true, true) => Creation::Always,
        };
        let location = path.locate(mounts, self.access())?;
        let file = location.open_for_writing(Opening {
            creation,
            truncates: self.truncates,
            reads: self.reads,
        })?;
        Ok(OpenedFile {
            file,
            meter: location.meter,
        })
    }
}
