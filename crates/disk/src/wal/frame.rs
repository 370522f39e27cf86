//! The framing of the log file. Each record has its own sectors, and each sector ends with a mark
//! that proves it complete.
//!
//! When the power goes, a disk may have written any of a record's sectors, and one of them only up
//! to some byte. The unwritten parts still hold zeros, which were durable before the record was
//! begun. So a record was cut short if one of its sectors is without its mark. It is damaged if it
//! has all of them and cannot be opened.
//!
//! At least one more sector follows the last record, and is durable before that record is begun. So
//! no crash leaves a file that ends inside a record or right after one. Such a file was truncated,
//! and may have lost any number of records.

use std::io::{self, BufReader, Read as _};

use super::file::ReadError;
use crate::files::File;

/// The largest unit that a disk may write atomically.
pub(super) const SECTOR: usize = 512;
/// How much of a record a sector has beside its mark.
const BODY: usize = SECTOR - 1;
/// The last byte of a sector that was written to its end. One that was not has the zero there that
/// was durable before.
const MARK: u8 = 0xff;
/// A record's length and its complement.
const HEAD: usize = 8;
/// How much is read at once.
const BUFFER: usize = 1 << 20;

/// A record as it stands in the file.
pub(super) fn frame(sealed: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(sealed.len())
        .map_err(|_| io::Error::other("a record of the log is too long"))?;
    let mut body = Vec::with_capacity(HEAD + sealed.len());
    body.extend_from_slice(&length.to_le_bytes());
    body.extend_from_slice(&(!length).to_le_bytes());
    body.extend_from_slice(sealed);
    let mut frame = Vec::with_capacity(framed(sealed.len()));
    for part in body.chunks(BODY) {
        frame.extend_from_slice(part);
        frame.resize(frame.len().next_multiple_of(SECTOR) - 1, 0);
        frame.push(MARK);
    }
    Ok(frame)
}

/// Clears the marks of whole sectors, so that no later record can be completed by them. Only one
/// byte of a sector changes, so a power cut leaves nothing that looks like damage.
pub(super) fn unmark(sectors: &mut [u8]) {
    for sector in sectors.chunks_exact_mut(SECTOR) {
        sector[BODY] = 0;
    }
}

/// How many bytes a record of this length has in the file.
fn framed(length: usize) -> usize {
    (HEAD + length).div_ceil(BODY) * SECTOR
}

/// Goes through the records of a file.
#[derive(Debug)]
pub(super) struct Scan {
    input: BufReader<Box<dyn File>>,
    /// Where the next record begins.
    pub(super) at: u64,
    /// How far the input was read.
    read: u64,
    /// The end of the last sector that is not all zeros.
    pub(super) written: u64,
    pub(super) length: u64,
}

impl Scan {
    /// Begins with the first sector of a file, which is returned.
    pub(super) fn begin(file: Box<dyn File>) -> Result<(Self, [u8; SECTOR]), ReadError> {
        let length = file.length()?;
        let input = BufReader::with_capacity(BUFFER, file);
        let mut scan = Self {
            input,
            at: SECTOR as u64,
            read: 0,
            written: 0,
            length,
        };
        let first = scan.sector()?.ok_or(ReadError::Truncated(length))?;
        Ok((scan, first))
    }

    /// The next record, sealed, and where it stands; `None` at the end, which is where the next
    /// record will stand.
    ///
    /// A record that was cut short is the last one and was never called durable, so the log ends
    /// before it. If a later record was begun, this one had been durable and is damaged.
    /// `is_sealed` recognizes the start of a record.
    pub(super) fn next(
        &mut self,
        is_sealed: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<(u64, Vec<u8>)>, ReadError> {
        let offset = self.at;
        if let Some(sealed) = self.record()? {
            self.at = self.read;
            return Ok(Some((offset, sealed)));
        }
        while let Some(sector) = self.sector()? {
            if has_mark(&sector) && length(&sector).is_some() && is_sealed(&sector[HEAD..]) {
                let later = self.read - SECTOR as u64;
                let message = format!(
                    "the record at byte {offset} is incomplete, and another follows at byte {later}"
                );
                return Err(ReadError::Damaged(message));
            }
        }
        Ok(None)
    }

    /// The record that begins here, if it was written to its end.
    fn record(&mut self) -> Result<Option<Vec<u8>>, ReadError> {
        let offset = self.read;
        let Some(first) = self.sector()? else {
            return Err(ReadError::Truncated(self.length));
        };
        if !has_mark(&first) {
            return Ok(None);
        }
        let length = length(&first);
        let length = length.ok_or_else(|| {
            ReadError::Damaged(format!("the record at byte {offset} has no length"))
        })?;
        let whole = framed(length);
        if whole as u64 > self.length - offset {
            return Err(ReadError::Truncated(self.length));
        }
        let mut sealed = Vec::with_capacity(whole);
        sealed.extend_from_slice(&first[HEAD..BODY]);
        for _ in 1..whole / SECTOR {
            let Some(next) = self.sector()?.filter(has_mark) else {
                return Ok(None);
            };
            sealed.extend_from_slice(&next[..BODY]);
        }
        sealed.truncate(length);
        Ok(Some(sealed))
    }

    /// The next sector; `None` when there is none, or not all of one.
    fn sector(&mut self) -> io::Result<Option<[u8; SECTOR]>> {
        if self.length - self.read < SECTOR as u64 {
            return Ok(None);
        }
        let mut sector = [0; SECTOR];
        self.input.read_exact(&mut sector)?;
        self.read += SECTOR as u64;
        if sector != [0; SECTOR] {
            self.written = self.read;
        }
        Ok(Some(sector))
    }
}

/// Whether a sector was written to its end. The majority of the mark's bits decides, because no
/// seal covers them. With an exact comparison one flipped bit would drop the last record, as if its
/// write had been cut short.
fn has_mark(sector: &[u8; SECTOR]) -> bool {
    sector[BODY].count_ones() > MARK.count_ones() / 2
}

/// The length that a record begins with, if it does.
fn length(sector: &[u8; SECTOR]) -> Option<usize> {
    let (length, rest) = sector.split_first_chunk()?;
    let (complement, _) = rest.split_first_chunk()?;
    let length = u32::from_le_bytes(*length);
    (u32::from_le_bytes(*complement) == !length).then_some(length as usize)
}
