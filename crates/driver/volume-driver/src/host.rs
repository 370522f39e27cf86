//! The host of one node's copies. It makes them match the placements, and hands out their file
//! systems.

mod follow;
mod stop;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_engine::member_controller::{CopyCall, CopyOutcome, VolumeCopies};
use coracle_member_handle::clock::Clock;
use coracle_member_handle::reconciler::Reconciler;
use coracle_os::task::spawn_on_thread;
use coracle_peers::Peers;
use coracle_raft::MemberId;
use coracle_runtime::budget::{Budgets, Exhausted, Guard, Owner};
use coracle_volume::copy::{Input, Limits, Output};
use coracle_volume::{FileSystem, Mount, OpenError, Volumes};
use futures_util::stream;
use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::mpsc;

use self::follow::Failure;
use crate::backend::PointInTime;
use crate::files::CopyFiles;
use crate::running::RunningCopy;
use crate::status::CopyStatus;
use crate::threads::Threads;

/// How long a mount waits for the host to see the placement that its caller has already seen.
const PLACEMENT_WAIT: Duration = Duration::from_secs(2);
/// The time between two attempts to read the directory of copies.
const LIST_RETRY: Duration = Duration::from_secs(5);

/// Takes file descriptors from the process's budget.
type TakeDescriptors = fn(&Owner, u64) -> Result<Guard, Exhausted>;

/// What a [`VolumeHost`] needs from its member.
#[derive(Debug)]
pub struct HostOptions {
    pub node: String,
    pub member: MemberId,
    /// The directory of the copies. It is created with the first one.
    pub directory: PathBuf,
    pub peers: Arc<Peers>,
    pub budgets: Budgets,
    /// The system's clock. Virtual time has a [`VirtualHost`](crate::VirtualHost) instead.
    pub clock: Clock,
    pub limits: Limits,
    pub take_descriptors: TakeDescriptors,
}

/// The replicated volumes of one node. It has no thread and no timer until it has a copy.
#[derive(Debug)]
pub struct VolumeHost {
    pub(crate) node: String,
    member: MemberId,
    peers: Arc<Peers>,
    budgets: Budgets,
    clock: Clock,
    limits: Limits,
    take_descriptors: TakeDescriptors,
    files: CopyFiles,
    threads: Mutex<Weak<Threads>>,
    /// Held while a copy is opened. That reads its whole log, whatever the budget has left.
    opening: Mutex<()>,
    /// The open copies, by the name of their volume.
    copies: Mutex<BTreeMap<String, Arc<RunningCopy>>>,
    /// Signals that a copy has seen a placement.
    followed: Condvar,
    /// The copies that cannot be opened, by the name of their volume.
    failures: Mutex<BTreeMap<String, Failure>>,
    /// Whether [`Self::hand_over`] has begun.
    is_handing_over: AtomicBool,
    /// Whoever opens or deletes files holds a read lock, so that closing the host waits for them.
    is_closed: RwLock<bool>,
    /// The volumes whose copy has a new report or has ended. The controller merges repeated keys as
    /// they arrive, so the queue needs no limit.
    wanted: mpsc::UnboundedSender<ObjectKey>,
    wanted_keys: Mutex<Option<mpsc::UnboundedReceiver<ObjectKey>>>,
}

impl VolumeHost {
    pub fn new(options: HostOptions) -> Arc<Self> {
        let (wanted, wanted_keys) = mpsc::unbounded_channel();
        Arc::new(Self {
            node: options.node,
            member: options.member,
            peers: options.peers,
            budgets: options.budgets,
            clock: options.clock,
            limits: options.limits,
            take_descriptors: options.take_descriptors,
            files: CopyFiles::new(options.directory),
            threads: Mutex::default(),
            opening: Mutex::default(),
            copies: Mutex::default(),
            followed: Condvar::new(),
            failures: Mutex::default(),
            is_handing_over: AtomicBool::new(false),
            is_closed: RwLock::new(false),
            wanted,
            wanted_keys: Mutex::new(Some(wanted_keys)),
        })
    }

    /// Follows the placements until the member stops, and then closes the copies. Only the first
    /// call has an effect.
    pub(crate) async fn run(self: &Arc<Self>, reconciler: Reconciler) {
        let Some(mut wanted) = self.wanted_keys.lock().take() else {
            return;
        };
        let wanted = stream::poll_fn(move |context| wanted.poll_recv(context));
        let controller = VolumeCopies {
            node: self.node.clone(),
            member: self.member,
        };
        let controlling = reconciler.run(controller, wanted, |call| Arc::clone(self).call(call));
        let listing = async {
            self.want_stored_volumes().await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = controlling => {}
            () = listing => {}
        }
        // Blocked callers fail at once, even if the disk hangs.
        self.end();
        if self.is_unused() {
            *self.is_closed.write() = true;
        } else {
            self.blocking(Self::close).await;
        }
    }

