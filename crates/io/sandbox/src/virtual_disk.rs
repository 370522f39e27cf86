//! The disks of a cluster under virtual time, and their faults.
//!
//! The files are real, in a temporary directory that outlives the members and is removed with the
//! cluster. Every change that a guest makes to a claim or an `emptyDir` takes effect at once, and
//! is remembered until it is synced. A crash undoes some of those changes. The writes of the host's
//! functions have no meter, so no fault applies to them.

mod inodes;
mod names;
mod pod;
mod tree;
mod unsynced;
mod volume;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fmt, io};

use coracle_base::{Instant, Rng};
use coracle_disk::directories;
use coracle_os::names::unique_prefix;
use coracle_runtime::activity::{Activity, ActivityFeed, Loss};
use coracle_runtime::{FaultId, FaultTarget, WorkloadFault};
use parking_lot::Mutex;
use tempfile::TempDir;

use self::names::FileNames;
use self::pod::Pod;
pub use self::pod::{PodDisk, Running};
use self::unsynced::Weaknesses;
pub(crate) use self::volume::Medium;
use self::volume::Volume;
use crate::attributes::InodeTable;

/// A file system in memory, which most Linux systems have.
const SHARED_MEMORY: &str = "/dev/shm";
/// The free space that it needs. In a container it often has only 64 MiB.
const SHARED_MEMORY_BYTES_MIN: u64 = 2 << 30;

/// Returns the cluster's monotonic time.
pub type DiskClock = Box<dyn Fn() -> Instant + Send + Sync>;

/// The disks of all nodes of a cluster.
#[derive(Debug)]
pub struct VirtualDisks(Arc<Shared>);

struct Shared {
    directory: TempDir,
    clock: DiskClock,
    activity: ActivityFeed,
    inode_table: InodeTable,
    state: Mutex<State>,
}

struct State {
    rng: Rng,
    faults: BTreeMap<FaultId, WorkloadFault>,
    pods: Vec<Weak<Pod>>,
    /// The volumes that guests have mounted, by directory. An entry outlives its containers and its
    /// member, just as unsynced data outlives the process that wrote it.
    volumes: BTreeMap<PathBuf, Arc<Volume>>,
    /// The file names of the replicated volumes that are mounted, by directory.
    replicated: BTreeMap<PathBuf, Weak<FileNames>>,
}

impl Shared {
    fn now(&self) -> Instant {
        (self.clock)()
    }

    fn report_losses(&self, target: &FaultTarget, losses: Vec<Loss>) {
        for loss in losses {
            self.activity.report(|| Activity::Loss {
                target: target.clone(),
                loss,
            });
        }
    }

