//! Encrypts the programs that hold secrets, such as the snapshot of an initialized plugin.
//!
//! The mark is part of the program, so it stays with every copy, whatever its name.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use coracle_disk::{DataDirectory, ErrorKind, IMAGE_STORE, SEALED_IMAGES};

use super::{BuiltinImages, ImageStore};
use crate::error::Error;

/// An empty custom section: its ID, its size, the length of its name, and the name.
const MARK: &[u8] = b"\x00\x0f\x0ecoracle:secret";

/// Marks a module or a component in binary format as holding secrets.
pub fn mark_as_secret(binary: &mut Vec<u8>) {
    binary.reserve_exact(MARK.len());
    binary.extend_from_slice(MARK);
}

/// Returns whether a program and its machine code must be encrypted on disk.
pub fn is_secret(binary: &[u8]) -> bool {
    binary.ends_with(MARK)
}

/// Returns the path of an encrypted blob within the store.
fn file(digest: &str) -> String {
    let hex = digest.trim_start_matches("sha256:");
    format!("{SEALED_IMAGES}/{hex}.wasm")
}

impl ImageStore {
    /// Opens the store of a member. No other store on disk can read or write secret programs.
    pub fn of_member(
        member: &DataDirectory,
        builtin: Option<BuiltinImages>,
    ) -> Result<Self, Error> {
        let directory = member.directory(IMAGE_STORE);
        let mut store = Self::open(Some(directory.path().to_owned()), builtin)?;
        store.sealing = Some(directory);
        Ok(store)
    }

    /// Returns where a blob is, if it is encrypted.
    pub(super) fn sealed_path(&self, digest: &str) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join(file(digest))).filter(|path| path.exists())
    }

    pub(super) fn write_sealed(&self, digest: &str, binary: &[u8]) -> Result<(), Error> {
        let directory = self.sealing.as_ref().ok_or(Error::NoKey)?;
        let file = file(digest);
        let written = directory.write(&file, binary);
        written.map_err(Error::io("write", directory.path().join(file)))
    }

    /// Decrypts a blob. That verifies it too, because a ciphertext is bound to its file's name.
    pub(super) fn read_sealed(&self, digest: &str) -> Result<Bytes, Error> {
        let directory = self.sealing.as_ref().ok_or(Error::NoKey)?;
        let file = file(digest);
        let path = directory.path().join(&file);
        match directory.read(&file) {
            Ok(Some(binary)) => Ok(binary.into()),
            Ok(None) => Err(Error::io("read", path)(io::ErrorKind::NotFound.into())),
            Err(error) if error.kind() == ErrorKind::Corrupt => Err(Error::Damaged {
                path,
                digest: digest.to_owned(),
            }),
            Err(error) => Err(Error::io("read", path)(io::Error::other(error))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn secret() -> Vec<u8> {
        let mut binary = wat::parse_str("(component)").unwrap();
        mark_as_secret(&mut binary);
        binary
    }

    #[test]
    fn a_store_without_keys_refuses_a_secret_program() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(Some(dir.path().into()), None).unwrap();
        assert!(matches!(store.import("web", &secret()), Err(Error::NoKey)));
    }

    #[test]
    fn a_damaged_secret_program_is_noticed_replaced_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let member = DataDirectory::open(dir.path(), None).unwrap();
        let store = ImageStore::of_member(&member, None).unwrap();
        let image = store.import("web", &secret()).unwrap();
        let path = store.sealed_path(&image.digest).unwrap();
        fs::write(&path, secret()).unwrap();
        assert!(matches!(store.verify(&image), Err(Error::Damaged { .. })));

        store.import("web", &secret()).unwrap();
        assert_eq!(store.export(&image).unwrap(), secret());
        store.remove("web").unwrap();
        assert!(!path.exists());
    }
}
