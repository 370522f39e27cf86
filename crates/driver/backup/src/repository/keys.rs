//! The keys of a repository.
//!
//! A schedule derives the master key from the backup key, so it needs no key file of restic. It
//! writes two for others: one whose password is the backup key, and one for the owner's passphrase.

use std::path::{Path, PathBuf};
use std::{fs, io};

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead as _;
use coracle_disk::remove_durably;
use coracle_member_handle::{Error, ErrorKind};
use rustic_core::repofile::{KeyFile, MasterKey};

use super::files::{add_file, name_of};
use crate::key::Key;

const KEYS: &str = "keys";
/// The user in the key file of the passphrase. It tells that file from those that the owner adds.
const PASSPHRASE_USER: &str = "coracle-passphrase";
const BLOCK_SIZE: u32 = 8;
const NONCE_BYTES: usize = 16;

/// The parameters of scrypt.
#[derive(Clone, Copy)]
struct Cost {
    log2: u8,
    passes: u32,
}

/// A backup key has 256 random bits, so it needs no protection against guessing.
const KEY_COST: Cost = Cost {
    log2: 10,
    passes: 1,
};
/// It takes 16 MiB, where rustic's own choice would take 128 MiB from a small machine. The passes
/// make up for the time.
const PASSPHRASE_COST: Cost = Cost {
    log2: 14,
    passes: 5,
};

/// restic's encryption, in which the nonce precedes the text.
pub(super) struct Cipher(Aes256CtrPoly1305Aes);

impl Cipher {
    pub(super) fn of(master: &MasterKey) -> Option<Self> {
        let key = [&master.encrypt[..], &master.mac.k, &master.mac.r].concat();
        Some(Self::new(key.try_into().ok()?))
    }

    fn new(key: [u8; 64]) -> Self {
        Self(Aes256CtrPoly1305Aes::new(&key.into()))
    }

    fn of_password(password: &str, file: &KeyFile) -> io::Result<Self> {
        let failed = |error: &dyn std::fmt::Display| io::Error::other(error.to_string());
        let cost = scrypt::Params::new(file.n.ilog2() as u8, file.r, file.p);
        let cost = cost.map_err(|it| failed(&it))?;
        let mut key = [0; 64];
        scrypt::scrypt(password.as_bytes(), &file.salt, &cost, &mut key)
            .map_err(|it| failed(&it))?;
        Ok(Self::new(key))
    }

    pub(super) fn seal(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let mut nonce = [0; NONCE_BYTES];
        coracle_disk::random(&mut nonce).map_err(io::Error::other)?;
        let sealed = self.0.encrypt(&nonce.into(), plain);
        let sealed = sealed.map_err(|error| io::Error::other(error.to_string()))?;
        Ok([&nonce[..], &sealed].concat())
    }

    pub(super) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, text) = sealed.split_first_chunk::<NONCE_BYTES>()?;
        self.0.decrypt(&(*nonce).into(), text).ok()
    }
}

impl Key {
    pub(super) fn master(&self) -> MasterKey {
        let derived = self.derive(b"coracle master key of a repository");
        let mut master = MasterKey::new();
        master.encrypt = derived.as_ref()[..32].to_vec();
        master.mac.k = derived.as_ref()[32..48].to_vec();
        master.mac.r = derived.as_ref()[48..].to_vec();
        master
    }

    /// Gives a repository the file with which restic takes this key for a password, unless it has it.
    pub(super) fn write_restic_file(&self, repository: &Path) -> io::Result<()> {
        let files = key_files(repository)?;
        // The other files take much memory to try.
        let mut ours = files
            .iter()
            .filter(|(_, file)| file.n == 1 << KEY_COST.log2);
        if !ours.any(|(_, file)| file.key_from_password(&self.0).is_ok()) {
            let file = self.restic_file(&self.0, KEY_COST)?;
            add_file(&repository.join(KEYS), serde_json::to_vec(&file)?)?;
        }
        Ok(())
    }

    fn restic_file(&self, password: &str, cost: Cost) -> io::Result<KeyFile> {
        let mut file = KeyFile {
            hostname: None,
            username: None,
            created: None,
            kdf: "scrypt".to_owned(),
            n: 1 << cost.log2,
            r: BLOCK_SIZE,
            p: cost.passes,
            data: Vec::new(),
            salt: vec![0; 64],
        };
        coracle_disk::random(&mut file.salt).map_err(io::Error::other)?;
        let master = serde_json::to_vec(&self.master())?;
        file.data = Cipher::of_password(password, &file)?.seal(&master)?;
        Ok(file)
    }
}

/// Returns the key file with which a passphrase opens the repositories of a key.
pub(crate) fn passphrase_file(key: &Key, passphrase: &str) -> Result<String, Error> {
    // restic trims what it reads from a file.
    let file = key.restic_file(passphrase.trim(), PASSPHRASE_COST);
    let text = file.and_then(|mut file| {
        file.username = Some(PASSPHRASE_USER.to_owned());
        Ok(serde_json::to_string(&file)?)
    });
    text.map_err(|source| Error::new(ErrorKind::Failed, "cannot derive a key").because(source))
}

/// Makes this the only [`passphrase_file`] of a repository.
pub(super) fn write_passphrase_file(repository: &Path, text: &str) -> io::Result<()> {
    let directory = repository.join(KEYS);
    let current = directory.join(name_of(text.as_bytes()));
    if !fs::read(&current).is_ok_and(|found| found == text.as_bytes()) {
        add_file(&directory, text.into())?;
    }
    for (path, file) in key_files(repository)? {
        if path != current && file.username.as_deref() == Some(PASSPHRASE_USER) {
            remove_durably(&path)?;
        }
    }
    Ok(())
}

/// Returns the master key that one of these passwords gets from a key file of a repository.
pub(super) fn master_for(repository: &Path, passwords: &[&str]) -> io::Result<Option<MasterKey>> {
    let mut files = key_files(repository)?;
    coracle_base::OrderBy::order_by_key(&mut files[..], |(_, file)| file.n);
    for (_, file) in &files {
        // rustic refuses a cost that would exhaust the machine, but does not give the key away.
        let fits = |password: &&&str| file.key_from_password(password).is_ok();
        if let Some(password) = passwords.iter().find(fits) {
            let master = Cipher::of_password(password, file)?.open(&file.data);
            return Ok(Some(serde_json::from_slice(&master.unwrap_or_default())?));
        }
    }
    Ok(None)
}

/// Skips a damaged file, which must not hide the others.
fn key_files(repository: &Path) -> io::Result<Vec<(PathBuf, KeyFile)>> {
    let entries = match fs::read_dir(repository.join(KEYS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let file = fs::read(&path).ok();
        let file = file.and_then(|it| serde_json::from_slice(&it).ok());
        files.extend(file.map(|file| (path, file)));
    }
    Ok(files)
}
