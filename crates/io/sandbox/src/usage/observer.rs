//! The stream of changes and syncs that guests make in a metered directory.
//!
//! A [`Meter`](super::Meter) passes every such call through its [`Observer`], if it has one.
//! Changes to file times are not part of the stream.

use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use cap_std::fs::Metadata;

use crate::volume::Location;

/// A change that is about to be made.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FileChange<'a> {
    /// The offset of an append is the file's current length.
    Write {
        file: &'a File,
        before: &'a Metadata,
        offset: u64,
        bytes: &'a [u8],
    },
    /// Truncates or extends a file. Opening a file with `O_TRUNC` does this too.
    Resize {
        file: &'a File,
        before: &'a Metadata,
        length: u64,
    },
    /// Adds a name.
    Add(&'a Location, Addition<'a>),
    /// Moves a name, and replaces whatever has the new one.
    Rename {
        from: &'a Location,
        to: &'a Location,
    },
    /// Removes a name of any kind.
    Remove(&'a Location),
}

/// What a new name refers to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Addition<'a> {
    File,
    Directory,
    Symlink { target: &'a Path },
    Link { from: &'a Location },
}

/// The file of a call that is neither a change nor a sync.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Accessed<'a> {
    Name(&'a OsStr),
    Open(&'a File),
}

/// Makes the system calls of a change or a sync.
pub(crate) type Perform<'a> = Box<dyn FnOnce() -> io::Result<()> + 'a>;

/// Sees the changes and syncs that go through a meter. It can inspect the files before and after
/// each one, and it can refuse one by returning an error, which the guest receives.
pub(crate) trait Observer: fmt::Debug + Send + Sync {
    /// Wraps a change that fits within the limits. It may succeed only if `perform` has. The
    /// changes to one metered directory arrive one at a time, in the order in which they take
    /// effect.
    fn change(&self, change: FileChange<'_>, perform: Perform<'_>) -> io::Result<()>;

    /// Returns how many bytes of a write the guest should pass on. Fewer make it a short write.
    fn accepted_length(&self, _offset: u64, length: usize) -> usize {
        length
    }

    /// Wraps a sync of a file or a directory. It may skip `perform` if it provides durability in
    /// another way. Changes can arrive during a sync.
    fn sync(&self, file: &File, perform: Perform<'_>) -> io::Result<()>;

    /// Returns how long the guest waits before its next sync.
    fn sync_delay(&self) -> Duration;

    /// Learns that a replicated volume has failed another call, such as a read, with `EIO`.
    fn access_failed(&self, _file: Accessed<'_>) {}
}

/// Two observers. The inner one sees only what the outer one accepts, so that one must not
/// skip the `perform` of a sync.
#[derive(Debug)]
pub(super) struct Nested {
    pub(super) outer: Arc<dyn Observer>,
    pub(super) inner: Arc<dyn Observer>,
}

impl Observer for Nested {
    fn change(&self, change: FileChange<'_>, perform: Perform<'_>) -> io::Result<()> {
        let inner = || self.inner.change(change, perform);
        self.outer.change(change, Box::new(inner))
    }

    fn accepted_length(&self, offset: u64, length: usize) -> usize {
        let length = self.outer.accepted_length(offset, length);
        self.inner.accepted_length(offset, length)
    }

    fn sync(&self, file: &File, perform: Perform<'_>) -> io::Result<()> {
        let inner = || self.inner.sync(file, perform);
        self.outer.sync(file, Box::new(inner))
    }

    fn sync_delay(&self) -> Duration {
        self.outer.sync_delay() + self.inner.sync_delay()
    }

    fn access_failed(&self, file: Accessed<'_>) {
        self.outer.access_failed(file);
        self.inner.access_failed(file);
    }
}
