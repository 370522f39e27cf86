//! The disk limits of a pod, and the reports of its disk usage. Logs do not count: they have a
//! limit of their own.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The bytes that a WebAssembly container without `limits.ephemeral-storage` may keep outside
/// volumes. An untrusted guest could fill the disk that holds the cluster's log otherwise.
pub const GUEST_ROOT_BYTES_MAX: u64 = 1 << 30;

/// The limits that follow from `limits.ephemeral-storage`, in bytes. A runtime that sees a
/// container's writes fails them at these limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageLimits {
    /// For the container's files outside volumes. `None`: [`GUEST_ROOT_BYTES_MAX`] for WebAssembly,
    /// and otherwise no limit.
    pub container: Option<u64>,
    /// For those files of all the pod's containers, together with its `emptyDir` volumes. `None`:
    /// no limit.
    pub pod: Option<u64>,
}

/// What some files take of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    /// Their bytes.
    pub bytes: u64,
    /// The number of files, directories and symbolic links. All hard links of a file are one inode.
    pub inodes: u64,
}

impl Footprint {
    /// The sum, which stops at the largest number.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }

    /// The difference, which stops at zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            inodes: self.inodes.saturating_sub(other.inodes),
        }
    }
}

/// The disk usage of the files that are removed with a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageUse {
    /// The bytes of its `emptyDir` volumes, by name.
    pub volumes: BTreeMap<String, u64>,
    /// The bytes that each container has written outside volumes.
    pub containers: BTreeMap<String, u64>,
    /// The inodes of all these files.
    pub inodes: u64,
    /// Whether `inodes` lacks the containers' files outside volumes. Docker Engine reports only
    /// their bytes.
    pub has_uncounted_inodes: bool,
    /// Whether the runtime fails the pod's writes at its limits, so that the agent need not evict
    /// the pod for them.
    pub is_enforced: bool,
    /// Why some files are missing from the numbers, as a sentence for an Event.
    pub error: Option<String>,
}

impl StorageUse {
    /// The bytes of all volumes and containers.
    pub fn total(&self) -> u64 {
        self.volumes
            .values()
            .chain(self.containers.values())
            .fold(0, |all, used| used.saturating_add(all))
    }
}

/// The disk usage of a pod's claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimsUse {
    /// All their files, whichever pod wrote them.
    pub total: Footprint,
    /// What this pod has added to them, less what it has removed. `None`: the runtime does not see
    /// the pod's writes.
    pub added: Option<Footprint>,
    /// Why some files are missing from the numbers, as a sentence for an Event.
    pub error: Option<String>,
}
