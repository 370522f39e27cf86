//! A backup in a single file, from which a cluster can be restored, on the same machine or a new one.
//!
//! A backup consists of a plaintext header (the version, the time of saving and the kind of
//! protection) and encrypted chunks, which are grouped into sections. The first section holds the
//! cluster's CA and keys, the log position, and the state, which has its own checksum. The caller
//! fills the remaining sections, which may be larger than memory. Each chunk is authenticated
//! together with the header, its sequence number and its end marker, so the reader detects
//! modified, missing, truncated and foreign chunks. Anyone who can decrypt a backup has full access
//! to the cluster.

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use coracle_base::Timestamp;
use coracle_base::wire::{self, WireError};
use coracle_disk::{OpenError, Remedy, SALT, Sealer, random};
use coracle_member_handle::{Error, ErrorKind};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::key::{BackupKey, check_passphrase};

const MAGIC: &[u8; 8] = b"corback\0";
/// The maximum number of plaintext bytes in one chunk.
const PIECE_BYTES: usize = 1 << 20;
/// The maximum number of bytes that encryption adds to a chunk.
const PIECE_OVERHEAD: usize = 1 << 10;
/// The size limit of the header, which holds only a few short strings.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The part of a backup that is readable without its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupHead {
    /// When the backup was saved.
    pub(crate) saved_at: Timestamp,
    /// The version of Coracle that saved it.
    pub(crate) version: String,
    /// The UID of the `kube-system` namespace, which identifies the cluster.
    pub(crate) cluster: String,
    protection: Protection,
    /// A random value that prevents the chunks of two backups from being mixed.
    id: [u8; 16],
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Protection {
    /// Encrypted with the key file that was at this path.
    KeyFile(String),
    /// Encrypted with a key derived from a passphrase and this salt.
    Passphrase([u8; SALT]),
}

/// The first encrypted section of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupContents {
    /// The index of the last log entry that the state includes.
    pub(crate) index: u64,
    /// The term of that entry.
    pub(crate) term: u64,
    /// The cluster's certificates and private keys, as pairs of file name and contents.
    pub(crate) identity: Vec<(String, String)>,
    /// The state, as the store encodes it.
    pub(crate) state: Bytes,
}

/// The identity and keys that a running member needs to write backups.
#[derive(Clone, Debug)]
pub(crate) struct BackupSource {
    /// The cluster's certificates and private keys, as pairs of file name and contents.
    pub(crate) identity: Vec<(String, String)>,
    /// The keys that encrypt the backup, or `None` for an in-memory cluster.
    pub(crate) sealer: Option<Sealer>,
}

impl BackupSource {
    /// Starts a backup of the encoded `state`. The backup is encrypted with `passphrase` if there
    /// is one, and otherwise with the keys.
    ///
    /// # Errors
    ///
    /// Fails if the passphrase is too short, or if there is neither a passphrase nor a key.
    pub(crate) fn save(
        &self,
        state: Bytes,
        index: u64,
        term: u64,
        cluster: String,
        saved_at: Timestamp,
        passphrase: Option<&str>,
    ) -> Result<BackupPieces, Error> {
        let mut id = [0; 16];
        random(&mut id)?;
        let (protection, sealer) = match (passphrase, &self.sealer) {
            (Some(passphrase), _) => {
                check_passphrase(passphrase)?;
                let mut salt = [0; SALT];
                random(&mut salt)?;
                (
                    Protection::Passphrase(salt),
                    Sealer::of_passphrase(passphrase, &salt),
                )
            }
            (None, Some(sealer)) => (
                Protection::KeyFile(sealer.path().display().to_string()),
                sealer.clone(),
            ),
            (None, None) => {
                let message =
                    "a cluster in memory has no key to encrypt a backup with: give a passphrase";
                return Err(Error::new(ErrorKind::Invalid, message));
            }
        };
        let version = env!("CARGO_PKG_VERSION").into();
        let head = BackupHead {
            saved_at,
            version,
            cluster,
            protection,
            id,
        };
        let contents = BackupContents {
            index,
            term,
            identity: self.identity.clone(),
            state,
        };
        Ok(BackupPieces::new(&head, contents, sealer))
    }
}

