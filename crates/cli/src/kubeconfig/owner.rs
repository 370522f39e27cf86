//! The cluster and the process to which a context belongs.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_os::process::is_running;
use serde::{Deserialize, Serialize};

use super::CONTEXT;
use crate::server_file;

/// The owner of a context.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Owner {
    /// The cluster stored in this directory.
    DataDir(PathBuf),
    /// The in-memory cluster of the process with this PID.
    Process(u32),
}

impl Owner {
    /// The owner of a cluster that this process starts.
    pub(crate) fn new(data_dir: Option<&Path>) -> Self {
        match data_dir {
            // The directory exists by now. Resolve symlinks, so that every path to it gives the
            // same owner.
            Some(directory) => {
                Self::DataDir(fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned()))
            }
            None => Self::Process(std::process::id()),
        }
    }

    /// Returns whether the cluster is running or could run again. A data directory can be
    /// restarted, but an in-memory cluster cannot.
    pub(super) fn exists(&self) -> bool {
        match self {
            // Assume that a directory exists if it cannot be checked, as when another user owns it.
            Self::DataDir(directory) => directory.try_exists().unwrap_or(true),
            Self::Process(pid) => is_running(*pid),
        }
    }

    /// Returns whether the cluster is running, or `None` for another user's directory.
    pub(super) fn is_running(&self) -> Option<bool> {
        match self {
            Self::DataDir(directory) => server_file::is_held(directory).ok(),
            Self::Process(pid) => Some(is_running(*pid)),
        }
    }

    /// Returns the suffix that follows `coracle` in the context's name.
    pub(super) fn label(&self) -> String {
        let Self::DataDir(directory) = self else {
            return "memory".into();
        };
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        let name: String = name
            .chars()
            .filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
            .collect();
        if name.is_empty() || name == CONTEXT {
            "data".into()
        } else {
            name
        }
    }
}

/// The process that wrote a context at startup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Process {
    /// The process's [`host`]. It differs in a context that was copied from another machine.
    pub(super) host: String,
    pub(super) pid: u32,
    /// The URLs of the process's own members. The context's server may be any member of the
    /// cluster.
    pub(super) servers: Vec<String>,
}

/// Identifies this boot of this machine, and the namespaces in which PIDs and loopback addresses
/// are meaningful.
pub(super) fn host() -> String {
    let names = coracle_os::machine::names();
    if names.boot_id.is_empty() {
        // Other systems have no boot ID. Prefer the machine ID, because a laptop's host name may
        // change with its network.
        return format!(
            "machine={}",
            if names.machine_id.is_empty() {
                names.host
            } else {
                names.machine_id
            }
        );
    }
    let [network, processes] = ["net", "pid"]
        .map(|kind| fs::read_link(format!("/proc/self/ns/{kind}")).unwrap_or_default());
    format!(
        "boot={},{},{}",
        names.boot_id,
        network.display(),
        processes.display()
    )
}
