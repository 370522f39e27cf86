//! Backups: one file from which a cluster begins again, on the same machine or a new one.
//!
//! A file is a readable head (the version, when it was saved, how it is protected) and sealed pieces. They hold the cluster's
//! authority and keys, the place in the log, and the state, which has a checksum of its own. Each piece is bound to the head, its
//! number, and whether it is the last. So the reader notices every change, gap, cut and mixture. The key of a backup opens the
//! whole cluster.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use coracle_base::Timestamp;
use coracle_base::wire::{self, Damage};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::files::{self, Files, Machine};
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
    /// The file of keys where it was when the backup was saved: on the same machine it may still be there.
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
    /// Makes the pieces of a backup. It takes the encoded state, its last index and term, the cluster's uid, and the time. It is sealed
    /// with the passphrase or, without one, with the keys to the data.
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
                (Protection::Passphrase(salt), Sealer::of_passphrase(passphrase, &salt))
            }
            (None, Some(sealer)) => (Protection::KeyFile(sealer.path().display().to_string()), sealer.clone()),
            (None, None) => {
                let message = "a cluster in memory has no key to seal a backup with: give a passphrase";
                return Err(Error::new(ErrorKind::Invalid, message));
            }
        };
        let version = env!("CARGO_PKG_VERSION").into();
        let head = BackupHead { saved_at, version, cluster, protection, id };
        let contents = BackupContents { index, term, identity: self.identity.clone(), state };
        Ok(BackupPieces::new(&head, contents, sealer))
    }
}

/// A backup as it is written: the head, then sealed pieces, each with its length and whether it is the last.
#[derive(Debug)]
pub struct BackupPieces {
    head: Option<Bytes>,
    binding: String,
    plain: Bytes,
    number: u64,
    sealer: Sealer,
}

impl BackupPieces {
    fn new(head: &BackupHead, contents: BackupContents, sealer: Sealer) -> Self {
        let head = wire::encode(&(MAGIC, BackupHead::FORMAT, head));
        Self {
            binding: binding(&head),
            head: Some(head.into()),
            plain: wire::encode(&contents).into(),
            number: 0,
            sealer,
        }
    }
}

impl Iterator for BackupPieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some(head) = self.head.take() {
            return Some(head);
        }
        if self.plain.is_empty() {
            return None;
        }
        let piece = self.plain.split_to(self.plain.len().min(PIECE_BYTES));
        let last = self.plain.is_empty();
        let sealed = self.sealer.seal(&purpose(&self.binding, self.number, last), &piece);
        self.number += 1;
        let mut framed = vec![last.into()];
        framed.extend_from_slice(&(sealed.len() as u32).to_be_bytes());
        framed.extend_from_slice(&sealed);
        Some(framed.into())
    }
}

impl BackupHead {
    /// The layout of backups that this version writes, and the only one that it reads.
    pub const FORMAT: u8 = 2;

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
        let mut input = bounded.strip_prefix(MAGIC).ok_or("it is not a backup of a cluster")?;
        let format: u8 = wire::take(&mut input)?;
        if format != Self::FORMAT {
            let age = if format > Self::FORMAT { "a newer" } else { "an unreleased" };
            return Err(format!("it was saved by {age} version of Coracle (format {format})").into());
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
            (Protection::Passphrase(_), _) => invalid("the backup is sealed with a passphrase: give it".into()),
            (Protection::KeyFile(path), BackupKey::Passphrase(_)) => {
                invalid(format!("the backup is sealed with the cluster's keys, not a passphrase: they were in {path}"))
            }
            (Protection::KeyFile(_), BackupKey::File(file)) => Sealer::open_file(&Machine, file, false),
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

/// Writes a backup into a new file, durable; nothing is left of one that could not be written whole.
///
/// # Errors
///
/// When the file is there already, or cannot be written.
pub fn write_backup(file: &Path, pieces: BackupPieces) -> Result<(), Error> {
    write_backup_on(&Machine, file, pieces)
}

pub(crate) fn write_backup_on(files: &dyn Files, file: &Path, mut pieces: BackupPieces) -> Result<(), Error> {
    let failed = |source| Error::file("write", file, source);
    if files.is_there(file) {
        return Err(Error::new(ErrorKind::Invalid, format!("{} already exists", file.display())));
    }
    durable::replace_with(files, file, |out| pieces.try_for_each(|piece| out.write_all(&piece))).map_err(failed)
}

/// Everything that a backup holds. The state in it has yet to be decoded.
///
/// # Errors
///
/// When the file is unreadable, no backup, too new, damaged or truncated, or the key does not open it.
pub fn read_backup(file: &Path, key: &BackupKey) -> Result<(BackupHead, BackupContents), Error> {
    let absent = || Error::file("read", file, io::ErrorKind::NotFound.into());
    let bytes = files::read(&Machine, file).map_err(|source| Error::file("read", file, source))?.ok_or_else(absent)?;
    let unusable = || Error::new(ErrorKind::Corrupt, format!("{} cannot be used", file.display()));
    let (head, head_bytes, rest) =
        BackupHead::decode(&bytes).map_err(|source| unusable().because(Remedy::OtherBackup.after(source)))?;
    let sealer = head.sealer(key)?;
    let contents = open_contents(head_bytes, rest, &sealer)
        .map_err(|source| unusable().because(Remedy::OtherBackup.after(source)))?;
    Ok((head, contents))
}

/// Why a backup cannot be opened.
#[derive(Debug, thiserror::Error)]
enum Unreadable {
    #[error("{0}")]
    Damage(#[from] Damage),
    #[error("it ends early: piece {0} is missing or incomplete")]
    Truncated(u64),
    #[error("piece {number} cannot be opened")]
    Sealed { number: u64, source: OpenError },
    #[error("{0} bytes follow its end")]
    Longer(usize),
}

/// Opens the pieces after the head.
fn open_contents(head: &[u8], mut rest: &[u8], sealer: &Sealer) -> Result<BackupContents, Unreadable> {
    let binding = binding(head);
    let mut plain = Vec::with_capacity(rest.len());
    for number in 0.. {
        let (flag, after) = rest.split_first().ok_or(Unreadable::Truncated(number))?;
        let (length, after) = after.split_first_chunk().ok_or(Unreadable::Truncated(number))?;
        let length = u32::from_be_bytes(*length) as usize;
        if length > PIECE_BYTES + PIECE_OVERHEAD {
            return Err(Damage::from(format!("piece {number} has the invalid length {length}")).into());
        }
        let (sealed, after) = after.split_at_checked(length).ok_or(Unreadable::Truncated(number))?;
        let last = *flag == 1;
        let opened = sealer.open(&purpose(&binding, number, last), sealed);
        plain.extend_from_slice(&opened.map_err(|source| Unreadable::Sealed { number, source })?);
        rest = after;
        if last {
            break;
        }
    }
    if !rest.is_empty() {
        return Err(Unreadable::Longer(rest.len()));
    }
    Ok(wire::decode(&plain)?)
}

/// The value that binds pieces to their head.
fn binding(head: &[u8]) -> String {
    hex::encode(Sha256::digest(head))
}

fn purpose(binding: &str, number: u64, last: bool) -> String {
    format!("backup {binding} {number}{}", if last { " last" } else { "" })
}

#[cfg(test)]
mod tests;