/// Marks whether a chunk is the last of its section or of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ends {
    Nothing = 0,
    File = 1,
    Section = 2,
}

/// A backup being written: the header, then encrypted chunks, each prefixed with its end marker and
/// length.
///
/// The iterator yields the chunks that are ready. The caller may then add sections, and must call
/// [`Self::finish`].
#[derive(Debug)]
pub(crate) struct BackupPieces {
    head: Option<Bytes>,
    binding: String,
    /// The buffered plaintext. The bytes before `sealed_until` have already been encrypted.
    plain: Vec<u8>,
    sealed_until: usize,
    ends: Ends,
    number: u64,
    sealer: Sealer,
}

impl BackupPieces {
    fn new(head: &BackupHead, contents: BackupContents, sealer: Sealer) -> Self {
        let head = wire::encode(&(MAGIC, BackupHead::FORMAT, head));
        let binding = binding(&head);
        let plain = wire::encode(&contents);
        Self {
            head: Some(head.into()),
            binding,
            plain,
            sealed_until: 0,
            ends: Ends::Section,
            number: 0,
            sealer,
        }
    }

    /// Adds bytes to the current section.
    ///
    /// # Panics
    ///
    /// Panics if the iterator has not yet yielded all chunks of a finished section.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        assert_eq!(
            self.ends,
            Ends::Nothing,
            "the pieces of the last section were taken"
        );
        self.plain.drain(..std::mem::take(&mut self.sealed_until));
        self.plain.extend_from_slice(bytes);
    }

    /// Ends the current section.
    pub(crate) fn end_section(&mut self) {
        self.add(&[]);
        self.ends = Ends::Section;
    }

    /// Returns the remaining chunks, including the one that marks the end of the file.
    pub(crate) fn finish(mut self) -> Vec<Bytes> {
        let mut pieces: Vec<Bytes> = self.by_ref().collect();
        self.ends = Ends::File;
        pieces.extend(self);
        pieces
    }
}

impl Iterator for BackupPieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some(head) = self.head.take() {
            return Some(head);
        }
        let rest = &self.plain[self.sealed_until..];
        let (piece, ends) = match self.ends {
            _ if rest.len() > PIECE_BYTES => (&rest[..PIECE_BYTES], Ends::Nothing),
            // The section is still open, so hold the rest back until its end marker is known.
            Ends::Nothing => return None,
            _ => (rest, std::mem::replace(&mut self.ends, Ends::Nothing)),
        };
        let sealed = self
            .sealer
            .seal(&purpose(&self.binding, self.number, ends as u8), piece);
        self.sealed_until += piece.len();
        self.number += 1;
        let mut framed = vec![ends as u8];
        framed.extend_from_slice(&(sealed.len() as u32).to_be_bytes());
        framed.extend_from_slice(&sealed);
        Some(framed.into())
    }
}

impl BackupHead {
    /// The backup format that this version writes, and the only one that it reads.
    pub(crate) const FORMAT: u8 = 3;

    /// Returns the original path of the backup's key file, or `None` if it uses a passphrase.
    pub(crate) fn key_file(&self) -> Option<&Path> {
        match &self.protection {
            Protection::KeyFile(path) => Some(Path::new(path)),
            Protection::Passphrase(_) => None,
        }
    }

    /// Splits a file into its decoded header, the header's raw bytes, and the rest.
    fn decode(file: &[u8]) -> Result<(Self, &[u8], &[u8]), WireError> {
        let bounded = &file[..file.len().min(HEAD_BYTES_MAX)];
        let mut input = bounded
            .strip_prefix(MAGIC)
            .ok_or("it is not a backup of a cluster")?;
        let format: u8 = wire::take(&mut input)?;
        if format != Self::FORMAT {
            let age = if format > Self::FORMAT {
                "a newer"
            } else {
                "an unreleased"
            };
            return Err(
                format!("it was saved by {age} version of Coracle (format {format})").into(),
            );
        }
        let head = wire::take(&mut input)?;
        let (bytes, rest) = file.split_at(bounded.len() - input.len());
        Ok((head, bytes, rest))
    }

