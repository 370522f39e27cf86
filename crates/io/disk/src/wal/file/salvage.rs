//! Reads the log of a volume's copy up to its damage. Raft must never start from the result, which
//! may lack votes and acknowledged entries.

use coracle_base::wire;
use coracle_raft::{Restored, WalBatch};
use serde::de::DeserializeOwned;

use super::{Head, head_purpose, preamble, purpose, restore};
use crate::seal::open_correcting;
use crate::wal::frame::{SECTOR, candidates, framed, is_unwritten};

/// The bits of the first sector that are in use: the magic, the format and the head's number.
const PREAMBLE_BITS: usize = 128;

/// The readable start of a log.
#[derive(Debug, Default)]
pub(crate) struct SalvagedLog {
    pub(crate) log: Restored,
    /// Whether the file has no other records. A torn one counts, because it looks like damage.
    pub(crate) is_complete: bool,
}

impl SalvagedLog {
    /// Reads a file's contents, and corrects one flipped bit in each record.
    pub(crate) fn read(file: &[u8]) -> Self {
        let Some((first, mut rest)) = file.split_first_chunk() else {
            return Self::default();
        };
        let found = head_numbers(first).find_map(|number| {
            let head: Head = take_record(&mut rest, &head_purpose(number))?;
            Some((number, head.empty_log()))
        });
        let Some((mut number, mut log)) = found else {
            return Self::default();
        };
        while !is_unwritten(rest) {
            number = number.wrapping_add(1);
            let Some(batches) = take_record::<Vec<WalBatch>>(&mut rest, &purpose(number)) else {
                break;
            };
            for batch in batches {
                restore(&mut log, batch);
            }
        }
        let is_complete = is_unwritten(rest);
        Self { log, is_complete }
    }
}

/// Returns the numbers that the head may have, if at most one bit of the first sector is flipped.
fn head_numbers(first: &[u8; SECTOR]) -> impl Iterator<Item = u64> {
    let corrected = (0..PREAMBLE_BITS).map(move |bit| {
        let mut sector = *first;
        sector[bit / 8] ^= 1 << (bit % 8);
        sector
    });
    let sectors = std::iter::once(*first).chain(corrected);
    sectors.filter_map(|sector| preamble(&sector).ok())
}

/// Decodes the record at the start of `rest`, and advances past it if that succeeds.
fn take_record<T: DeserializeOwned>(rest: &mut &[u8], purpose: &str) -> Option<T> {
    candidates(rest).into_iter().find_map(|sealed| {
        let record = wire::decode(&open_correcting(purpose, &sealed)?).ok()?;
        *rest = &rest[framed(sealed.len())..];
        Some(record)
    })
}

#[cfg(test)]
mod tests {
    use coracle_raft::{LogEntry, MemberId};

    use super::*;
    use crate::volume;

    /// Returns a log whose preamble, head and three entries take one sector each.
    fn log_of_three() -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("copy");
        volume::create(&path, MemberId(1)).unwrap();
        let mut copy = volume::open(&path, MemberId(1)).unwrap();
        for index in 1..=3 {
            let entries = vec![LogEntry {
                index,
                ..LogEntry::default()
            }];
            copy.log
                .commit(&[WalBatch {
                    entries,
                    ..WalBatch::default()
                }])
                .unwrap();
        }
        std::fs::read(path.join("raft.log")).unwrap()
    }

    #[test]
    fn a_flipped_bit_in_any_field_of_a_log_loses_nothing() {
        let file = log_of_three();
        for sector in 0..6 {
            for offset in [0, 3, 4, 7, 8, 20, 42, 60, 300, SECTOR - 1] {
                let mut damaged = file.clone();
                damaged[sector * SECTOR + offset] ^= 2;
                let read = SalvagedLog::read(&damaged);
                assert!(read.is_complete, "{sector} {offset}");
                assert_eq!(read.log.entries.len(), 3, "{sector} {offset}");
            }
        }
    }

    #[test]
    fn a_log_with_a_lost_sector_or_end_is_read_up_to_there_and_is_incomplete() {
        let mut file = log_of_three();
        let truncated = SalvagedLog::read(&file[..3 * SECTOR]);
        file[3 * SECTOR..4 * SECTOR].fill(0);
        for read in [truncated, SalvagedLog::read(&file)] {
            assert!(!read.is_complete);
            assert_eq!(read.log.entries.len(), 1);
        }
    }
}
