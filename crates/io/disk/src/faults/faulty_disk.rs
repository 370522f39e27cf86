//! An in-memory file system that loses data as a real one does: unsynced bytes, unsynced directory
//! entries, and the pages of a failed sync.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use coracle_base::Rng;
use parking_lot::Mutex;

use super::bytes::Bytes;
use super::names::Names;
use crate::files::{Access, File, Files, Lock};

/// A fault that can be injected into an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The process dies in the middle of the operation.
    End,
    /// Only the next sync fails.
    Sync,
    /// The disk is full from now on. Even an overwrite may fail, because not every file system
    /// writes in place.
    Full,
    /// The disk is full from now on, but existing bytes can be overwritten.
    NoSpace,
    /// The file system has hit an error and is read-only from now on.
    ReadOnly,
}

/// The simulated disk. Clones share their state.
#[derive(Clone)]
pub(crate) struct FaultyDisk(Arc<Mutex<State>>);

struct State {
    rng: Rng,
    /// The inodes, indexed by number. `None` is a directory, and the first one is the root.
    nodes: Vec<Option<Bytes>>,
    names: Names,
    locks: BTreeSet<PathBuf>,
    /// Counts process starts. Handles of an earlier process have no effect.
    process: u64,
    operations: u64,
    fault: Option<(u64, Fault)>,
    condition: Option<Fault>,
    /// The number of bytes that a full disk still accepts.
    free_bytes: u64,
}

impl fmt::Debug for FaultyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultyDisk").finish_non_exhaustive()
    }
}

impl FaultyDisk {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng: Rng::seeded(seed),
            nodes: vec![None],
            names: Names::default(),
            locks: BTreeSet::new(),
            process: 0,
            operations: 0,
            fault: None,
            condition: None,
            free_bytes: 0,
        })))
    }

    pub(crate) fn files(&self) -> Arc<dyn Files> {
        Arc::new(self.clone())
    }

    /// Injects a fault after this many further operations that change the disk.
    pub(crate) fn fail_at(&self, operation: u64, fault: Fault) {
        let mut state = self.0.lock();
        state.fault = Some((state.operations + operation, fault));
    }

    /// Frees a full disk.
    pub(crate) fn free_space(&self) {
        self.0.lock().condition = None;
    }

    /// Returns the number of operations that have changed the disk.
    pub(super) fn operations(&self) -> u64 {
        self.0.lock().operations
    }

    /// The active fault, if any.
    pub(super) fn condition(&self) -> Option<Fault> {
        self.0.lock().condition
    }

    /// Simulates a process restart. The page cache keeps the old process's unsynced writes.
    pub(crate) fn begin_process(&self) {
        let state = &mut *self.0.lock();
        for file in state.nodes.iter_mut().flatten() {
            file.evict(&mut state.rng);
        }
        state.begin();
    }

    /// Simulates a power failure followed by a restart.
    pub(crate) fn cut_power(&self) {
        let state = &mut *self.0.lock();
        let survival_tenths = [0, 1, 5, 9, 10][state.rng.below(5) as usize];
        for file in state.nodes.iter_mut().flatten() {
            file.lose(&mut state.rng, survival_tenths);
        }
        state.names.lose(&mut state.rng, survival_tenths);
        state.begin();
    }

    /// Returns a file's contents as a read would see them.
    pub(crate) fn bytes(&self, path: &Path) -> Vec<u8> {
        let state = self.0.lock();
        let node = state.find(path).expect("the file is there");
        state.nodes[node]
            .as_ref()
            .expect("it is a file")
            .now
            .clone()
    }

    /// Durably replaces a file's contents, bypassing any faults.
    pub(crate) fn put(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.0.lock();
        let node = state.find(path).expect("the file is there");
        state.nodes[node] = Some(Bytes::durable(bytes));
    }
}

impl State {
    fn begin(&mut self) {
        self.process += 1;
        self.locks.clear();
        self.fault = None;
        self.condition = None;
        // All handles died with the process, so the contents of unlinked files can be freed.
        let named = self.names.nodes();
        for (_, file) in self
            .nodes
            .iter_mut()
            .enumerate()
            .filter(|(node, _)| !named.contains(node))
        {
            *file = file.take().map(|_| Bytes::default());
        }
    }

