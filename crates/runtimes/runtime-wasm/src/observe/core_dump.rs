//! Core dumps of guests that have trapped.
//!
//! A dump outlives its container and its pod's sandbox, because the user asks for it after the
//! crash. The node keeps the last one of each container, until its pod is deleted, it expires, or
//! newer ones of its namespace need the space. Dumps do not survive a restart of the node.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api::Uid;
use coracle_runtime::ContainerId;
use coracle_runtime::budget::{Budget, Budgets, Exhausted, Guard, Owner, Resource};
use parking_lot::Mutex;
use tempfile::{NamedTempFile, TempPath};

use crate::cpu::slices;
use crate::memory::NodeMemory;

/// The largest instance that is dumped, in bytes of memory. wasmtime builds the dump in the node's
/// memory, and needs about twice its size for that.
const MEMORY_BYTES_MAX: u64 = 128 << 20;
/// The least time between two dumps of a running container. A service may trap in every request.
const INTERVAL_MIN: Duration = Duration::from_mins(1);
/// The most bytes of all of a node's dumps. They count toward no pod's disk limit.
const KEPT_BYTES_MAX: u64 = 1 << 30;
/// On a small disk, they may take only its size divided by this.
const DISK_DIVISOR: u64 = 10;
/// How long a dump is kept. It holds whatever the guest has read, including Secrets.
const LIFETIME: Duration = Duration::from_hours(24);

const CORE_DUMPS: Resource = Resource::bytes("core dumps");

