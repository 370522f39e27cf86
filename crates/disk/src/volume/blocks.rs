//! A copy's blocks: one file of contents, and an index that is replaced as a whole.
//!
//! Two rules make this safe in a power failure. The contents are durable before an index names
//! them. Space is used again only after an index without it is durable.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::PathBuf;

use coracle_base::wire;
use coracle_volume::{BLOCK_BYTES, Block};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::space::{Space, UNIT_BYTES};
use super::{StoreError, failed_earlier};
use crate::files::{Access, File};
use crate::{DataDirectory, Error, ErrorKind};

pub(super) mod salvage;

pub(super) const CONTENTS: &str = "blocks";
pub(super) const INDEX: &str = "index";
/// The format version of the index.
const FORMAT: u8 = 1;
/// The bytes that one checksum covers. A read of a database's page verifies only this much.
const SECTION_BYTES: usize = 16 << 10;
/// The most file handles that a copy keeps open for later reads.
const IDLE_READERS_MAX: usize = 2;
/// The free bytes that the file may always have. The next checkpoints use them, so moving blocks to
/// give them back would be wasted.
#[cfg(not(test))]
const SLACK_BYTES: u64 = 32 << 20;
/// Smaller in tests, whose volumes are small.
#[cfg(test)]
const SLACK_BYTES: u64 = 64 << 10;
/// Beyond the slack, blocks are moved once more than one part in this many of the file is free.
const FREE_PARTS: u64 = 4;

type Index = BTreeMap<Block, Extent>;

/// Where a block is.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Extent {
    first_unit: u64,
    /// The CRC-32 of each section.
    checksums: [u32; BLOCK_BYTES / SECTION_BYTES],
}

#[derive(Debug)]
pub(super) struct Blocks {
    directory: DataDirectory,
    path: PathBuf,
    /// A read holds this lock until it is done, so its extent cannot be given to another block.
    /// Only the holder of `writer` changes the index.
    index: RwLock<Index>,
    /// Each read takes a handle of its own, because a handle has one position.
    readers: Mutex<Vec<Box<dyn File>>>,
    writer: Mutex<Writer>,
}

#[derive(Debug, Default)]
struct Writer {
    /// Open while it has writes that are not durable.
    file: Option<Box<dyn File>>,
    space: Space,
    /// The first units of the extents that no index on disk can name yet.
    unsaved: BTreeSet<u64>,
    /// Unused units that an index on disk may still name.
    retired: Vec<Range<u64>>,
    /// Whether the index differs from the durable one.
    is_changed: bool,
    /// After a failed sync, the kernel may have dropped any of the writes before it.
    has_failed: bool,
}

impl Blocks {
    /// Durably creates the files without any blocks.
    pub(super) fn create(directory: &DataDirectory) -> io::Result<()> {
        let path = directory.path().join(CONTENTS);
        directory.files().open(&path, Access::New)?.sync()?;
        directory.write(INDEX, &wire::encode(&(FORMAT, Index::new())))
    }

    pub(super) fn open(directory: DataDirectory) -> Result<Self, Error> {
        let path = directory.path().join(CONTENTS);
        let index_path = directory.path().join(INDEX);
        let found = directory.read(INDEX)?;
        let Some(encoded) = found.filter(|_| directory.files().exists(&path)) else {
            let message = format!("{} or its index is missing", path.display());
            return Err(Error::new(ErrorKind::Corrupt, message));
        };
        let index: Index = wire::strip_version(FORMAT, &encoded)
            .and_then(wire::decode)
            .map_err(|cause| {
                // The file is intact. It is not `Corrupt`, so that a downgrade discards no copy.
                let message = format!(
                    "{} was written by another version of Coracle",
                    index_path.display()
                );
                Error::new(ErrorKind::Unusable, message).because(cause)
            })?;
        let allocated = index.iter().map(|(block, extent)| extent.units(*block));
        let writer = Writer {
            space: Space::with_allocated(allocated.collect()),
            ..Writer::default()
        };
        Ok(Self {
            directory,
            path,
            index: RwLock::new(index),
            readers: Mutex::default(),
            writer: Mutex::new(writer),
        })
    }

