//! Bytes that grow atomically, without being written again as a whole.
//!
//! A version of a journal is a small file, its head, which names the earlier parts and holds the
//! latest bytes. A part is a file that is named by its digest, so versions can share it. It is
//! durable before a head names it, and no file is ever changed in place.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use coracle_base::wire;
use coracle_volume::Digest;
use serde::{Deserialize, Serialize};

use super::salvage::read_correcting;
use super::{FORMAT, decode, first_format, missing};
use crate::files::directory_of;
use crate::{DataDirectory, Error};

/// The most bytes that a head holds itself. Each version writes them again, but a lower limit
/// makes more files.
#[cfg(not(test))]
const HEAD_BYTES_MAX: usize = 128 << 10;
/// Smaller in tests, whose volumes are small.
#[cfg(test)]
const HEAD_BYTES_MAX: usize = 300;

#[derive(Clone, Copy, Debug)]
pub(super) struct Journal {
    /// The subdirectory for the parts.
    pub(super) parts: &'static str,
}

/// The default is that of an empty journal.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Head {
    parts: Vec<Digest>,
    latest: Bytes,
}

impl Head {
    pub(super) fn read(directory: &DataDirectory, file: &str) -> Result<Self, Error> {
        Self::decode(directory, read_existing(directory, file)?)
    }

    fn decode(directory: &DataDirectory, bytes: Vec<u8>) -> Result<Self, Error> {
        if first_format::is_format_of(&bytes) {
            return Ok(Self {
                parts: Vec::new(),
                latest: bytes.into(),
            });
        }
        decode(directory, &bytes)
    }
}

impl Journal {
    /// Returns the bytes of the version whose head is `file`.
    pub(super) fn read(self, directory: &DataDirectory, file: &str) -> Result<Vec<u8>, Error> {
        let head = Head::read(directory, file)?;
        let mut bytes = Vec::new();
        for part in head.parts {
            bytes.extend(read_existing(directory, &self.file_of(part))?);
        }
        bytes.extend_from_slice(&head.latest);
        Ok(bytes)
    }

    /// Like [`Self::read`], but corrects one bit in each file, and returns `None` for more damage.
    pub(super) fn salvage(
        self,
        directory: &DataDirectory,
        file: &str,
    ) -> Result<Option<Vec<u8>>, Error> {
        let Some(head) = read_correcting(directory, file)? else {
            return Ok(None);
        };
        let head = Head::decode(directory, head)?;
        let mut bytes = Vec::new();
        for part in head.parts {
            let Some(part) = read_correcting(directory, &self.file_of(part))? else {
                return Ok(None);
            };
            bytes.extend(part);
        }
        bytes.extend_from_slice(&head.latest);
        Ok(Some(bytes))
    }

    /// Durably makes `file` the head of the version that has `bytes` after those of `head`.
    pub(super) fn write(
        self,
        directory: &DataDirectory,
        file: &str,
        mut head: Head,
        bytes: &[u8],
    ) -> io::Result<()> {
        head.latest = [&head.latest, bytes].concat().into();
        if head.latest.len() > HEAD_BYTES_MAX {
            let part = std::mem::take(&mut head.latest);
            let digest = Digest::of(&part);
            directory.write(&self.file_of(digest), &part)?;
            head.parts.push(digest);
        }
        directory.write(file, &wire::encode(&(FORMAT, head)))
    }

    /// Deletes the parts that the head `file` does not name, or all if no version is needed.
    pub(super) fn retain(self, directory: &DataDirectory, file: Option<&str>) -> io::Result<()> {
        let files = directory.files();
        let parts = directory.path().join(self.parts);
        let mut needless = match files.list(&parts) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            listed => listed?,
        };
        if let Some(file) = file {
            // An unreadable head is not extended, so the next version allows this again.
            let Ok(head) = Head::read(directory, file) else {
                return Ok(());
            };
            let named: BTreeSet<String> = head.parts.iter().map(Digest::to_string).collect();
            needless.retain(|name| !named.contains(name));
            if !needless.is_empty() {
                // A write that has failed may have replaced the head, but not durably.
                files.sync_directory(directory_of(&directory.path().join(file)))?;
            }
        }
        needless
            .iter()
            .try_for_each(|name| files.remove(&parts.join(name)))
    }

    fn file_of(self, part: Digest) -> String {
        format!("{}/{part}", self.parts)
    }
}

fn read_existing(directory: &DataDirectory, file: &str) -> Result<Vec<u8>, Error> {
    let found = directory.read(file)?;
    found.ok_or_else(|| missing(&directory.path().join(file)))
}
