//! A volume with a single copy in memory, for virtual time and for testing the users of a
//! [`FileSystem`].
//!
//! [`FileSystem`]: crate::FileSystem

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::Timestamp;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::{Backend, Block, BlockStore as _, FileError, Mount, Operation, Tree};

/// A volume in memory. It implements [`FileSystem`](crate::FileSystem).
pub type MemoryVolume = Mount<Memory>;

/// The backend of a [`MemoryVolume`]. Its clock advances by a millisecond with each change.
#[derive(Debug)]
pub struct Memory {
    state: Arc<Mutex<State>>,
    session: u64,
}

#[derive(Debug, Default)]
struct State {
    session: u64,
    capacity: u64,
    working: Tree,
    synced: Tree,
    blocks: BTreeMap<Block, Bytes>,
    sync_error: Option<FileError>,
}

impl MemoryVolume {
    /// Returns an empty volume of `capacity` bytes.
    pub fn with_capacity(capacity: u64) -> Self {
        let volume = Self::new(Memory {
            state: Arc::default(),
            session: 0,
        });
        volume.set_capacity(capacity);
        volume
    }

    pub fn set_capacity(&self, bytes: u64) {
        self.backend().state.lock().capacity = bytes;
    }

    /// Drops every change that was not synced, and returns the next writer's mount. Calls on this
    /// mount then fail with [`FileError::Fenced`].
    #[must_use]
    pub fn fail_over(&self) -> Self {
        let memory = self.backend();
        let mut state = memory.state.lock();
        state.session += 1;
        state.synced.release_orphans();
        state.working = state.synced.clone();
        Self::new(Memory {
            state: Arc::clone(&memory.state),
            session: state.session,
        })
    }

    /// Makes `sync` and `confirm` fail with an error, or succeed again.
    pub fn set_sync_error(&self, error: Option<FileError>) {
        self.backend().state.lock().sync_error = error;
    }

    /// Moves the synced data into blocks, and frees the blocks that are no longer needed.
    pub fn checkpoint(&self) {
        let state = &mut *self.backend().state.lock();
        let checkpoint = state.synced.checkpoint(&mut state.blocks);
        let checkpoint = checkpoint.expect("the blocks of the synced tree are kept");
        state.synced.rebase(&checkpoint);
        state.working.rebase(&checkpoint);
        // The working tree refers to no other blocks than the synced one.
        let needed = state.synced.blocks();
        state.blocks.retain(|block, _| needed.contains(block));
    }
}

impl Memory {
    fn current(&self) -> Result<MappedMutexGuard<'_, State>, FileError> {
        MutexGuard::try_map(self.state.lock(), |state| {
            (state.session == self.session).then_some(state)
        })
        .map_err(|_| FileError::Fenced)
    }
}

impl Backend for Memory {
    fn tree(&self) -> Result<Tree, FileError> {
        Ok(self.current()?.working.clone())
    }

    fn capacity(&self) -> u64 {
        self.state.lock().capacity
    }

    fn submit(&self, operation: Operation) -> Result<Tree, FileError> {
        let capacity = self.capacity();
        let tree = &mut self.current()?.working;
        let time = Timestamp::from_nanos((tree.version() as i64 + 1) * 1_000_000);
        let change = tree.prepare(operation, time, capacity)?;
        tree.apply(&change)?;
        Ok(tree.clone())
    }

    fn read_block(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), FileError> {
        let read = self.current()?.blocks.read(block, offset, buffer);
        read.map_err(|_| FileError::Damaged)
    }

    fn repair_block(&self, _: Block) -> Result<(), FileError> {
        // There is no other copy.
        Err(FileError::Damaged)
    }

    fn sync(&self) -> Result<(), FileError> {
        let mut state = self.current()?;
        if let Some(error) = state.sync_error {
            return Err(error);
        }
        state.synced = state.working.clone();
        Ok(())
    }

    fn confirm(&self) -> Result<(), FileError> {
        self.sync()
    }
}
