//! The running disk usage of one volume, or of one container's root.
//!
//! Each change takes the ledger's lock, reserves the most that it could need, runs, and records the
//! sizes before and after. The count is therefore exact however many guests write, and a killed
//! guest never leaves a change half counted.
//!
//! An inode costs its length rounded up to whole blocks, with a minimum of one block, so a limit on
//! bytes also limits inodes. Holes count too: some file systems report allocated blocks only
//! seconds after a write, and writing into a hole must not exceed the limit.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cap_std::fs::Metadata;
use coracle_runtime::Footprint;
use parking_lot::{Mutex, MutexGuard};

use super::budget::{DiskQuota, Full, OpenInode};
use super::observer::{Accessed, FileChange, Nested, Observer};
use super::walk::{WalkError, walk};
use crate::attributes::FileAttributes;
use crate::replicated::{LockHolder, Skeleton};
use crate::volume::{Identity, identity, links};

/// File sizes are rounded up to a multiple of this.
pub(crate) const BLOCK_BYTES: u64 = 4_096;
/// The minimum pause between two walks of a claim.
const RECOUNT_PAUSE_MIN: Duration = Duration::from_secs(2);
/// The pause after a walk lasts this many times as long as the walk, so that a guest at its limit
/// cannot keep the disk busy.
const RECOUNT_PAUSE_FACTOR: u32 = 20;

/// Returns the usage that an inode is charged for.
pub(crate) fn cost(found: &Metadata) -> Footprint {
    cost_of_length(found.len())
}

pub(super) fn cost_of_length(length: u64) -> Footprint {
    Footprint {
        bytes: length
            .div_ceil(BLOCK_BYTES)
            .max(1)
            .saturating_mul(BLOCK_BYTES),
        inodes: 1,
    }
}

/// The count of one directory. All pods that mount the directory share it.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) budget: DiskQuota,
    /// The budget of the whole pod, for files that are removed with it.
    pod: Option<Arc<DiskQuota>>,
    /// The directory, if this ledger is for a claim. Containers and administrators can change a
    /// claim without the node noticing, so it is recounted when it appears full.
    claim: Option<PathBuf>,
    /// Locked during a change. It holds the earliest time of the next walk.
    change_lock: Mutex<Option<Instant>>,
    open: Mutex<OpenInodes>,
}

#[derive(Debug, Default)]
struct OpenInodes {
    by_identity: BTreeMap<Identity, Arc<OpenInode>>,
    /// The number of entries at which closed files are swept from the map.
    sweep_at: usize,
}

impl Ledger {
    /// An empty ledger for files that are removed with their pod.
    pub(super) fn ephemeral(subject: String, pod: &Arc<DiskQuota>) -> Self {
        Self {
            budget: DiskQuota::new(subject),
            pod: Some(Arc::clone(pod)),
            ..Self::default()
        }
    }

    /// An empty ledger for a claim.
    pub(super) fn claim(subject: String, directory: &Path) -> Self {
        Self {
            budget: DiskQuota::new(subject),
            claim: Some(directory.to_owned()),
            ..Self::default()
        }
    }

    /// Recounts the ledger's directory, unless it was walked recently.
    pub(super) fn count(&self, directory: &Path) -> Result<(), WalkError> {
        self.count_locked(&mut self.change_lock.lock(), directory)
    }

    fn count_locked(
        &self,
        next_walk: &mut Option<Instant>,
        directory: &Path,
    ) -> Result<(), WalkError> {
        let start = Instant::now();
        if next_walk.is_some_and(|next| start < next) {
            return Ok(());
        }
        let measured = walk(directory, cost);
        // Guests run as the node's user, so they cannot write anywhere that the walk is not allowed
        // to read.
        let error = measured
            .error
            .filter(|error| error.cause.kind() != io::ErrorKind::PermissionDenied);
        // Without a first count there is nothing to fall back on, so the next caller must walk
        // again.
        if error.is_none() || next_walk.is_some() {
            *next_walk = Some(
                Instant::now() + RECOUNT_PAUSE_MIN.max(start.elapsed() * RECOUNT_PAUSE_FACTOR),
            );
        }
        if let Some(error) = error {
            return Err(error);
        }
        self.replace(self.budget.named(), measured.footprint);
        Ok(())
    }

    /// Returns all usage to the pod's budget, because the directory was removed.
    pub(super) fn close(&self) {
        let _guard = self.change_lock.lock();
        // A limit of zero makes any later growth fail.
        self.budget.set_limit(Some(0));
        self.replace(self.budget.named(), Footprint::default());
    }

