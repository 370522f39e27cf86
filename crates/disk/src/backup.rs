//! Backups: one file from which a cluster begins again, on the same machine or a new one.
//!
//! A file is a readable head (the version, when it was saved, how it is protected) and sealed
//! pieces, which form sections. The first section holds the cluster's authority and keys, the place
//! in the log, and the state, which has a checksum of its own. The caller fills the further
//! sections, which may be larger than memory. Each piece is bound to the head, its number, and what
//! it ends. So the reader notices every change, gap, cut and mixture. The key of a backup opens the
//! whole cluster.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use coracle_base::Timestamp;
use coracle_base::wire::{self, Damage};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::files::{Files, Machine};
use crate::seal::{OpenError, SALT, Sealer, random};
use crate::{Error, ErrorKind, Remedy, durable};

const MAGIC: &[u8; 8] = b"corback\0";
/// How much of the contents one piece seals.
const PIECE_BYTES: usize = 1 << 20;
/// How much longer than that a sealed piece can be.
const PIECE_OVERHEAD: usize = 1 << 10;
/// The longest head: a few short texts.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The shortest passphrase that is taken, in bytes.
const PASSPHRASE_MIN: usize = 8;

/// The key or passphrase that opens a backup.
#[derive(Clone)]
#[non_exhaustive]
pub enum BackupKey {
    /// The file of keys to the data of the cluster that was saved, or a copy of it.
    File(PathBuf),
    /// The passphrase that the backup was saved with.
    Passphrase(String),
    /// The file of keys where it was when the backup was saved: on the same machine it may still be
    /// there.
    Found,
}

impl std::fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Passphrase(_) => f.write_str("Passphrase"),
            Self::Found => f.write_str("Found"),
        }
    }
}

/// The part of a backup that is readable without its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHead {
    /// When it was saved.
    pub saved_at: Timestamp,
    /// The version of Coracle that saved it.
    pub version: String,
    /// The uid of the namespace `kube-system`, by which clusters are told apart.
    pub cluster: String,
    protection: Protection,
    /// Random: pieces of two backups cannot be mixed.
    id: [u8; 16],
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Protection {
    /// By the keys of a file: where it was.
    KeyFile(String),
    /// By a key that is derived from a passphrase and this salt.
    Passphrase([u8; SALT]),
}

/// The sealed part of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupContents {
    /// The index of the last entry that is in the state.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The files of the data directory by which the cluster proves itself: names and texts.
    pub identity: Vec<(String, String)>,
    /// The state, as the store encodes it.
    pub state: Bytes,
}

/// A running member's identity and keys for its backups.
#[derive(Clone, Debug)]
pub struct BackupSource {
    /// The files by which the cluster proves itself: names and texts.
    pub identity: Vec<(String, String)>,
    /// The keys to the data; none when the cluster is in memory.
    pub sealer: Option<Sealer>,
}