    /// Loads or derives the keys that the backup was encrypted with.
    fn sealer(&self, key: &BackupKey) -> Result<Sealer, Error> {
        let invalid = |message: String| Err(Error::new(ErrorKind::Invalid, message));
        match (&self.protection, key) {
            (Protection::Passphrase(salt), BackupKey::Passphrase(passphrase)) => {
                Ok(Sealer::of_passphrase(passphrase, salt))
            }
            (Protection::Passphrase(_), _) => {
                invalid("the backup is encrypted with a passphrase: give it".into())
            }
            (Protection::KeyFile(original), key) => Ok(key.read(original)?.sealer),
        }
    }

    /// The first release took the byte order mark of a passphrase's file for a part of the
    /// passphrase. Deriving keys is slow, so that happens only if the plain one does not fit.
    fn sealer_with_mark(&self, key: &BackupKey) -> Option<LazySealer> {
        let (Protection::Passphrase(salt), BackupKey::Passphrase(passphrase)) =
            (&self.protection, key)
        else {
            return None;
        };
        let salt = *salt;
        let marked = format!("\u{feff}{passphrase}");
        Some(Box::new(move || Sealer::of_passphrase(&marked, &salt)))
    }

    /// The error for a valid key or passphrase that is not the one of the backup in `file`.
    fn wrong_key(&self, file: &Path, key: &BackupKey, sealer: &Sealer) -> Error {
        match &self.protection {
            Protection::Passphrase(_) => {
                let file = file.display();
                let message = format!(
                    "the passphrase does not decrypt {file}; give the one it was saved with"
                );
                Error::new(ErrorKind::Corrupt, message)
            }
            Protection::KeyFile(original) => key.does_not_open(file, sealer.path(), original),
        }
    }
}

/// Returns a backup's header, its first section, and a reader for the other sections. The state is
/// not decoded. `file` is the name of `opened` in errors.
///
/// # Errors
///
/// Fails if the file is unreadable, not a backup, too new, damaged or truncated, or if `key` does
/// not decrypt it.
pub(crate) fn read_backup(
    mut opened: Box<dyn Read + Send>,
    file: &Path,
    key: &BackupKey,
) -> Result<(BackupHead, BackupContents, BackupSections), Error> {
    let failed = |source| Error::file("read", file, source);
    let mut bytes = Vec::new();
    (&mut opened)
        .take(HEAD_BYTES_MAX as u64)
        .read_to_end(&mut bytes)
        .map_err(failed)?;
    let unusable = || {
        Error::new(
            ErrorKind::Corrupt,
            format!("{} cannot be used", file.display()),
        )
    };
    let (head, head_bytes, rest) = BackupHead::decode(&bytes).map_err(|source| {
        let remedy = match bytes.strip_prefix(MAGIC) {
            None => Remedy::RealBackup,
            Some([format, ..]) if *format != BackupHead::FORMAT => Remedy::OtherVersion,
            Some(_) => Remedy::OtherBackup,
        };
        unusable().because(remedy.after(source))
    })?;
    // The first read may have gone past the header, so put those bytes back in front.
    let rest = Box::new(io::Cursor::new(rest.to_vec()).chain(opened));
    let mut sections = BackupSections::new(head_bytes, rest, head.sealer(key)?);
    sections.marked = head.sealer_with_mark(key);
    let contents = sections.contents().map_err(|source| match source {
        Unreadable::Sealed {
            number: 0,
            source: OpenError::UnknownKey,
        } => head.wrong_key(file, key, &sections.sealer),
        source => unusable().because(Remedy::OtherBackup.after(source)),
    })?;
    Ok((head, contents, sections))
}

/// Why a backup cannot be opened.
#[derive(Debug, thiserror::Error)]
enum Unreadable {
    #[error("{0}")]
    Decode(#[from] WireError),
    #[error("{0}")]
    Disk(io::Error),
    #[error("it ends early: piece {0} is missing or incomplete")]
    Truncated(u64),
    #[error("piece {number} cannot be opened")]
    Sealed { number: u64, source: OpenError },
    #[error("{0} bytes follow its end")]
    Longer(u64),
}

type LazySealer = Box<dyn FnOnce() -> Sealer + Send>;

/// Reads the sections of a backup. The [`Read`] implementation returns only authenticated bytes,
/// and reports EOF at the end of the current section.
///
/// After one failure every read fails, so a caller that continues cannot miss the damage.
pub(crate) struct BackupSections {
    file: Box<dyn Read + Send>,
    binding: String,
    sealer: Sealer,
    /// The keys to try if `sealer` does not open the first piece.
    marked: Option<LazySealer>,
    number: u64,
    /// The unread bytes of the current chunk.
    plain: Bytes,
    ends: Ends,
    failure: Option<String>,
}

impl std::fmt::Debug for BackupSections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupSections")
            .field("number", &self.number)
            .finish_non_exhaustive()
    }
}

