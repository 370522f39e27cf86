//! A pod's disk limits and disk usage. Logs do not count, because they have their own limit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The number of bytes that a WebAssembly container without `limits.ephemeral-storage` may store
/// outside its volumes. Otherwise an untrusted guest could fill the disk that holds the cluster's
/// log.
pub const GUEST_ROOT_BYTES_MAX: u64 = 1 << 30;

/// The limits derived from `limits.ephemeral-storage`, in bytes. Runtimes that can see a
/// container's writes fail those that exceed the limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageLimits {
    /// The limit on the container's files outside volumes. `None` means [`GUEST_ROOT_BYTES_MAX`]
    /// for WebAssembly, and no limit otherwise.
    pub container: Option<u64>,
    /// The limit on those files across all of the pod's containers, plus its `emptyDir` volumes.
    /// `None` means no limit.
    pub pod: Option<u64>,
}

/// The space that a set of files occupies on a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    pub bytes: u64,
    /// The number of files, directories and symlinks. All hard links to a file count as one.
    pub inodes: u64,
}

impl Footprint {
    /// Returns the saturating sum.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }

    /// Returns the saturating difference.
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
pub struct StorageUsage {
    /// The bytes in each `emptyDir` volume, by name.
    pub volumes: BTreeMap<String, u64>,
    /// The bytes that each container has written outside volumes.
    pub containers: BTreeMap<String, u64>,
    /// The bytes in SQLite's temporary files. The node adds them to what a runtime reports.
    pub databases: u64,
    /// The bytes in the pod's copies of images. As in Kubernetes, no limit of the pod applies to
    /// them, but evicting it frees them.
    pub image_copies: u64,
    /// The inodes of all these files, except those of images.
    pub inodes: u64,
    /// Whether `inodes` omits the containers' files outside volumes. Docker Engine only reports
    /// their size.
    pub has_uncounted_inodes: bool,
    /// Whether the runtime enforces the pod's limits by failing writes, so that the agent need not
    /// evict the pod.
    pub is_enforced: bool,
    /// The reason why some files were not counted, as a message for an Event.
    pub error: Option<String>,
}

impl StorageUsage {
    /// Returns the total bytes of the files that the pod's limits apply to.
    pub fn total(&self) -> u64 {
        self.volumes
            .values()
            .chain(self.containers.values())
            .fold(self.databases, |all, used| used.saturating_add(all))
    }
}

/// The disk usage of a pod's claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimsUsage {
    /// All files in the claims, whichever pod wrote them.
    pub total: Footprint,
    /// The net amount that this pod has added, or `None` if the runtime cannot see the pod's
    /// writes.
    pub added: Option<Footprint>,
    /// The reason why some files were not counted, as a message for an Event.
    pub error: Option<String>,
}