impl BackupSource {
    /// Makes the pieces of a backup. It takes the encoded state, its last index and term, the
    /// cluster's uid, and the time. It is sealed with the passphrase or, without one, with the keys
    /// to the data.
    ///
    /// # Errors
    ///
    /// When there is neither, or when the passphrase is too short.
    pub fn save(
        &self,
        state: Bytes,
        (index, term): (u64, u64),
        cluster: String,
        saved_at: Timestamp,
        passphrase: Option<&str>,
    ) -> Result<BackupPieces, Error> {
        let mut id = [0; 16];
        random(&mut id)?;
        let (protection, sealer) = match (passphrase, &self.sealer) {
            (Some(passphrase), _) => {
                if passphrase.len() < PASSPHRASE_MIN {
                    let message = format!("a passphrase has at least {PASSPHRASE_MIN} bytes");
                    return Err(Error::new(ErrorKind::Invalid, message));
                }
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
                    "a cluster in memory has no key to seal a backup with: give a passphrase";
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

/// What ends with a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ends {
    Nothing = 0,
    File = 1,
    Section = 2,
}

/// A backup as it is written: the head, then sealed pieces, each with its length and what it ends.
///
/// The iterator gives the pieces that are ready. The caller may then add sections, and must call
/// [`Self::finish`].
#[derive(Debug)]
pub struct BackupPieces {
    head: Option<Bytes>,
    binding: String,
    /// The bytes that wait to be sealed, and what their last piece ends.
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
    /// When the iterator has not given all pieces of an ended section.
    pub fn add(&mut self, bytes: &[u8]) {
        assert_eq!(
            self.ends,
            Ends::Nothing,
            "the pieces of the last section were taken"
        );
        self.plain.drain(..std::mem::take(&mut self.sealed_until));
        self.plain.extend_from_slice(bytes);
    }

    /// Ends the current section.
    pub fn end_section(&mut self) {
        self.add(&[]);
        self.ends = Ends::Section;
    }

    /// The remaining pieces, with the one that ends the file.
    pub fn finish(mut self) -> Vec<Bytes> {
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
    /// The layout of backups that this version writes, and the only one that it reads.
    pub const FORMAT: u8 = 3;

    /// The file of keys that the backup is sealed with, where it was; none for a passphrase.
    pub fn key_file(&self) -> Option<&Path> {
        match &self.protection {
            Protection::KeyFile(path) => Some(Path::new(path)),
            Protection::Passphrase(_) => None,
        }
    }

    /// The head of a file, its bytes, and the rest of the file.
    fn decode(file: &[u8]) -> Result<(Self, &[u8], &[u8]), Damage> {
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

    /// The keys that the backup was sealed with.
    fn sealer(&self, key: &BackupKey) -> Result<Sealer, Error> {
        let invalid = |message: String| Err(Error::new(ErrorKind::Invalid, message));
        match (&self.protection, key) {
            (Protection::Passphrase(salt), BackupKey::Passphrase(passphrase)) => {
                Ok(Sealer::of_passphrase(passphrase, salt))
            }
            (Protection::Passphrase(_), _) => {
                invalid("the backup is sealed with a passphrase: give it".into())
            }
            (Protection::KeyFile(path), BackupKey::Passphrase(_)) => invalid(format!(
                "the backup is sealed with the cluster's keys, not a passphrase: they were in {path}"
            )),
            (Protection::KeyFile(_), BackupKey::File(file)) => {
                Sealer::open_file(&Machine, file, false)
            }
            (Protection::KeyFile(path), BackupKey::Found) => {
                let file = PathBuf::from(path);
                if !file.exists() {
                    return invalid(format!(
                        "the backup is sealed with the cluster's keys, which were in {path}: name a copy of that file"
                    ));
                }
                Sealer::open_file(&Machine, &file, false)
            }
        }
    }
}

/// Writes a backup into a new file, durable; nothing is left of one that could not be written
/// whole.
///
/// # Errors
///
/// When the file is there already or cannot be written, or a piece is an error.
pub fn write_backup(
    file: &Path,
    pieces: impl Iterator<Item = io::Result<Bytes>>,
) -> Result<(), Error> {
    write_backup_on(&Machine, file, pieces)
}

pub(crate) fn write_backup_on(
    files: &dyn Files,
    file: &Path,
    mut pieces: impl Iterator<Item = io::Result<Bytes>>,
) -> Result<(), Error> {
    let failed = |source| Error::file("write", file, source);
    if files.is_there(file) {
        return Err(Error::new(
            ErrorKind::Invalid,
            format!("{} already exists", file.display()),
        ));
    }
    durable::replace_with(files, file, |out| {
        pieces.try_for_each(|piece| out.write_all(&piece?))
    })
    .map_err(failed)
}

/// The head and the first section of a backup, and the reader of the others. The state has yet to
/// be decoded.
///
/// # Errors
///
/// When the file is unreadable, no backup, too new, damaged or truncated, or the key does not open
/// it.
pub fn read_backup(
    file: &Path,
    key: &BackupKey,
) -> Result<(BackupHead, BackupContents, BackupSections), Error> {
    let failed = |source| Error::file("read", file, source);
    let mut opened = std::fs::File::open(file).map_err(failed)?;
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
    let (head, head_bytes, rest) = BackupHead::decode(&bytes)
        .map_err(|source| unusable().because(Remedy::OtherBackup.after(source)))?;
    let rest = Box::new(io::Cursor::new(rest.to_vec()).chain(opened));
    let mut sections = BackupSections::new(head_bytes, rest, head.sealer(key)?);
    let contents = sections
        .contents()
        .map_err(|source| unusable().because(Remedy::OtherBackup.after(source)))?;
    Ok((head, contents, sections))
}

/// Why a backup cannot be opened.
#[derive(Debug, thiserror::Error)]
enum Unreadable {
    #[error("{0}")]
    Damage(#[from] Damage),
    #[error("{0}")]
    Disk(io::Error),
    #[error("it ends early: piece {0} is missing or incomplete")]
    Truncated(u64),
    #[error("piece {number} cannot be opened")]
    Sealed { number: u64, source: OpenError },
    #[error("{0} bytes follow its end")]
    Longer(u64),
}

/// Reads the sections of a backup. As a [`Read`] it ends with the current section, and gives only
/// verified bytes.
///
/// After one failure every read fails, so a caller that goes on cannot miss the damage.
pub struct BackupSections {
    file: Box<dyn Read + Send>,
    binding: String,
    sealer: Sealer,
    number: u64,
    /// The unread bytes of the last piece, and what it ends.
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

    /// Skips the rest of the current section. Returns whether another follows; if not, the whole
    /// file is verified.
    ///
    /// # Errors
    ///
    /// When the file is unreadable, damaged or truncated.
    pub fn next_section(&mut self) -> io::Result<bool> {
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
        self.failure.clone().map_or(Ok(()), |why| {
            Err(io::Error::new(io::ErrorKind::InvalidData, why))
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
        if length > PIECE_BYTES + PIECE_OVERHEAD {
            return Err(
                Damage::from(format!("piece {number} has the invalid length {length}")).into(),
            );
        }
        let mut sealed = vec![0; length];
        self.file.read_exact(&mut sealed).map_err(failed)?;
        let opened = self
            .sealer
            .open(&purpose(&self.binding, number, flag), &sealed);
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

/// The value that binds pieces to their head.
fn binding(head: &[u8]) -> String {
    hex::encode(Sha256::digest(head))
}

fn purpose(binding: &str, number: u64, ends: u8) -> String {
    format!("backup {binding} {number} {ends}")
}

#[cfg(test)]
mod tests;