impl BackupSections {
    fn new(head: &[u8], file: Box<dyn Read + Send>, sealer: Sealer) -> Self {
        let binding = binding(head);
        Self {
            file,
            binding,
            sealer,
            marked: None,
            number: 0,
            plain: Bytes::new(),
            ends: Ends::Nothing,
            failure: None,
        }
    }

    /// Decodes the first section.
    fn contents(&mut self) -> Result<BackupContents, Unreadable> {
        let mut plain = Vec::new();
        while self.ends == Ends::Nothing {
            self.open_piece()?;
            plain.extend_from_slice(&std::mem::take(&mut self.plain));
        }
        Ok(wire::decode(&plain)?)
    }

    /// Skips the rest of the current section and returns whether another follows. If none does, the
    /// whole file has been verified.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, damaged or truncated.
    pub(crate) fn next_section(&mut self) -> io::Result<bool> {
        io::copy(self, &mut io::sink())?;
        if self.ends == Ends::Section {
            self.advance()?;
        }
        Ok(self.ends != Ends::File || !self.plain.is_empty())
    }

    fn advance(&mut self) -> io::Result<()> {
        if self.failure.is_none() {
            self.failure = self.open_piece().err().map(|error| error.to_string());
        }
        self.failure.clone().map_or(Ok(()), |reason| {
            Err(io::Error::new(io::ErrorKind::InvalidData, reason))
        })
    }

    fn open_piece(&mut self) -> Result<(), Unreadable> {
        let number = self.number;
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => Unreadable::Truncated(number),
            _ => Unreadable::Disk(error),
        };
        let mut frame = [0; 5];
        self.file.read_exact(&mut frame).map_err(failed)?;
        let [flag, length @ ..] = frame;
        let length = u32::from_be_bytes(length) as usize;
        // The length is not authenticated yet, so check it before allocating.
        if length > PIECE_BYTES + PIECE_OVERHEAD {
            return Err(
                WireError::from(format!("piece {number} has the invalid length {length}")).into(),
            );
        }
        let mut sealed = vec![0; length];
        self.file.read_exact(&mut sealed).map_err(failed)?;
        let purpose = purpose(&self.binding, number, flag);
        let mut opened = self.sealer.open(&purpose, &sealed);
        if let Some(marked) = self.marked.take()
            && matches!(opened, Err(OpenError::UnknownKey))
        {
            self.sealer = marked();
            opened = self.sealer.open(&purpose, &sealed);
        }
        let plain = opened.map_err(|source| Unreadable::Sealed { number, source })?;
        let ends = [Ends::File, Ends::Section]
            .into_iter()
            .find(|ends| *ends as u8 == flag)
            .unwrap_or(Ends::Nothing);
        if ends == Ends::File
            && let more @ 1.. = io::copy(&mut self.file, &mut io::sink()).map_err(failed)?
        {
            return Err(Unreadable::Longer(more));
        }
        self.plain = plain.into();
        self.ends = ends;
        self.number = number + 1;
        Ok(())
    }
}

impl Read for BackupSections {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.plain.is_empty() && self.ends == Ends::Nothing {
            self.advance()?;
        }
        let count = into.len().min(self.plain.len());
        into[..count].copy_from_slice(&self.plain.split_to(count));
        Ok(count)
    }
}

/// Returns the digest that ties chunks to their header.
fn binding(head: &[u8]) -> String {
    hex::encode(digest(&SHA256, head))
}

fn purpose(binding: &str, number: u64, ends: u8) -> String {
    format!("backup {binding} {number} {ends}")
}

#[cfg(test)]
mod tests;
