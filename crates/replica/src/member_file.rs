//! The member of a data directory: its id, its name, and its last known peers.
//!
//! A plain file beside the log. It holds no secret, and a start reads it before the log.

use std::collections::BTreeMap;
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
pub struct MemberFile {
    format: u32,
    pub id: MemberId,
    /// The member's name, and its node's.
    pub name: String,
    /// Whether it joined a cluster that others had founded.
    pub joined: bool,
    /// The list of members as this one knew it last.
    pub members: Vec<MemberRecord>,
    /// Addresses that reached a member and are not in its record, such as a router's forwarded
    /// port. The key is the member's id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub forwarded: BTreeMap<u64, String>,
    /// Where it listened last.
    pub listen: Option<SocketAddr>,
    /// Only a worker has these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<WorkerCertificates>,
}

/// What a worker gets in place of the cluster's keys. All of it is public, and the certificates are
/// PEM.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct WorkerCertificates {
    /// The worker's certificate for its peers.
    pub own: String,
    pub peer_authority: String,
    /// The authority that the worker's join token named.
    pub authority: String,
    /// The cluster's name in multicast DNS.
    pub short_name: String,
}

impl MemberFile {
    /// The member file of the member that founds a cluster.
    pub fn founder(name: String) -> Self {
        Self {
            joined: false,
            ..Self::joined(MemberId(1), name, Vec::new())
        }
    }

    /// The member file of a member that joins.
    pub fn joined(id: MemberId, name: String, members: Vec<MemberRecord>) -> Self {
        Self {
            format: FORMAT,
            id,
            name,
            joined: true,
            members,
            forwarded: BTreeMap::new(),
            listen: None,
            worker: None,
        }
    }

    /// The member file that a directory names, if it names one.
    pub fn read(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::file("read", &path, error)),
        };
        let damaged =
            |what: &str| Error::new(ErrorKind::Corrupt, format!("{} is {what}", path.display()));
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

    /// Refuses the directory of a worker. A damaged file passes, because a recovery must work
    /// without it.
    pub fn check_is_full(directory: &Path, why: &str) -> Result<(), Error> {
        if Self::read(directory).is_ok_and(|file| file.is_some_and(|file| file.worker.is_some())) {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("{} holds a worker: {why}", directory.display()),
            ));
        }
        Ok(())
    }

    /// Keeps it.
    pub fn write(&self, directory: &DataDirectory) -> Result<(), Error> {
        let text = serde_json::to_string_pretty(self).unwrap_or_default();
        directory
            .write_plain(FILE, text.as_bytes())
            .map_err(Error::from)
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
    let Some(member_file) = MemberFile::read(directory)? else {
        return Ok(Vec::new());
    };
    let others = member_file
        .members
        .iter()
        .filter(|record| record.id != member_file.id && record.wants != Wants::Removed);
    Ok(others
        .map(|record| format!("{} ({})", record.name, record.addresses.join(", ")))
        .collect())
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
        assert_eq!(
            MemberFile::read(directory.path()).unwrap(),
            Some(member_file)
        );
        for (text, why) in [(r#"{"format": 2}"#, "newer version"), ("{", "damaged")] {
            fs::write(folder.path().join(FILE), text).unwrap();
            assert!(
                MemberFile::read(directory.path())
                    .unwrap_err()
                    .to_string()
                    .contains(why)
            );
        }
    }
}
