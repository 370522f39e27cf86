//! Reads the blocks of a damaged copy. Only a block's digest decides whether it is intact.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _, SeekFrom};

use coracle_base::wire;
use coracle_volume::{BLOCK_BYTES, Block};

use super::{CONTENTS, Extent, FORMAT, INDEX, Index, SECTION_BYTES, UNIT_BYTES};
use crate::files::{Access, File};
use crate::seal::open_correcting;
use crate::volume::salvage::readable_start;
use crate::{DataDirectory, Error};

/// The polynomial of CRC-32, with the lowest power in the highest bit.
const POLYNOMIAL: u32 = 0xedb8_8320;

#[derive(Debug, Default)]
pub(crate) struct SalvagedBlocks {
    /// `None` if the file is missing.
    file: Option<Box<dyn File>>,
    index: Index,
    /// The blocks that [`Self::read`] could not correct.
    pub(crate) damaged: BTreeSet<Block>,
}

impl SalvagedBlocks {
    /// Opens the blocks. If their index is unreadable, this searches for those that are `needed`.
    pub(crate) fn open(directory: &DataDirectory, needed: &BTreeSet<Block>) -> Result<Self, Error> {
        let path = directory.path().join(CONTENTS);
        let cannot_read = |source| Error::file("read", &path, source);
        let mut file = match directory.files().open(&path, Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            opened => opened.map_err(cannot_read)?,
        };
        let sealed = readable_start(directory, &directory.path().join(INDEX))?;
        let decode = |plain: Vec<u8>| {
            wire::strip_version(FORMAT, &plain)
                .and_then(wire::decode)
                .ok()
        };
        let index = match open_correcting(INDEX, &sealed).and_then(decode) {
            Some(index) => index,
            None => search(&mut *file, needed).map_err(cannot_read)?,
        };
        Ok(Self {
            file: Some(file),
            index,
            damaged: BTreeSet::new(),
        })
    }

    /// Returns a block. For a damaged one, it returns what the disk has, because most of that is
    /// usually right.
    pub(crate) fn read(&mut self, block: Block) -> Vec<u8> {
        let mut bytes = vec![0; block.length as usize];
        if let (Some(file), Some(extent)) = (&mut self.file, self.index.get(&block)) {
            bytes = read_or_zeros(&mut **file, extent.first_unit, bytes.len());
            for (section, checksum) in bytes.chunks_mut(SECTION_BYTES).zip(extent.checksums) {
                correct(section, checksum);
            }
        }
        if Block::of(&bytes) != block {
            self.damaged.insert(block);
        }
        bytes
    }
}

/// Builds an index by trying, at each unit, the lengths of the blocks that are still missing.
fn search(file: &mut dyn File, needed: &BTreeSet<Block>) -> io::Result<Index> {
    let mut missing: BTreeMap<u32, BTreeSet<Block>> = BTreeMap::new();
    for block in needed {
        missing.entry(block.length).or_default().insert(*block);
    }
    let mut index = Index::new();
    for unit in 0..file.length()?.div_ceil(UNIT_BYTES) {
        let bytes = read_or_zeros(file, unit, BLOCK_BYTES);
        for block in Block::of_prefixes(&bytes, missing.keys().copied()) {
            if missing.entry(block.length).or_default().remove(&block) {
                index.insert(block, Extent::of(unit, &bytes[..block.length as usize]));
            }
        }
        missing.retain(|_, blocks| !blocks.is_empty());
    }
    Ok(index)
}

/// Reads from the start of a unit. Zeros stand for whatever follows a bad sector or the file's end.
fn read_or_zeros(file: &mut dyn File, unit: u64, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(length);
    if file
        .seek(SeekFrom::Start(unit.saturating_mul(UNIT_BYTES)))
        .is_ok()
    {
        // After an error, the vector has the bytes before it.
        let _ = file.take(length as u64).read_to_end(&mut bytes);
    }
    bytes.resize(length, 0);
    bytes
}

/// Flips the bit that explains a wrong checksum, if there is one. A CRC is linear, so the effect of
/// a bit depends only on its distance from the end.
fn correct(section: &mut [u8], checksum: u32) {
    let difference = crc32fast::hash(section) ^ checksum;
    if difference == 0 {
        return;
    }
    let mut effect = POLYNOMIAL;
    for bit in (0..section.len() * 8).rev() {
        if effect == difference {
            section[bit / 8] ^= 1 << (bit % 8);
            return;
        }
        effect = (effect >> 1) ^ ((effect & 1) * POLYNOMIAL);
    }
}