    fn try_add(&self, amount: Footprint) -> Result<(), Full> {
        self.budget.try_add(amount)?;
        let added = self.pod.as_ref().map_or(Ok(()), |pod| pod.try_add(amount));
        if added.is_err() {
            self.budget.replace(amount, Footprint::default());
        }
        added
    }

    fn replace(&self, before: Footprint, after: Footprint) {
        // An image's files were never counted, so removing one may free less than its size. Credit
        // the pod with only what was actually freed.
        let named = self.budget.named();
        self.budget.replace(before, after);
        if let Some(pod) = &self.pod {
            pod.replace(named, self.budget.named());
        }
    }

    /// Counts an unlinked file at this size, until its last descriptor closes.
    fn hold(&self, inode: &Arc<OpenInode>, size: Footprint) {
        if inode.set_unlinked(size) {
            self.budget.hold(inode);
            if let Some(pod) = &self.pod {
                pod.hold(inode);
            }
        }
    }
}

/// One pod's handle for changing a metered directory. The default value has no limit, and nothing
/// reads its count.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    pub(super) ledger: Arc<Ledger>,
    /// The net usage added through this meter and its clones.
    added: Arc<Mutex<Footprint>>,
    pub(super) observer: Option<Arc<dyn Observer>>,
    attributes: Option<FileAttributes>,
    /// The replicated volume whose skeleton the directory is.
    pub(crate) skeleton: Option<Arc<Skeleton>>,
    /// The instance that makes the changes. Only replicated volumes need to know it.
    pub(crate) lock_holder: Option<Arc<LockHolder>>,
}

impl Meter {
    pub(super) fn new(ledger: Arc<Ledger>) -> Self {
        Self {
            ledger,
            added: Arc::default(),
            observer: None,
            attributes: None,
            skeleton: None,
            lock_holder: None,
        }
    }

    /// Sends the changes, reads and syncs of this meter to the volume of `skeleton`.
    pub(crate) fn replicated_by(self, skeleton: Arc<Skeleton>) -> Self {
        let contents = Arc::clone(&skeleton.contents);
        Self {
            skeleton: Some(skeleton),
            ..self.observed_by(contents)
        }
    }

    /// Whether the directory is a skeleton, whose files must be read through a
    /// [`FileMeter`](super::FileMeter).
    pub fn is_replicated(&self) -> bool {
        self.skeleton.is_some()
    }

    /// Returns the skeleton that the directory is, if it is one.
    pub fn skeleton(&self) -> Option<&Arc<Skeleton>> {
        self.skeleton.as_ref()
    }

    /// Attributes the directories that this meter and its future clones create to an instance.
    #[must_use]
    pub fn held_by(self, lock_holder: Option<Arc<LockHolder>>) -> Self {
        Self {
            lock_holder,
            ..self
        }
    }

    /// Passes the times that a guest has given to an open file on to its replicated volume, if it
    /// is in one.
    pub fn save_times(&self, file: &File) -> io::Result<()> {
        let save = |skeleton: &Skeleton| skeleton.contents.save_times(&Metadata::from_file(file)?);
        self.on_replicated(file, save).unwrap_or(Ok(()))
    }

    /// Makes a call about an open file to its replicated volume. Returns `None` if it is in none.
    pub fn on_replicated<T>(
        &self,
        file: &File,
        call: impl FnOnce(&Skeleton) -> io::Result<T>,
    ) -> Option<io::Result<T>> {
        let result = call(self.skeleton.as_deref()?);
        Some(self.observe_access(Accessed::Open(file), result))
    }

    /// Passes on the result of a call to a replicated volume, and tells the observer of an `EIO`.
    pub(crate) fn observe_access<T>(
        &self,
        file: Accessed<'_>,
        result: io::Result<T>,
    ) -> io::Result<T> {
        if let (Err(error), Some(observer)) = (&result, &self.observer)
            && error.kind() == io::ErrorKind::Other
        {
            observer.access_failed(file);
        }
        result
    }

    /// Records the times of this meter's changes in `attributes`, if there are any.
    pub(crate) fn dated_by(self, attributes: Option<FileAttributes>) -> Self {
        Self { attributes, ..self }
    }

    /// Passes the changes and syncs of this meter and its future clones through `observer`, and then
    /// through the observer that it already has.
    pub(crate) fn observed_by(self, observer: Arc<dyn Observer>) -> Self {
        let observer = match self.observer {
            Some(inner) => Arc::new(Nested {
                outer: observer,
                inner,
            }),
            None => observer,
        };
        Self {
            observer: Some(observer),
            ..self
        }
    }