    /// Returns the state of each running copy, in the order of the volumes' names.
    pub fn statuses(&self) -> Vec<CopyStatus> {
        self.all().iter().filter_map(|copy| copy.status()).collect()
    }

    /// Returns the directory of the copies, which exists once the node has one.
    pub fn directory(&self) -> PathBuf {
        self.files.directory.clone()
    }

    /// Waits until the copy of a deleted volume has been kept since the last call.
    pub async fn until_kept(&self) {
        self.files.has_kept.notified().await;
    }

    /// Fails all calls on the file systems. It does not block.
    pub(crate) fn end(&self) {
        for copy in self.all() {
            copy.end();
        }
    }

    /// Ends all copies for good, and waits until their files are closed.
    pub(crate) fn close(&self) {
        self.end();
        *self.is_closed.write() = true;
        let copies = std::mem::take(&mut *self.copies.lock());
        for copy in copies.values() {
            copy.close();
        }
    }

    /// Returns whether the node has no copy and is not creating one.
    fn is_unused(&self) -> bool {
        self.files.is_empty() && !self.is_closed.is_locked()
    }

    fn all(&self) -> Vec<Arc<RunningCopy>> {
        self.copies.lock().values().cloned().collect()
    }

    async fn call(self: Arc<Self>, call: CopyCall) -> CopyOutcome {
        if call.volume.is_none() && self.files.is_empty() {
            return CopyOutcome::default();
        }
        self.blocking(move |host| host.follow(&call)).await
    }

    /// Asks for a look at each volume that has files here. No watch names one that was deleted
    /// while this node was away.
    async fn want_stored_volumes(self: &Arc<Self>) {
        while !self.files.is_empty() {
            match self.blocking(|host| host.files.volumes()).await {
                Ok(volumes) => {
                    for volume in volumes {
                        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", &volume);
                        // The controller holds the receiver for as long as this runs.
                        let _ = self.wanted.send(key);
                    }
                    return;
                }
                Err(error) => tracing::warn!(%error, "cannot list the copies of volumes"),
            }
            tokio::time::sleep(LIST_RETRY).await;
        }
    }

    /// Runs blocking work, and passes its panic on to the member's supervisor.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let host = Arc::clone(self);
        match spawn_on_thread(move || work(&host)).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, and is about to drop this task.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns a volume's copy, after waiting briefly for it to learn of an epoch.
    fn copy_in(&self, volume: &str, epoch: u64) -> Option<Arc<RunningCopy>> {
        let is_behind = |copies: &mut BTreeMap<String, Arc<RunningCopy>>| {
            let copy = copies.get(volume);
            copy.is_none_or(|copy| copy.epoch.load(Ordering::Acquire) < epoch)
        };
        let mut copies = self.copies.lock();
        self.followed
            .wait_while_for(&mut copies, is_behind, PLACEMENT_WAIT);
        copies.get(volume).cloned()
    }
}

impl Volumes for VolumeHost {
    fn mount(&self, volume: &str, epoch: u64) -> Result<Arc<dyn FileSystem>, OpenError> {
        let copy = self.copy_in(volume, epoch).ok_or(OpenError::NoCopy)?;
        let request = copy.request(|wait| Input::Mount { wait, epoch });
        let Ok(Output::Mounted(_, session)) = request.response.recv() else {
            return Err(OpenError::NoCopy);
        };
        Ok(copy.mount_of(session?))
    }

    fn point_in_time(&self, volume: &str) -> Result<Arc<dyn FileSystem>, OpenError> {
        let copy = self.copy_in(volume, 0).ok_or(OpenError::NoCopy)?;
        let request = copy.request(Input::Pin);
        let Ok(Output::Pinned(_, tree)) = request.response.recv() else {
            return Err(OpenError::NoCopy);
        };
        Ok(Arc::new(Mount::new(PointInTime {
            tree: tree?,
            pin: request.id,
            copy,
        })))
    }
}

impl Drop for VolumeHost {
    /// A copy's timer keeps it alive until it ends.
    fn drop(&mut self) {
        self.end();
    }
}
