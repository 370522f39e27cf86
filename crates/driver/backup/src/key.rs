//! The keys that open backups, and the files in which they are kept.

use std::path::{Path, PathBuf};

use coracle_credentials::identity::Identity;
use coracle_disk::{BACKUP_KEY_MARK, Sealer};
use coracle_member_handle::{Error, ErrorKind};
use ring::digest::SHA256;
use ring::hmac;

/// The minimum length of a passphrase, in bytes.
const PASSPHRASE_MIN: usize = 8;

/// The key or passphrase that decrypts a backup.
#[derive(Clone)]
#[non_exhaustive]
pub enum BackupKey {
    /// The file with the cluster's backup key, or a copy of that file.
    File(PathBuf),
    /// The passphrase that the backup was saved with, or that of its schedule.
    Passphrase(String),
    /// The key file at the path recorded in the backup. This is useful when restoring on the same
    /// machine.
    Found,
    /// Like `Found`, but also tries the key files with these contents.
    #[doc(hidden)]
    Known(Vec<String>),
}

// Written by hand to keep the passphrase out of logs.
impl std::fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Passphrase(_) => f.write_str("Passphrase"),
            Self::Found => f.write_str("Found"),
            Self::Known(_) => f.write_str("Known"),
        }
    }
}

/// Fails for a passphrase that is too short to protect a backup.
pub(crate) fn check_passphrase(passphrase: &str) -> Result<(), Error> {
    if passphrase.len() < PASSPHRASE_MIN {
        let message = format!("a passphrase must have at least {PASSPHRASE_MIN} bytes");
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    Ok(())
}

/// One backup key, in hexadecimal.
pub(crate) struct Key(pub(crate) String);

impl Key {
    /// Returns the keys of a key file, newest first.
    pub(crate) fn all_in(text: &str) -> Vec<Self> {
        let lines = text.lines().map(str::trim);
        let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        keys.map(|line| Self(line.to_ascii_lowercase())).collect()
    }

    pub(crate) fn current(identity: &Identity) -> Self {
        Self::all_in(&identity.backup_key_file()).swap_remove(0)
    }

    /// Returns a name that reveals nothing of the key.
    pub(crate) fn id(&self) -> String {
        hex::encode(self.derive(b"coracle name of a repository"))
    }

    pub(crate) fn derive(&self, purpose: &[u8]) -> hmac::Tag {
        hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA512, self.0.as_bytes()),
            purpose,
        )
    }
}

/// The contents of a valid key file.
pub(crate) struct KeyFile {
    pub(crate) sealer: Sealer,
    #[cfg_attr(
        not(feature = "scheduled-backups"),
        expect(dead_code, reason = "only a repository needs it")
    )]
    pub(crate) text: String,
}

impl KeyFile {
    fn parse(path: &Path, bytes: Vec<u8>) -> Option<Self> {
        let text = String::from_utf8(bytes).ok()?;
        let sealer = Sealer::parse(path, text.clone().into())?;
        Some(Self { sealer, text })
    }
}

impl BackupKey {
    /// Returns the keys for a backup that was encrypted with the key file at `original`.
    pub(crate) fn read(&self, original: &str) -> Result<KeyFile, Error> {
        let place = Path::new(original);
        match self {
            Self::Passphrase(_) => {
                let message = format!(
                    "the backup is encrypted with the cluster's keys, not a passphrase: they were in {original}"
                );
                Err(Error::new(ErrorKind::Invalid, message))
            }
            Self::File(file) => read_key_file(file, original),
            Self::Found if place.exists() => read_key_file(place, original),
            Self::Found => Err(key_not_found(original)),
            Self::Known(known) => {
                let parse = |text: &str| KeyFile::parse(place, text.into());
                let mut texts = known.clone();
                texts.extend(std::fs::read_to_string(place));
                // One damaged file must not hide the keys of the others.
                texts.retain(|text| parse(text).is_some());
                parse(&texts.join("\n")).ok_or_else(|| key_not_found(original))
            }
        }
    }

    /// The error for the valid key file `tried`, which is not the one of `backup`.
    pub(crate) fn does_not_open(&self, backup: &Path, tried: &Path, original: &str) -> Error {
        if matches!(self, Self::Known(_)) {
            return key_not_found(original);
        }
        let message = format!(
            "the key file {} does not decrypt {}; {}",
            tried.display(),
            backup.display(),
            name_key_file(original)
        );
        Error::new(ErrorKind::Corrupt, message)
    }
}

/// Reads the key file for a backup whose keys were at the path `original`. Unlike a data
/// directory's key file, the user has chosen it, so the advice is to choose another.
fn read_key_file(file: &Path, original: &str) -> Result<KeyFile, Error> {
    let text = coracle_os::input::read_text(file);
    let text = text.map_err(|source| Error::file("read", file, source))?;
    KeyFile::parse(file, text.into()).ok_or_else(|| {
        let advice = name_key_file(original);
        let message = format!("{} is not a key file; {advice}", file.display());
        Error::new(ErrorKind::Corrupt, message)
    })
}

fn key_not_found(original: &str) -> Error {
    let message = format!(
        "the backup is encrypted with the cluster's keys, which were in {original}: name a copy of that file"
    );
    Error::new(ErrorKind::Invalid, message)
}

/// Makes sure that `directory` has a file with these backup keys, and returns them. The file is named
/// after its contents, so it has the same name on every machine and never replaces another key.
///
/// # Errors
///
/// Fails if `text` is not a key file, or if the file cannot be written.
pub fn keep_backup_keys(directory: &Path, text: &str) -> Result<Sealer, Error> {
    let digest = hex::encode(&ring::digest::digest(&SHA256, text.as_bytes()).as_ref()[..8]);
    let path = directory.join(format!("{BACKUP_KEY_MARK}{digest}.key"));
    let sealer = Sealer::parse(&path, text.into())
        .ok_or_else(|| Error::new(ErrorKind::Corrupt, "the backup key is malformed"))?;
    if !std::fs::read_to_string(&path).is_ok_and(|found| found == text) {
        coracle_disk::write_file(&path, text.as_bytes())
            .map_err(|source| Error::file("write", &path, source))?;
    }
    Ok(sealer)
}

/// Returns the contents of the readable files with backup keys in `directory`.
pub fn kept_backup_keys(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| {
            entry
                .file_name()
                .to_string_lossy()
                .contains(BACKUP_KEY_MARK)
        })
        .filter_map(|entry| std::fs::read_to_string(entry.path()).ok())
        .collect()
}

fn name_key_file(original: &str) -> String {
    format!("name a copy of {original} as it was when the backup was saved")
}