    /// Counts an operation that changes the disk, and triggers a fault that is due. Returns
    /// `Ok(true)` if the process dies in the middle of the operation.
    fn enter(&mut self) -> io::Result<bool> {
        if self.condition == Some(Fault::End) {
            return Err(io::Error::other("the process has ended"));
        }
        self.operations += 1;
        if let Some((_, fault)) = self.fault.take_if(|(at, _)| *at <= self.operations) {
            self.condition = Some(fault);
            self.free_bytes = self.rng.below(1_000);
            if fault == Fault::End {
                return Ok(true);
            }
        }
        if self.condition == Some(Fault::ReadOnly) {
            Err(ErrorKind::ReadOnlyFilesystem.into())
        } else {
            Ok(false)
        }
    }

    /// Like [`Self::enter`], but for an atomic operation. The process may die before or after it.
    fn enter_whole(&mut self) -> io::Result<()> {
        if self.enter()? && self.rng.below(2) == 0 {
            Err(io::Error::other("the process has ended"))
        } else {
            Ok(())
        }
    }

    /// Returns whether an attempt to allocate space fails.
    fn is_full(&mut self) -> bool {
        self.condition == Some(Fault::NoSpace)
            || self.condition == Some(Fault::Full) && self.rng.below(4) > 0
    }

    fn find(&self, path: &Path) -> Option<usize> {
        path.components()
            .filter(|part| !matches!(part, Component::RootDir | Component::CurDir))
            .try_fold(0, |directory, part| {
                self.names
                    .find(directory, &part.as_os_str().to_string_lossy())
            })
    }

    /// Returns the inode of the parent directory and the file name.
    fn place(&self, path: &Path) -> io::Result<(usize, String)> {
        let name = path
            .file_name()
            .ok_or(ErrorKind::InvalidInput)?
            .to_string_lossy()
            .into_owned();
        let directory = path
            .parent()
            .and_then(|directory| self.find(directory))
            .ok_or(ErrorKind::NotFound)?;
        Ok((directory, name))
    }

    fn make(&mut self, path: &Path, node: Option<Bytes>) -> io::Result<usize> {
        let place = self.place(path)?;
        self.enter_whole()?;
        if self.is_full() {
            return Err(ErrorKind::StorageFull.into());
        }
        self.nodes.push(node);
        self.names.change(vec![(place, Some(self.nodes.len() - 1))]);
        Ok(self.nodes.len() - 1)
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        let node = self.find(path).ok_or(ErrorKind::NotFound)?;
        for name in self.names.list(node) {
            self.remove(&path.join(name))?;
        }
        let place = self.place(path)?;
        self.enter_whole()?;
        self.names.change(vec![(place, None)]);
        Ok(())
    }
}

impl Files for FaultyDisk {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>> {
        let mut state = self.0.lock();
        let node = match (state.find(path), access) {
            (Some(node), Access::New) => {
                state.enter_whole()?;
                state.nodes[node]
                    .as_mut()
                    .ok_or(ErrorKind::IsADirectory)?
                    .set_length(0);
                node
            }
            (Some(node), _) => node,
            (None, Access::New) => state.make(path, Some(Bytes::default()))?,
            (None, _) => return Err(ErrorKind::NotFound.into()),
        };
        Ok(Box::new(Open {
            disk: self.clone(),
            process: state.process,
            node,
            position: 0,
        }))
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        let mut state = self.0.lock();
        if state.find(path).is_none() {
            state.make(path, Some(Bytes::default()))?;
        }
        let process = state.process;
        let taken = state.locks.insert(path.to_owned());
        Ok(taken.then(|| {
            Box::new(Taken {
                disk: self.clone(),
                process,
                path: path.to_owned(),
            }) as Lock
        }))
    }