    pub(super) fn read(
        &self,
        block: Block,
        offset: usize,
        buffer: &mut [u8],
    ) -> Result<(), StoreError> {
        let length = block.length as usize;
        let end = offset.saturating_add(buffer.len());
        if end > length {
            return Err(StoreError::Missing(block));
        }
        let first_section = offset / SECTION_BYTES;
        let start = first_section * SECTION_BYTES;
        let covered = start..end.next_multiple_of(SECTION_BYTES).min(length);
        if covered == (offset..end) {
            return self.read_sections(block, first_section, buffer);
        }
        let mut sections = vec![0; covered.len()];
        self.read_sections(block, first_section, &mut sections)?;
        buffer.copy_from_slice(&sections[offset - start..end - start]);
        Ok(())
    }

    pub(super) fn read_whole(&self, block: Block) -> Result<Vec<u8>, StoreError> {
        // The name may come from another node, so its length is not trusted.
        let mut bytes = vec![0; BLOCK_BYTES.min(block.length as usize)];
        self.read(block, 0, &mut bytes)?;
        Ok(bytes)
    }

    /// Stores a block, and replaces any that has its name.
    pub(super) fn write(&self, block: Block, bytes: &[u8]) -> Result<(), StoreError> {
        if !(1..=BLOCK_BYTES).contains(&bytes.len()) || bytes.len() != block.length as usize {
            return Err(StoreError::Damaged(block));
        }
        self.place(&mut self.writer.lock(), block, bytes)
    }

    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.save(&mut self.writer.lock())
    }

    /// Frees all other blocks, and shrinks the file.
    pub(super) fn retain(&self, needed: &BTreeSet<Block>) -> Result<(), StoreError> {
        let writer = &mut *self.writer.lock();
        self.index.write().retain(|block, extent| {
            let keeps = needed.contains(block);
            if !keeps {
                writer.retire(extent.units(*block));
            }
            keeps
        });
        // On a full disk, the blocks of a failed checkpoint must make room for the index.
        self.truncate(writer)?;
        self.save(writer)?;
        self.compact(writer)?;
        self.save(writer)?;
        self.truncate(writer)
    }

    /// Fills `buffer` with whole sections, and verifies them.
    fn read_sections(
        &self,
        block: Block,
        first_section: usize,
        buffer: &mut [u8],
    ) -> Result<(), StoreError> {
        let index = self.index.read();
        let extent = *index.get(&block).ok_or(StoreError::Missing(block))?;
        let idle = self.readers.lock().pop();
        let mut file = match idle {
            Some(file) => file,
            None => self.open_contents(Access::Read)?,
        };
        let offset = extent.first_unit * UNIT_BYTES + (first_section * SECTION_BYTES) as u64;
        // A bad sector or a truncated file is damage that another copy can repair.
        file.seek(SeekFrom::Start(offset))
            .and_then(|_| file.read_exact(buffer))
            .map_err(|_| StoreError::Damaged(block))?;
        drop(index);
        {
            let mut readers = self.readers.lock();
            if readers.len() < IDLE_READERS_MAX {
                readers.push(file);
            }
        }
        let expected = &extent.checksums[first_section..];
        let mut sections = buffer.chunks(SECTION_BYTES).zip(expected);
        if sections.all(|(section, checksum)| crc32fast::hash(section) == *checksum) {
            Ok(())
        } else {
            Err(StoreError::Damaged(block))
        }
    }

    /// Writes a block to free space, and retires the extent that it had.
    fn place(&self, writer: &mut Writer, block: Block, bytes: &[u8]) -> Result<(), StoreError> {
        let units = writer.space.allocate(units_of(block));
        let written = self.contents(writer).and_then(|file| {
            file.seek(SeekFrom::Start(units.start * UNIT_BYTES))?;
            file.write_all(bytes)
        });
        if let Err(error) = written {
            writer.space.free(units);
            return Err(error.into());
        }
        let extent = Extent::of(units.start, bytes);
        writer.unsaved.insert(units.start);
        writer.is_changed = true;
        let replaced = self.index.write().insert(block, extent);
        if let Some(replaced) = replaced {
            writer.retire(replaced.units(block));
        }
        Ok(())
    }

    /// Makes the contents and then the index durable.
    fn save(&self, writer: &mut Writer) -> Result<(), StoreError> {
        if writer.has_failed {
            return Err(failed_earlier());
        }
        if let Some(mut file) = writer.file.take()
            && let Err(error) = file.sync()
        {
            writer.has_failed = true;
            return Err(StoreError::Failed(error));
        }
        if !writer.is_changed {
            return Ok(());
        }
        // Even an attempt that fails may have replaced the index.
        writer.unsaved.clear();
        let encoded = wire::encode(&(FORMAT, &*self.index.read()));
        self.directory.write(INDEX, &encoded)?;
        writer.is_changed = false;
        for units in std::mem::take(&mut writer.retired) {
            writer.space.free(units);
        }
        Ok(())
    }

    /// Moves the last blocks into gaps, if much of the file is free.
    fn compact(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let tolerated = (writer.space.end() / FREE_PARTS).max(SLACK_BYTES / UNIT_BYTES);
        if writer.space.free_units() <= tolerated {
            return Ok(());
        }
        let mut last_first: Vec<_> = self.index.read().clone().into_iter().collect();
        last_first.sort_unstable_by_key(|(_, extent)| Reverse(extent.first_unit));
        for (block, extent) in last_first {
            if writer.space.first_fit(units_of(block)) > extent.first_unit {
                break;
            }
            // A damaged block stays until it is replaced.
            let Ok(bytes) = self.read_whole(block) else {
                break;
            };
            self.place(writer, block, &bytes)?;
        }
        Ok(())
    }

    /// Cuts off the free end of the file. A power failure may undo that, which does no harm.
    fn truncate(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let end = writer.space.end() * UNIT_BYTES;
        if self.open_contents(Access::Read)?.length()? > end {
            self.contents(writer)?.set_length(end)?;
        }
        Ok(())
    }

    /// Returns the file for writing. The next [`Self::save`] syncs and closes it.
    fn contents<'a>(&self, writer: &'a mut Writer) -> io::Result<&'a mut Box<dyn File>> {
        let file = if let Some(file) = writer.file.take() {
            file
        } else {
            let mut file = self.open_contents(Access::Change)?;
            // A failed sync in an earlier process may have lost the length.
            let length = file.length()?;
            file.set_length(length)?;
            file
        };
        Ok(writer.file.insert(file))
    }

    fn open_contents(&self, access: Access) -> io::Result<Box<dyn File>> {
        self.directory.files().open(&self.path, access)
    }
}

impl Writer {
    /// Gives up an extent that has been removed from the index in memory.
    fn retire(&mut self, units: Range<u64>) {
        if self.unsaved.remove(&units.start) {
            self.space.free(units);
        } else {
            self.retired.push(units);
            self.is_changed = true;
        }
    }
}

impl Extent {
    fn of(first_unit: u64, bytes: &[u8]) -> Self {
        let mut extent = Self {
            first_unit,
            checksums: Default::default(),
        };
        for (checksum, section) in extent.checksums.iter_mut().zip(bytes.chunks(SECTION_BYTES)) {
            *checksum = crc32fast::hash(section);
        }
        extent
    }

    fn units(&self, block: Block) -> Range<u64> {
        self.first_unit..self.first_unit + units_of(block)
    }
}

fn units_of(block: Block) -> u64 {
    u64::from(block.length).div_ceil(UNIT_BYTES)
}
