//! The contents of a file in an archive: its data ranges, the headers of a sparse file, and their
//! checksum.

use std::collections::VecDeque;
use std::io::{self, Cursor, Read};
use std::ops::Range;

use ring::digest::{Context, SHA256};
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

use super::source::Data;

/// The granularity of ranges and of the checksum. A range starts and ends at a multiple of this,
/// except at the end of the file.
const BLOCK_BYTES: usize = 4 << 10;
/// How much of a file is read at once: a whole number of blocks.
pub(super) const CHUNK_BYTES: u64 = 256 << 10;
/// The maximum number of data ranges in one file. Both the sender and the receiver hold the list in
/// memory.
const RANGES_MAX: usize = 1_000_000;

/// The digest of a volume's paths, contents and links. Neither form depends on where a file system
/// keeps holes.
pub(super) struct Checksum {
    /// Covers every byte. All versions use this checksum for an archive without sparse files.
    dense: Option<Context>,
    /// Skips blocks of zeros, so that holes take no time. This is the checksum for an archive with
    /// sparse files.
    sparse: Option<Context>,
}

impl Checksum {
    /// The checksum of a new archive, which may turn out to have sparse files.
    pub(super) fn new() -> Self {
        Self {
            dense: Some(Context::new(&SHA256)),
            sparse: Some(Context::new(&SHA256)),
        }
    }

    /// The checksum to compare with that of an unpacked archive.
    pub(super) fn for_copy(has_sparse_files: bool) -> Self {
        let context = Some(Context::new(&SHA256));
        if has_sparse_files {
            Self {
                dense: None,
                sparse: context,
            }
        } else {
            Self {
                dense: context,
                sparse: None,
            }
        }
    }

    /// Adds bytes that describe an entry.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        for context in self.dense.iter_mut().chain(&mut self.sparse) {
            context.update(bytes);
        }
    }

    /// Adds file data. `offset` must be the start of a block.
    fn add_data(&mut self, offset: u64, data: &[u8]) {
        static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        if let Some(dense) = &mut self.dense {
            dense.update(data);
        }
        let Some(sparse) = &mut self.sparse else {
            return;
        };
        for (number, block) in data.chunks(BLOCK_BYTES).enumerate() {
            if block != &ZEROS[..block.len()] {
                sparse.update(&(offset + (number * BLOCK_BYTES) as u64).to_be_bytes());
                sparse.update(block);
            }
        }
    }

    /// The digest in hexadecimal.
    pub(super) fn finish(self) -> String {
        let context = self
            .dense
            .or(self.sparse)
            .expect("the dense form is dropped only where there is the sparse one");
        hex::encode(context.finish())
    }
}

/// The bytes that follow a file's header in an archive.
pub(super) struct Contents<'a> {
    file: Box<dyn Data + 'a>,
    /// The ranges that have not been read yet.
    ranges: VecDeque<Range<u64>>,
    /// The bytes that the reader gets next.
    buffer: Cursor<Vec<u8>>,
    checksum: &'a mut Checksum,
}

impl<'a> Contents<'a> {
    /// Prepares to read the first `length` bytes of a file, skipping its holes. Sets the size in
    /// `header`, and for a sparse file also the type and the ranges.
    ///
    /// # Errors
    ///
    /// Fails if the file has more than [`RANGES_MAX`] ranges, or if a disk error occurs.
    pub(super) fn new(
        file: Box<dyn Data + 'a>,
        length: u64,
        header: &mut Header,
        checksum: &'a mut Checksum,
    ) -> io::Result<Self> {
        // The dense checksum needs the zeros, even where this file system has turned them into
        // holes.
        let ranges = if checksum.sparse.is_some() {
            data_ranges(&*file, length)?
        } else {
            std::iter::once(0..length).collect()
        };
        let size: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        header.set_size(size);
        let mut extensions = Vec::new();
        if size < length {
            checksum.dense = None;
            extensions = describe_sparse(header, &ranges, length);
        }
        Ok(Self {
            file,
            ranges: ranges.into(),
            buffer: Cursor::new(extensions),
            checksum,
        })
    }

    /// Reads the next chunk into the buffer, which stays empty after the last one.
    fn fill(&mut self) -> io::Result<()> {
        self.buffer.set_position(0);
        let chunk = self.buffer.get_mut();
        chunk.clear();
        let Some(range) = self.ranges.pop_front() else {
            return Ok(());
        };
        let length = (range.end - range.start).min(CHUNK_BYTES);
        chunk.reserve(length as usize);
        self.file
            .read_range(range.start..range.start + length, chunk)?;
        // The header has already stated the length, so pad with zeros if the file has shrunk.
        chunk.resize(length as usize, 0);
        self.checksum.add_data(range.start, chunk);
        if range.start + length < range.end {
            self.ranges.push_front(range.start + length..range.end);
        }
        Ok(())
    }
}

impl Read for Contents<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.buffer.position() == self.buffer.get_ref().len() as u64 {
            self.fill()?;
        }
        self.buffer.read(into)
    }
}

/// Turns a header into that of a GNU tar sparse file. Returns the extension headers for the ranges
/// that do not fit.
///
/// The tar library only writes this format for files that it reads itself, and then the checksum
/// would not see the bytes.
fn describe_sparse(header: &mut Header, ranges: &[Range<u64>], length: u64) -> Vec<u8> {
    // An empty last range marks the end of a trailing hole.
    let mut ranges = ranges
        .iter()
        .cloned()
        .chain(std::iter::once(length..length))
        .peekable();
    let mut fill = |slots: &mut [GnuSparseHeader]| {
        for (slot, range) in slots.iter_mut().zip(&mut ranges) {
            slot.set_offset(range.start);
            slot.set_length(range.end - range.start);
        }
        ranges.peek().is_some()
    };
    header.set_entry_type(EntryType::GNUSparse);
    let gnu = header
        .as_gnu_mut()
        .expect("all headers of an archive are in GNU's format");
    gnu.set_real_size(length);
    let mut has_more = fill(&mut gnu.sparse);
    gnu.set_is_extended(has_more);
    let mut extensions = Vec::new();
    while has_more {
        let mut extension = GnuExtSparseHeader::new();
        has_more = fill(extension.sparse_mut());
        extension.set_is_extended(has_more);
        extensions.extend_from_slice(extension.as_bytes());
    }
    extensions
}

/// The ranges of a file's first `length` bytes that may hold data, in order and in whole blocks.
pub(super) fn data_ranges(file: &dyn Data, length: u64) -> io::Result<Vec<Range<u64>>> {
    const BLOCK: u64 = BLOCK_BYTES as u64;
    let mut ranges: Vec<Range<u64>> = Vec::new();
    let mut offset = 0;
    while offset < length {
        let Some(data) = file.next_data(offset)?.filter(|data| data.start < length) else {
            break;
        };
        let start = data.start.max(offset) / BLOCK * BLOCK;
        // A pod may change the file between two calls, so always advance by at least one block.
        offset = data
            .end
            .min(length)
            .next_multiple_of(BLOCK)
            .max(start + BLOCK)
            .min(length);
        match ranges.last_mut() {
            Some(last) if last.end == start => last.end = offset,
            _ => ranges.push(start..offset),
        }
        if ranges.len() > RANGES_MAX {
            return Err(io::Error::other(format!(
                "a sparse file may have at most {RANGES_MAX} separate ranges of data"
            )));
        }
    }
    Ok(ranges)
}
