//! The threads, the links and the reserve of disk space that all copies of a node share. They exist
//! only while it has a copy.
//!
//! One thread serves the links and the timers. It is not one of the API server's, so a busy volume
//! does not slow the API. Work on disk runs on a pool whose idle threads exit.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coracle_disk::volume::Reserve;
use coracle_peers::Peers;
use coracle_peers::volume_links::{LinkHandler, VolumeLinks};
use coracle_raft::MemberId;
use coracle_runtime::budget::{Budget, Budgets, Resource};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, oneshot};

use crate::running::RunningCopy;

/// The threads that append to the logs of all volumes of a node.
const COMMIT_THREADS: Resource = Resource::counted("volume commit threads");
const COMMIT_THREADS_MAX: u64 = 12;
/// The threads that wait for the next commit of the copy that they have just served. They do no work
/// on disk, so they are not part of that budget.
const IDLE_COMMIT_THREADS_MAX: usize = 8;
/// Checkpoints, transfers and checks take longer, so they have threads of their own.
const TASK_THREADS: Resource = Resource::counted("volume task threads");
const TASK_THREADS_MAX: u64 = 4;

#[derive(Debug)]
pub(crate) struct Threads {
    pub(crate) runtime: Handle,
    pub(crate) links: Arc<VolumeLinks>,
    pub(crate) reserve: Reserve,
    pub(crate) commits: Budget,
    pub(crate) idle_commits: Semaphore,
    pub(crate) tasks: Budget,
    /// The running copies, by the UID of their volume.
    copies: RwLock<BTreeMap<String, Weak<RunningCopy>>>,
    /// Orders the updates of the links, so that the last one wins.
    relinking: Mutex<()>,
    /// Dropping it ends the threads.
    _running: oneshot::Sender<()>,
}

impl Threads {
    /// Starts the threads. Call it outside async code.
    pub(crate) fn start(
        member: MemberId,
        peers: Arc<Peers>,
        reserve: Reserve,
        budgets: &Budgets,
    ) -> io::Result<Arc<Self>> {
        let working_max = (COMMIT_THREADS_MAX + TASK_THREADS_MAX) as usize;
        let runtime = Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(working_max + IDLE_COMMIT_THREADS_MAX)
            .thread_name("coracle-volume-disk")
            .build()?;
        let handle = runtime.handle().clone();
        let (running, stopped) = oneshot::channel::<()>();
        std::thread::Builder::new()
            .name("coracle-volumes".into())
            .spawn(move || drop(runtime.block_on(stopped)))?;
        Ok(Arc::new_cyclic(|this: &Weak<Self>| {
            let handler: Weak<dyn LinkHandler> = Weak::<Self>::clone(this);
            Self {
                links: VolumeLinks::open(member, peers, handle.clone(), handler),
                runtime: handle,
                reserve,
                commits: budgets.of(COMMIT_THREADS, COMMIT_THREADS_MAX),
                idle_commits: Semaphore::new(IDLE_COMMIT_THREADS_MAX),
                tasks: budgets.of(TASK_THREADS, TASK_THREADS_MAX),
                copies: RwLock::default(),
                relinking: Mutex::default(),
                _running: running,
            }
        }))
    }

    /// Delivers a volume's messages to this copy from now on.
    pub(crate) fn add(&self, copy: &Arc<RunningCopy>) {
        let mut copies = self.copies.write();
        copies.insert(copy.name.uid.to_string(), Arc::downgrade(copy));
    }

    pub(crate) fn remove(&self, copy: &RunningCopy) {
        self.copies.write().remove(copy.name.uid.as_str());
        self.relink();
    }

    /// Keeps links to exactly the members that share a volume with this node.
    pub(crate) fn relink(&self) {
        let _ordered = self.relinking.lock();
        let copies = self.all();
        let members: BTreeSet<MemberId> = copies.iter().flat_map(|copy| copy.members()).collect();
        self.links.keep(&members);
    }

    fn copy_of(&self, volume: &str) -> Option<Arc<RunningCopy>> {
        self.copies.read().get(volume)?.upgrade()
    }

    fn all(&self) -> Vec<Arc<RunningCopy>> {
        let copies = self.copies.read();
        copies.values().filter_map(Weak::upgrade).collect()
    }
}

impl LinkHandler for Threads {
    fn received(&self, from: MemberId, volume: &str, message: Bytes) {
        if let Some(copy) = self.copy_of(volume) {
            copy.receive(from, &message);
        }
    }

    fn buffer(&self, volume: &str, length: usize) -> Option<Vec<u8>> {
        self.copy_of(volume)?.message_buffer(length)
    }

    fn links_changed(&self) {
        for copy in self.all() {
            copy.follow_links();
        }
    }
}