    fn exists(&self, path: &Path) -> bool {
        self.0.lock().find(path).is_some()
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let state = self.0.lock();
        Ok(state
            .names
            .list(state.find(directory).ok_or(ErrorKind::NotFound)?))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.find(path).is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        state.make(path, None).map(|_| ())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        let node = state.find(from).ok_or(ErrorKind::NotFound)?;
        if state
            .find(to)
            .is_some_and(|old| !state.names.list(old).is_empty())
        {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        let change = vec![(state.place(from)?, None), (state.place(to)?, Some(node))];
        state.enter_whole()?;
        state.names.change(change);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.lock().remove(path)
    }

    fn remove_empty(&self, directory: &Path) -> io::Result<()> {
        if !self.list(directory)?.is_empty() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        self.remove(directory)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        let directory = state.find(directory).ok_or(ErrorKind::NotFound)?;
        state.enter_whole()?;
        if state.condition == Some(Fault::Sync) {
            // A file system that cannot write its journal becomes read-only.
            state.condition = Some(Fault::ReadOnly);
            return Err(io::Error::from_raw_os_error(5));
        }
        state.names.sync(directory);
        Ok(())
    }
}

/// An open file.
#[derive(Debug)]
struct Open {
    disk: FaultyDisk,
    process: u64,
    node: usize,
    position: usize,
}

impl Open {
    fn with<T>(&self, work: impl FnOnce(&mut State, usize) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.0.lock();
        if state.process != self.process {
            return Err(io::Error::other("the process has ended"));
        }
        work(&mut state, self.node)
    }
}

fn file(state: &mut State, node: usize) -> &mut Bytes {
    state.nodes[node].as_mut().expect("only files are opened")
}

impl Read for Open {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let position = self.position;
        let read = self.with(|state, node| (&file(state, node).now[position..]).read(into))?;
        self.position += read;
        Ok(read)
    }
}

impl Write for Open {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let position = self.position;
        let written = self.with(|state, node| {
            let exits = state.enter()?;
            let in_place = position + bytes.len() <= file(state, node).now.len();
            let full = !(in_place && state.condition == Some(Fault::NoSpace)) && state.is_full();
            let some = match bytes.len() {
                all if exits => state.rng.below(all as u64 + 1) as usize,
                all if full => all.min(std::mem::take(&mut state.free_bytes) as usize),
                all => all,
            };
            file(state, node).write(position, &bytes[..some]);
            match some {
                _ if exits => Err(io::Error::other("the process has ended")),
                0 if full => Err(ErrorKind::StorageFull.into()),
                some => Ok(some),
            }
        })?;
        self.position += written;
        Ok(written)
    }

    fn write_vectored(&mut self, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
        let slices: Vec<&[u8]> = slices.iter().map(|slice| &**slice).collect();
        self.write(&slices.concat())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Open {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(to) = to else {
            return Err(ErrorKind::Unsupported.into());
        };
        self.position = to as usize;
        Ok(to)
    }
}

impl File for Open {
    fn length(&self) -> io::Result<u64> {
        self.with(|state, node| Ok(file(state, node).now.len() as u64))
    }

    fn set_length(&mut self, length: u64) -> io::Result<()> {
        self.with(|state, node| {
            state.enter_whole()?;
            file(state, node).set_length(length as usize);
            Ok(())
        })
    }

    fn allocate(&mut self, offset: u64, length: u64) -> io::Result<()> {
        self.with(|state, node| {
            state.enter_whole()?;
            let now = file(state, node).now.len();
            let requested = (offset + length) as usize;
            if requested <= now {
                return Ok(());
            }
            let full = state.is_full();
            let reached = if full {
                requested.min(now + std::mem::take(&mut state.free_bytes) as usize)
            } else {
                requested
            };
            file(state, node).set_length(reached);
            if reached < requested {
                Err(ErrorKind::StorageFull.into())
            } else {
                Ok(())
            }
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.with(|state, node| {
            state.enter_whole()?;
            let fails = match state.condition {
                // With delayed allocation, a full disk may only be noticed during the sync.
                Some(Fault::Full) if state.rng.below(2) == 0 => Some(ErrorKind::StorageFull.into()),
                Some(Fault::Sync) => {
                    state.condition = None;
                    Some(io::Error::from_raw_os_error(5))
                }
                _ => None,
            };
            let State { nodes, rng, .. } = state;
            let file = nodes[node].as_mut().expect("only files are opened");
            if let Some(error) = fails {
                file.fail_sync(rng);
                return Err(error);
            }
            file.sync();
            Ok(())
        })
    }
}

/// An exclusive file lock.
#[derive(Debug)]
struct Taken {
    disk: FaultyDisk,
    process: u64,
    path: PathBuf,
}

impl Drop for Taken {
    fn drop(&mut self) {
        let mut state = self.disk.0.lock();
        if state.process == self.process {
            state.locks.remove(&self.path);
        }
    }
}