    /// Returns how a volume behaves in a crash, given its node and the pods that mount it.
    fn weaknesses(&self, users: &[FaultTarget]) -> Weaknesses {
        let mut weaknesses = Weaknesses::default();
        for fault in self.state.lock().faults.values() {
            match fault {
                WorkloadFault::TornAppends(target) => {
                    weaknesses.tears_appends |= users.contains(target);
                }
                WorkloadFault::LostNames(target) => {
                    weaknesses.loses_names |= users.contains(target);
                }
                _ => {}
            }
        }
        weaknesses
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

impl VirtualDisks {
    /// Creates empty disks. All their random choices come from `rng`.
    ///
    /// # Errors
    ///
    /// Fails if the temporary directory cannot be created.
    pub fn new(rng: Rng, clock: DiskClock, activity: ActivityFeed) -> io::Result<Self> {
        let directory = temporary_directory()?;
        directories::create_private_dir(directory.path())?;
        let state = State {
            rng,
            faults: BTreeMap::new(),
            pods: Vec::new(),
            volumes: BTreeMap::new(),
            replicated: BTreeMap::new(),
        };
        Ok(Self(Arc::new(Shared {
            directory,
            clock,
            activity,
            inode_table: InodeTable::default(),
            state: Mutex::new(state),
        })))
    }

    /// Returns the disk of a node. The name must be a valid file name.
    pub fn of_node(&self, node: &str) -> NodeDisk {
        NodeDisk {
            shared: Arc::clone(&self.0),
            node: node.to_owned(),
            directory: self.0.directory.path().join(node),
        }
    }

    /// Begins a fault of a disk.
    pub fn inject(&self, id: FaultId, fault: WorkloadFault) {
        self.0.state.lock().faults.insert(id, fault);
    }

    /// Ends a fault, if it is in effect.
    pub fn heal(&self, id: FaultId) {
        self.0.state.lock().faults.remove(&id);
    }

    /// Cuts the target's power. Its running containers can change no more files, and its volumes
    /// lose a random part of their unsynced changes.
    ///
    /// # Errors
    ///
    /// Returns the first error in changing the real files, after it has tried every volume.
    pub fn crash(&self, target: &FaultTarget) -> io::Result<()> {
        let state = self.0.state.lock();
        let pods: Vec<Arc<Pod>> = state.pods.iter().filter_map(Weak::upgrade).collect();
        let volumes = state.volumes.clone();
        drop(state);
        let crashed: Vec<&Arc<Pod>> = pods.iter().filter(|pod| pod.is_part_of(target)).collect();
        for pod in &crashed {
            pod.crash();
        }
        let mut result = Ok(());
        for (directory, volume) in volumes {
            let mounts = |pod: &&Arc<Pod>| pod.volumes.lock().contains(&directory);
            let is_affected = match target {
                FaultTarget::Node(node) => volume.node == *node,
                // No real failure could take data away from under a pod that keeps running.
                _ => crashed.iter().any(mounts) && !pods.iter().any(|pod| pod.is_using(&directory)),
            };
            if !is_affected {
                continue;
            }
            let outcome = match (volume.medium, target) {
                (Medium::Disk, _) => {
                    let mounting = crashed.iter().copied().filter(mounts);
                    let mut users: Vec<FaultTarget> = mounting.map(|pod| pod.target()).collect();
                    users.push(FaultTarget::node(&volume.node));
                    let lost = volume.lose_unsynced(self.0.now(), self.0.weaknesses(&users));
                    lost.map(|losses| self.0.report_losses(&users[0], losses))
                }
                (Medium::Memory, FaultTarget::Node(_)) => volume.clear(),
                (Medium::Memory, _) => Ok(()),
            };
            result = result.and(outcome);
        }
        result
    }

    /// Removes the files of all nodes now, instead of when the last task drops its handle.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn remove_all(&self) -> io::Result<()> {
        self.0.state.lock().volumes.clear();
        directories::remove_dir(self.0.directory.path())
    }
}

/// Creates the directory of all disks. It is in memory if possible, because a real disk's journal
/// costs much CPU time for files that need not last. `TMPDIR` overrides that.
fn temporary_directory() -> io::Result<TempDir> {
    let prefix = unique_prefix("coracle-disks");
    if cfg!(target_os = "linux")
        && std::env::var_os("TMPDIR").is_none()
        && let Ok(space) = coracle_os::disk::space(Path::new(SHARED_MEMORY))
        && space.bytes.available >= SHARED_MEMORY_BYTES_MIN
        && let Ok(directory) = TempDir::with_prefix_in(&prefix, SHARED_MEMORY)
    {
        return Ok(directory);
    }
    TempDir::with_prefix(prefix)
}

/// The disk of one node.
#[derive(Clone, Debug)]
pub struct NodeDisk {
    shared: Arc<Shared>,
    node: String,
    directory: PathBuf,
}

impl NodeDisk {
    /// The directory that takes the place of the node's data directory. It may not exist yet.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The inode numbers and times that guests see. Like the files, they outlive the node.
    pub fn inode_table(&self) -> InodeTable {
        self.shared.inode_table.clone()
    }

    /// The parent of the pods' directories. It is here so that an `emptyDir` survives a reboot.
    pub fn pods_dir(&self) -> PathBuf {
        self.directory.join("pods")
    }

    /// Registers a pod of this node, for as long as the handle or one of its meters exists.
    pub fn add_pod(&self, namespace: &str, name: &str) -> PodDisk {
        let pod = Arc::new(Pod {
            shared: Arc::clone(&self.shared),
            node: self.node.clone(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            containers: Mutex::default(),
            volumes: Mutex::default(),
        });
        let mut state = self.shared.state.lock();
        state.pods.retain(|pod| pod.strong_count() > 0);
        state.pods.push(Arc::downgrade(&pod));
        PodDisk(pod)
    }

    /// Forgets the unsynced changes in and below a directory, which the caller removes.
    pub fn forget(&self, directory: &Path) {
        let mut state = self.shared.state.lock();
        state.volumes.retain(|path, _| !path.starts_with(directory));
    }
}

#[cfg(test)]
mod tests;