    /// Runs `work`, which makes the system calls of `change`, unless the observer refuses it. The
    /// caller must have called [`Self::begin`].
    pub(crate) fn perform<T>(
        &self,
        change: FileChange<'_>,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let work = || -> io::Result<T> {
            let value = work()?;
            if let Some(attributes) = &self.attributes {
                // The change has been made, so it must not fail for want of its time.
                let _ = attributes.record(change);
            }
            Ok(value)
        };
        let Some(observer) = &self.observer else {
            return work();
        };
        let mut value = None;
        let perform = || -> io::Result<()> {
            value = Some(work()?);
            Ok(())
        };
        observer.change(change, Box::new(perform))?;
        Ok(value.expect("an observer makes every change that it accepts"))
    }

    /// Counts the directory again, because its files were changed without a meter.
    pub(crate) fn recount(&self, directory: &Path) -> Result<(), WalkError> {
        let mut next_walk = self.ledger.change_lock.lock();
        *next_walk = None;
        self.ledger.count_locked(&mut next_walk, directory)
    }

    pub(super) fn added(&self) -> Footprint {
        *self.added.lock()
    }

    /// Whether both meters count the same directory.
    pub(crate) fn shares_ledger(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.ledger, &other.ledger)
    }

    /// Begins a change, after waiting for any other change to the directory.
    pub(crate) fn begin(&self) -> Change<'_> {
        Change {
            meter: self,
            next_walk: self.ledger.change_lock.lock(),
            reserved: Footprint::default(),
        }
    }

    /// Registers a new descriptor for a file. This does not wait for other changes.
    pub(super) fn opened(&self, descriptor: &Arc<File>) -> io::Result<Arc<OpenInode>> {
        // A change takes this lock after it unlinks a file. So either that change finds the
        // descriptor, or this call sees that the file has no links.
        let mut open = self.ledger.open.lock();
        let found = Metadata::from_file(descriptor)?;
        if let Some(inode) = open.by_identity.get(&identity(&found))
            && inode.join(descriptor)
        {
            return Ok(Arc::clone(inode));
        }
        if open.by_identity.len() >= open.sweep_at {
            open.by_identity.retain(|_, inode| inode.is_open());
            open.sweep_at = 2 * open.by_identity.len() + 1;
        }
        let inode = Arc::new(OpenInode::new(descriptor));
        open.by_identity
            .insert(identity(&found), Arc::clone(&inode));
        if links(&found) == 0 {
            self.ledger.hold(&inode, cost(&found));
        }
        Ok(inode)
    }
}

/// A change in progress. Dropping it returns its reservation.
pub(crate) struct Change<'a> {
    meter: &'a Meter,
    next_walk: MutexGuard<'a, Option<Instant>>,
    reserved: Footprint,
}

impl Change<'_> {
    /// Reserves bytes. Call this at most once per change. Even zero bytes fail while usage is above
    /// a limit.
    pub(crate) fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        let ledger = &self.meter.ledger;
        let amount = Footprint { bytes, inodes: 0 };
        let mut reserved = ledger.try_add(amount);
        // Something else may have freed space in a claim, so recount before failing.
        if let (Err(_), Some(directory)) = (&reserved, &ledger.claim) {
            ledger
                .count_locked(&mut self.next_walk, directory)
                .map_err(io::Error::other)?;
            reserved = ledger.try_add(amount);
        }
        reserved.map_err(|full| io::Error::new(io::ErrorKind::StorageFull, full))?;
        self.reserved = amount;
        Ok(())
    }

    /// Records the cost of some inodes before and after the change.
    pub(crate) fn record(&self, before: Footprint, after: Footprint) {
        self.meter.ledger.replace(before, after);
        let mut added = self.meter.added.lock();
        *added = added.plus(after).minus(before);
    }

    /// Records that an inode has been unlinked. `found` is its metadata from before the change.
    pub(crate) fn record_unlink(&self, found: &Metadata) {
        // Another hard link keeps the file alive, so no space is freed.
        if !found.is_dir() && links(found) > 1 {
            return;
        }
        let ledger = &self.meter.ledger;
        if let Some(inode) = ledger.open.lock().by_identity.get(&identity(found))
            && inode.is_open()
        {
            ledger.hold(inode, cost(found));
        }
        self.record(cost(found), Footprint::default());
    }

    /// Records the new length of an open file.
    pub(super) fn record_resize(
        &self,
        inode: &Arc<OpenInode>,
        before: &Metadata,
        after: &Metadata,
    ) {
        if links(after) == 0 {
            self.meter.ledger.hold(inode, cost(after));
        } else {
            self.record(cost(before), cost(after));
        }
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        self.meter
            .ledger
            .replace(self.reserved, Footprint::default());
    }
}