/// Why a trap leaves no core dump.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DumpError {
    #[error("the instance has {0} bytes of memory, and the limit is {MEMORY_BYTES_MAX}")]
    TooLarge(u64),
    #[error("the node cannot spare the {} MiB of memory that writing it takes", .0.div_ceil(1 << 20))]
    NoMemory(u64),
    #[error(transparent)]
    NoSpace(#[from] Exhausted),
    #[error("wasmtime cannot serialize this instance")]
    Serialize,
    #[error("cannot write the file: {0}")]
    Write(#[from] io::Error),
}

/// The core dumps of a node.
#[derive(Debug)]
pub(crate) struct CoreDumps {
    /// A private directory that holds nothing else.
    dir: PathBuf,
    space: Budget,
    memory: Arc<NodeMemory>,
    /// Oldest first.
    kept: Mutex<VecDeque<Kept>>,
    /// Held while a dump is in memory, so that only one is.
    writing: Mutex<()>,
}

#[derive(Debug)]
pub(crate) struct Kept {
    pod: Uid,
    container: String,
    /// The file is deleted when this is dropped.
    path: TempPath,
    space: Guard,
    written: Instant,
}

impl Kept {
    fn is_of(&self, pod: &Uid, container: &str) -> bool {
        self.pod == *pod && self.container == container
    }
}

impl CoreDumps {
    pub(crate) fn new(
        dir: PathBuf,
        disk_bytes: u64,
        budgets: &Budgets,
        memory: Arc<NodeMemory>,
    ) -> Self {
        Self {
            dir,
            space: budgets.of(CORE_DUMPS, KEPT_BYTES_MAX.min(disk_bytes / DISK_DIVISOR)),
            memory,
            kept: Mutex::default(),
            writing: Mutex::default(),
        }
    }

    /// Opens a container's last dump, if it has one.
    pub(crate) fn open(&self, pod: &Uid, container: &str) -> Option<io::Result<File>> {
        let kept = self.kept.lock();
        let dump = kept.iter().find(|dump| dump.is_of(pod, container))?;
        Some(File::open(&dump.path))
    }

    /// Deletes the dumps that have outlived [`LIFETIME`].
    pub(crate) fn expire(&self) {
        let mut kept = self.kept.lock();
        kept.retain(|dump| dump.written.elapsed() < LIFETIME);
    }

    /// Removes the dumps of one pod, or of all. Dropping them deletes their files.
    pub(crate) fn remove(&self, pod: Option<&Uid>) -> VecDeque<Kept> {
        let mut kept = self.kept.lock();
        let is_removed = |dump: &Kept| pod.is_none_or(|pod| dump.pod == *pod);
        let (removed, rest) = kept.drain(..).partition(is_removed);
        *kept = rest;
        removed
    }

    fn write(
        &self,
        id: &ContainerId,
        owner: &Owner,
        memory_bytes: u64,
        serialize: impl FnOnce() -> Vec<u8>,
    ) -> Result<(), DumpError> {
        let _writing = self.writing.lock();
        let needed = 2 * memory_bytes;
        let reserved = self.memory.compilations.try_reserve(needed);
        let _reserved = reserved.ok_or(DumpError::NoMemory(needed))?;
        // wasmtime panics at a kind of global that the format cannot express.
        let dump = catch_unwind(AssertUnwindSafe(serialize)).map_err(|_| DumpError::Serialize)?;
        let space = self.make_room(id, owner, dump.len() as u64)?;
        let mut file = NamedTempFile::new_in(&self.dir)?;
        file.write_all(&dump)?;
        self.kept.lock().push_back(Kept {
            pod: id.pod.clone(),
            container: id.container.clone(),
            path: file.into_temp_path(),
            space,
            written: Instant::now(),
        });
        Ok(())
    }

    /// Deletes the container's last dump, and then the oldest ones of its namespace until a new one
    /// fits. Nothing is deleted for one that would not fit anyway.
    fn make_room(&self, id: &ContainerId, owner: &Owner, bytes: u64) -> Result<Guard, Exhausted> {
        let mut kept = self.kept.lock();
        let is_own = |dump: &Kept| dump.space.owner().name().namespace == owner.name().namespace;
        let own = kept.iter().filter(|dump| is_own(dump));
        let freeable: u64 = own.map(|dump| dump.space.amount()).sum();
        if bytes <= self.space.available(owner) + freeable {
            kept.retain(|dump| !dump.is_of(&id.pod, &id.container));
            while bytes > self.space.available(owner)
                && let Some(oldest) = kept.iter().position(is_own)
            {
                kept.remove(oldest);
            }
        }
        self.space.try_take(owner, bytes)
    }
}

/// Writes the dumps of one container.
#[derive(Debug)]
pub(crate) struct CoreDumper {
    dumps: Arc<CoreDumps>,
    owner: Owner,
    attempted: Mutex<Option<Instant>>,
}

impl CoreDumper {
    pub(crate) fn new(dumps: Arc<CoreDumps>, owner: Owner) -> Self {
        Self {
            dumps,
            owner,
            attempted: Mutex::default(),
        }
    }

    /// Returns whether a trap should be dumped now. If so, the next ones should not be for a while.
    pub(crate) fn take_turn(&self) -> bool {
        let mut attempted = self.attempted.lock();
        let is_due = attempted.is_none_or(|at| at.elapsed() >= INTERVAL_MIN);
        if is_due {
            *attempted = Some(Instant::now());
        }
        is_due
    }

    /// Writes a dump. This runs in the guest's own future, so its container pays for the CPU time.
    pub(crate) async fn write(
        &self,
        id: &ContainerId,
        memory_bytes: u64,
        serialize: impl FnOnce() -> Vec<u8>,
    ) -> Result<(), DumpError> {
        if memory_bytes > MEMORY_BYTES_MAX {
            return Err(DumpError::TooLarge(memory_bytes));
        }
        // A call may still be running on its caller's task, which must not block.
        slices::has_files().await;
        tokio::task::block_in_place(|| self.dumps.write(id, &self.owner, memory_bytes, serialize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(pod: usize) -> ContainerId {
        ContainerId {
            pod: pod.to_string().as_str().into(),
            container: "main".to_owned(),
            instance: 0,
        }
    }

    #[test]
    fn a_node_keeps_the_last_dump_of_each_namespaces_most_recent_containers() {
        let dir = tempfile::tempdir().unwrap();
        let memory = Arc::new(NodeMemory::new(u64::MAX));
        let disk_bytes = 100 * DISK_DIVISOR;
        let dumps = CoreDumps::new(
            dir.path().to_owned(),
            disk_bytes,
            &Budgets::default(),
            memory,
        );
        let write = |namespace, pod, dump: &[u8]| {
            let owner = Owner::pod(namespace, "crashing");
            dumps.write(&container(pod), &owner, 0, || dump.to_vec())
        };
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        let has_dump = |pod| dumps.open(&container(pod).pod, "main").is_some();
        write("shop", 0, b"first").unwrap();
        for pod in 1..=10 {
            write("lab", pod, &[0; 20]).unwrap();
        }
        assert!(write("lab", 11, &[0; 80]).is_err());
        assert_eq!([0, 7, 8, 10].map(has_dump), [true, false, true, true]);

        write("shop", 0, b"second").unwrap();
        let file = dumps.open(&container(0).pod, "main").unwrap().unwrap();
        assert_eq!(io::read_to_string(file).unwrap(), "second");
        assert_eq!(files(), 4);

        dumps.remove(Some(&container(0).pod));
        assert_eq!((has_dump(0), files()), (false, 3));
        dumps.remove(None);
        assert_eq!(files(), 0);
    }
}
