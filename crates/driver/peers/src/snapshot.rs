//! Snapshots in transit. The receiver stores checksummed chunks as they arrive, so a broken
//! connection loses at most one chunk.
//!
//! The member uses a snapshot only when it is complete and matches its sender's description.

use std::{fs, io};

use bytes::Bytes;
use coracle_credentials::tls::fingerprint;
use coracle_disk::DataDirectory;
use coracle_raft::{MemberId, SnapshotMark};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The directory for incomplete snapshots.
const DIRECTORY: &str = "incoming";
/// The largest chunk.
pub const CHUNK_BYTES: usize = 4 << 20;
/// The maximum snapshot size. Reading a snapshot keeps two copies in memory.
const STATE_BYTES_MAX: u64 = 4 << 30;

/// Identifies a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StateId {
    pub mark: SnapshotMark,
    /// The snapshot's size in bytes.
    pub(crate) total: u64,
    /// The snapshot's hex-encoded SHA-256.
    pub(crate) digest: String,
}

impl StateId {
    pub(super) fn of(mark: SnapshotMark, state: &[u8]) -> Self {
        Self {
            mark,
            total: state.len() as u64,
            digest: fingerprint(state),
        }
    }

    /// Returns whether the ID is well formed. It comes from a peer, and its digest becomes part of
    /// a path.
    pub fn is_sound(&self) -> bool {
        let hexadecimal = |byte: u8| byte.is_ascii_hexdigit();
        self.total <= STATE_BYTES_MAX
            && self.digest.len() == 64
            && self.digest.bytes().all(hexadecimal)
    }

    fn directory(&self, from: MemberId) -> String {
        format!(
            "{DIRECTORY}/{}-{}-{}-{}",
            from.0,
            self.mark.term,
            self.mark.index,
            &self.digest[..16]
        )
    }
}

/// The snapshots that peers are sending.
#[derive(Debug)]
pub struct Incoming {
    directory: DataDirectory,
    /// Serializes writes, so that a hung disk ties up only one chunk and one thread.
    writing: Mutex<()>,
}

impl Incoming {
    /// Keeps incoming snapshots in a member's directory.
    pub fn new(directory: DataDirectory) -> Self {
        Self {
            directory,
            writing: Mutex::default(),
        }
    }

    /// Returns how many bytes of a snapshot have been received.
    pub(super) fn have(&self, from: MemberId, state: &StateId) -> io::Result<u64> {
        Ok(self
            .chunks(from, state)?
            .iter()
            .map(|(_, length)| length)
            .sum())
    }

