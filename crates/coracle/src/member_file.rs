//! The member of a data directory: its id, its name, and its last known peers.
//!
//! A plain file beside the log. It holds no secret, and a start reads it before the log.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use coracle_disk::{DataDirectory, Remedy};
use coracle_engine::{MemberRecord, Wants};
use coracle_raft::MemberId;
use serde::{Deserialize, Serialize};

use crate::{Error, ErrorKind};

const FILE: &str = "member.json";
const FORMAT: u32 = 1;

/// The identity of a member in its cluster, and its last known peers.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct MemberFile {
    format: u32,
    pub(crate) id: MemberId,
    /// The member's name, and its node's.
    pub(crate) name: String,
    /// Whether it joined a cluster that others had founded.
    pub(crate) joined: bool,
    /// The list of members as this one knew it last.
    pub(crate) members: Vec<MemberRecord>,
    /// Where it listened last.
    pub(crate) listen: Option<SocketAddr>,
}

impl MemberFile {
    /// The member file of the member that founds a cluster.
    pub(crate) fn founder(name: String) -> Self {
        Self { format: FORMAT, id: MemberId(1), name, joined: false, members: Vec::new(), listen: None }
    }

    /// The member file of a member that joins.
    pub(crate) fn joined(id: MemberId, name: String, members: Vec<MemberRecord>) -> Self {
        Self { format: FORMAT, id, name, joined: true, members, listen: None }
    }

    /// The member file that a directory names, if it names one.
    pub(crate) fn read(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::file("read", &path, error)),
        };
        let damaged = |what: &str| Error::new(ErrorKind::Corrupt, format!("{} is {what}", path.display()));
        let version: Version = serde_json::from_slice(&text)
            .map_err(|source| damaged("damaged").because(Remedy::PutBack.after(source)))?;
        if version.format > FORMAT {
            return Err(damaged(&format!(
                "of a newer version of Coracle (format {}): {}",
                version.format,
                Remedy::OtherVersion
            )));
        }
        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|source| damaged("damaged").because(Remedy::PutBack.after(source)))
    }

    /// Keeps it.
    pub(crate) fn write(&self, directory: &DataDirectory) -> Result<(), Error> {
        let text = serde_json::to_string_pretty(self).unwrap_or_default();
        directory.write_plain(FILE, text.as_bytes()).map_err(Error::from)
    }
}

/// The last listening address of a data directory's member. The other members look for it there.
///
/// # Errors
///
/// When the directory cannot be read, or has the format of a newer version.
pub fn last_address(directory: &Path) -> Result<Option<SocketAddr>, Error> {
    Ok(MemberFile::read(directory)?.and_then(|member_file| member_file.listen))
}

/// The other members as a data directory last recorded them, each as `NAME (ADDRESS:PORT)`.
///
/// # Errors
///
/// When the directory cannot be read, or has the format of a newer version.
pub fn last_members(directory: &Path) -> Result<Vec<String>, Error> {
    let Some(member_file) = MemberFile::read(directory)? else { return Ok(Vec::new()) };
    let others =
        member_file.members.iter().filter(|record| record.id != member_file.id && record.wants != Wants::Removed);
    Ok(others.map(|record| format!("{} ({})", record.name, record.addresses.join(", "))).collect())
}

#[derive(Deserialize)]
struct Version {
    format: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_file_is_found_again_and_a_newer_or_damaged_one_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(folder.path(), None).unwrap();
        assert_eq!(MemberFile::read(directory.path()).unwrap(), None);
        let member_file = MemberFile::joined(MemberId(3), "laptop".into(), Vec::new());
        member_file.write(&directory).unwrap();
        assert_eq!(MemberFile::read(directory.path()).unwrap(), Some(member_file));
        for (text, why) in [(r#"{"format": 2}"#, "newer version"), ("{", "damaged")] {
            fs::write(folder.path().join(FILE), text).unwrap();
            assert!(MemberFile::read(directory.path()).unwrap_err().to_string().contains(why));
        }
    }
}
