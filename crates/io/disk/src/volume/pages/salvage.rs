//! Reads the pages of a damaged copy.

use std::io::{self, Read as _};

use coracle_volume::PAGE_BYTES;

use super::{CONTENTS, Integrity, Page, seek};
use crate::files::{Access, File};
use crate::{DataDirectory, Error};

/// The polynomial of CRC-32, with the lowest power in the highest bit.
const POLYNOMIAL: u32 = 0xedb8_8320;

#[derive(Debug)]
pub(in crate::volume) struct SalvagedPages {
    /// `None` if the file is missing.
    file: Option<Box<dyn File>>,
}

impl SalvagedPages {
    pub(in crate::volume) fn open(directory: &DataDirectory) -> Result<Self, Error> {
        let path = directory.path().join(CONTENTS);
        let file = match directory.files().open(&path, Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened.map_err(|source| Error::file("read", &path, source))?),
        };
        Ok(Self { file })
    }

    /// Reads pages into a buffer of zeros, and corrects one flipped bit in each. For a page with
    /// more damage, it gets what the disk has, because most of that is usually right.
    pub(in crate::volume) fn read(&mut self, pages: &[Page], buffer: &mut [u8]) -> Integrity {
        let mut integrity = Integrity::Intact;
        for (page, part) in pages.iter().zip(buffer.chunks_mut(PAGE_BYTES)) {
            let Some(slot) = page.slot() else {
                continue;
            };
            if let Some(file) = &mut self.file
                && seek(&mut **file, slot).is_ok()
            {
                let mut bytes = Vec::with_capacity(part.len());
                // After an error, the vector has the bytes before it.
                let _ = file.take(part.len() as u64).read_to_end(&mut bytes);
                part[..bytes.len()].copy_from_slice(&bytes);
            }
            if correct(part, page.checksum) == Integrity::Damaged {
                integrity = Integrity::Damaged;
            }
        }
        integrity
    }
}

/// Flips the bit that explains a wrong checksum, if there is one. A CRC is linear, so the effect of
/// a bit depends only on its distance from the end.
fn correct(page: &mut [u8], checksum: u32) -> Integrity {
    let difference = crc32fast::hash(page) ^ checksum;
    if difference == 0 {
        return Integrity::Intact;
    }
    let mut effect = POLYNOMIAL;
    for bit in (0..page.len() * 8).rev() {
        if effect == difference {
            page[bit / 8] ^= 1 << (bit % 8);
            return Integrity::Intact;
        }
        effect = (effect >> 1) ^ ((effect & 1) * POLYNOMIAL);
    }
    Integrity::Damaged
}