    /// Stores the next chunk and returns the number of bytes received so far. Discards the chunks
    /// of other snapshots.
    pub fn add(
        &self,
        from: MemberId,
        state: &StateId,
        offset: u64,
        chunk: &[u8],
    ) -> io::Result<u64> {
        let Some(_writing) = self.writing.try_lock() else {
            return Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                "the disk is still busy with another chunk",
            ));
        };
        let have = self.have(from, state)?;
        // Ignore a chunk that does not continue the snapshot. The result tells the sender where to
        // resume.
        if offset != have || chunk.is_empty() || have + chunk.len() as u64 > state.total {
            return Ok(have);
        }
        if have == 0 {
            self.clear()?;
        }
        let after = have + chunk.len() as u64;
        // The offsets are zero-padded so that the file names sort in order.
        self.directory.write(
            &format!("{}/{have:020}-{after:020}", state.directory(from)),
            chunk,
        )?;
        Ok(after)
    }

    /// Assembles the snapshot. Fails if a chunk is unreadable or the result does not match `state`.
    /// The chunks are deleted either way, so a retry starts from the beginning.
    pub fn finish(&self, from: MemberId, state: &StateId) -> io::Result<Bytes> {
        let chunks = self.chunks(from, state)?;
        let read = chunks.iter().map(|(chunk, _)| {
            let file = format!("{}/{chunk}", state.directory(from));
            Ok(self
                .directory
                .read(&file)
                .map_err(io::Error::other)?
                .unwrap_or_default())
        });
        let assembled = read
            .collect::<io::Result<Vec<_>>>()
            .map(|chunks| chunks.concat());
        self.clear()?;
        let assembled = assembled?;
        if assembled.len() as u64 == state.total && fingerprint(&assembled) == state.digest {
            Ok(assembled.into())
        } else {
            Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot differs from its description",
            ))
        }
    }

    /// Returns the names and lengths of the chunks that are contiguous from the first byte.
    fn chunks(&self, from: MemberId, state: &StateId) -> io::Result<Vec<(String, u64)>> {
        let entries = match fs::read_dir(self.directory.path().join(state.directory(from))) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .collect();
        names.sort();
        let mut end = 0;
        let mut chunks = Vec::new();
        for name in names {
            let range = name
                .split_once('-')
                .and_then(|(a, b)| Some((a.parse::<u64>().ok()?, b.parse::<u64>().ok()?)));
            if let Some((start, after)) =
                range.filter(|(start, after)| *start == end && after > start)
            {
                chunks.push((name, after - start));
                end = after;
            }
        }
        Ok(chunks)
    }

    fn clear(&self) -> io::Result<()> {
        coracle_disk::directories::remove_dir(&self.directory.path().join(DIRECTORY))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM: MemberId = MemberId(2);

    #[test]
    fn a_snapshot_is_assembled_from_chunks_even_after_an_interruption() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(temp_dir.path(), None).unwrap();
        let bytes: Vec<u8> = (0..100_u8).collect();
        let state = StateId::of(SnapshotMark { index: 9, term: 2 }, &bytes);
        assert!(state.is_sound());
        let incoming = Incoming::new(directory.clone());
        assert_eq!(incoming.add(FROM, &state, 0, &bytes[..60]).unwrap(), 60);
        let incoming = Incoming::new(directory.clone());
        assert_eq!(incoming.have(FROM, &state).unwrap(), 60);
        assert_eq!(
            incoming.add(FROM, &state, 30, &bytes[30..]).unwrap(),
            60,
            "a piece from elsewhere is not kept"
        );
        assert_eq!(
            incoming.add(FROM, &state, 60, &[0; 41]).unwrap(),
            60,
            "more than was said is not kept"
        );
        assert_eq!(incoming.add(FROM, &state, 60, &bytes[60..]).unwrap(), 100);
        assert_eq!(incoming.finish(FROM, &state).unwrap(), bytes);
        assert_eq!(incoming.have(FROM, &state).unwrap(), 0);
        assert!(
            incoming.finish(FROM, &state).is_err(),
            "it is not here any more"
        );
    }

    #[test]
    fn a_snapshot_with_an_unreadable_chunk_restarts_from_the_first() {
        let directory = tempfile::tempdir().unwrap();
        let incoming = Incoming::new(DataDirectory::open(directory.path(), None).unwrap());
        let state = StateId::of(SnapshotMark { index: 9, term: 2 }, b"right");
        incoming.add(FROM, &state, 0, b"right").unwrap();
        let (chunk, _) = incoming.chunks(FROM, &state).unwrap().remove(0);
        fs::write(
            directory.path().join(state.directory(FROM)).join(chunk),
            b"damaged",
        )
        .unwrap();
        incoming.finish(FROM, &state).unwrap_err();
        assert_eq!(incoming.have(FROM, &state).unwrap(), 0);
    }

    #[test]
    fn a_snapshot_that_differs_from_its_description_is_rejected_and_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let incoming = Incoming::new(DataDirectory::open(directory.path(), None).unwrap());
        let mark = SnapshotMark { index: 9, term: 2 };
        let state = StateId::of(mark, b"right");
        incoming.add(FROM, &state, 0, b"wrong").unwrap();
        assert!(incoming.finish(FROM, &state).is_err());
        incoming.add(FROM, &state, 0, b"ri").unwrap();
        let other = StateId::of(mark, b"other");
        incoming.add(FROM, &other, 0, b"ot").unwrap();
        assert_eq!(incoming.have(FROM, &state).unwrap(), 0);
        let evil = StateId {
            digest: "../../../../../etc".into(),
            ..other
        };
        assert!(!evil.is_sound());
    }
}
