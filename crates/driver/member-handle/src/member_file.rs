//! Records which member a data directory belongs to: its ID, its name, and its last known peers.
//!
//! This is a plain file next to the log. It holds no secrets, and startup reads it before the log.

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
    /// The name of the member and of its node.
    pub name: String,
    /// Whether the member joined an existing cluster rather than founding one.
    pub joined: bool,
    /// The member list as this member last saw it.
    pub members: Vec<MemberRecord>,
    /// Working addresses that are not in a member's record, such as a port forwarded by a router,
    /// keyed by member ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub forwarded: BTreeMap<u64, String>,
    /// The address that the member last listened on.
    pub listen: Option<SocketAddr>,
    /// The certificates of a worker, or `None` for a full member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<WorkerCertificates>,
}

/// The certificates that a worker receives instead of the cluster's keys. They are all public and
/// in PEM format. The aliases are their names in the file of an earlier version.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct WorkerCertificates {
    /// The certificate that the worker presents to its peers.
    pub own: String,
    #[serde(alias = "peer_authority")]
    pub peer_ca: String,
    /// The CA that the worker's join token pinned.
    #[serde(alias = "authority")]
    pub ca: String,
    /// The cluster's name in multicast DNS.
    pub short_name: String,
}

impl MemberFile {
    /// Creates the member file for a cluster's founder.
    pub fn founder(name: String) -> Self {
        Self {
            joined: false,
            ..Self::joined(MemberId(1), name, Vec::new())
        }
    }

    /// Creates the member file for a member that has joined a cluster.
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

    /// Reads a directory's member file, if it has one.
    pub fn read(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::file("read", &path, error)),
        };
        let damaged =
            |what: &str| Error::new(ErrorKind::Corrupt, format!("{} is {what}", path.display()));
        // Read only the version first, so that a newer format is not reported as damage.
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

    /// Fails if the directory belongs to a worker. A damaged file passes the check, because
    /// recovery must work without it.
    pub fn check_is_full(directory: &Path, reason: &str) -> Result<(), Error> {
        if Self::read(directory).is_ok_and(|file| file.is_some_and(|file| file.worker.is_some())) {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("{} holds a worker: {reason}", directory.display()),
            ));
        }
        Ok(())
    }

    pub fn write(&self, directory: &DataDirectory) -> Result<(), Error> {
        let text = serde_json::to_string_pretty(self).unwrap_or_default();
        directory
            .write_plain(FILE, text.as_bytes())
            .map_err(Error::from)
    }
}

/// Returns the address that a data directory's member last listened on, which is where the other
/// members will look for it.
///
/// # Errors
///
/// Fails if the directory cannot be read or was written by a newer version.
pub fn last_address(directory: &Path) -> Result<Option<SocketAddr>, Error> {
    Ok(MemberFile::read(directory)?.and_then(|member_file| member_file.listen))
}

/// Returns the name of the member in a data directory.
///
/// # Errors
///
/// Fails if the directory cannot be read or was written by a newer version.
pub fn last_name(directory: &Path) -> Result<Option<String>, Error> {
    Ok(MemberFile::read(directory)?.map(|member_file| member_file.name))
}

/// Returns whether the member in a data directory is a worker.
///
/// # Errors
///
/// Fails if the directory cannot be read or was written by a newer version.
pub fn holds_worker(directory: &Path) -> Result<bool, Error> {
    Ok(MemberFile::read(directory)?.is_some_and(|member_file| member_file.worker.is_some()))
}

/// Returns the other members as last recorded in a data directory, each as `NAME (ADDRESS:PORT)`.
///
/// # Errors
///
/// Fails if the directory cannot be read or was written by a newer version.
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
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(temp_dir.path(), None).unwrap();
        assert_eq!(MemberFile::read(directory.path()).unwrap(), None);
        let member_file = MemberFile::joined(MemberId(3), "laptop".into(), Vec::new());
        member_file.write(&directory).unwrap();
        assert_eq!(
            MemberFile::read(directory.path()).unwrap(),
            Some(member_file)
        );
        for (text, reason) in [(r#"{"format": 2}"#, "newer version"), ("{", "damaged")] {
            fs::write(temp_dir.path().join(FILE), text).unwrap();
            assert!(
                MemberFile::read(directory.path())
                    .unwrap_err()
                    .to_string()
                    .contains(reason)
            );
        }
    }
}
