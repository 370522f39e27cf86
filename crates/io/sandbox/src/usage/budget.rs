//! A limit on disk usage, and the usage that counts against it.

use std::fs::File;
use std::sync::{Arc, Weak};

use coracle_runtime::Footprint;
use coracle_runtime::budget::Guard;
use parking_lot::Mutex;

/// A change would exceed a limit. This is the source of an error of kind
/// [`std::io::ErrorKind::StorageFull`].
#[derive(Debug, thiserror::Error)]
#[error("no space left: {subject} may hold at most {limit} bytes")]
pub struct Full {
    subject: String,
    limit: u64,
}

impl Full {
    pub(crate) fn new(subject: String, limit: u64) -> Self {
        Self { subject, limit }
    }
}

/// The usage of one directory or of a whole pod, with its limit.
#[derive(Debug, Default)]
pub(super) struct DiskQuota {
    /// Describes what the budget covers and how a user can change its limit, for error messages.
    subject: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// In bytes.
    limit: Option<u64>,
    /// The files that are still linked, plus the reservations of changes in progress.
    named: Footprint,
    /// The files that were unlinked while still open.
    unlinked: Vec<Arc<OpenInode>>,
    /// Holds the usage in a budget of the node, for files that are in memory.
    guard: Option<Guard>,
}

impl State {
    fn used(&mut self) -> Footprint {
        // There is no notification when a file is finally closed, so check on every read of the
        // usage.
        self.unlinked.retain(|inode| inode.is_open());
        let used = self
            .unlinked
            .iter()
            .filter_map(|inode| inode.0.lock().unlinked)
            .fold(self.named, Footprint::plus);
        if let Some(guard) = &mut self.guard {
            guard.shrink_to(used.bytes);
            guard.overdraw(used.bytes - guard.amount());
        }
        used
    }
}

impl DiskQuota {
    pub(super) fn new(subject: String) -> Self {
        Self {
            subject,
            state: Mutex::default(),
        }
    }

    /// Also counts the usage in a budget of the node, through an empty guard.
    pub(super) fn charge_to(&self, guard: Guard) {
        self.state.lock().guard = Some(guard);
    }

    pub(super) fn set_limit(&self, bytes: Option<u64>) {
        self.state.lock().limit = bytes;
    }

    pub(super) fn used(&self) -> Footprint {
        self.state.lock().used()
    }

    /// The usage without the unlinked files.
    pub(super) fn named(&self) -> Footprint {
        self.state.lock().named
    }

    /// Adds an amount, if the usage then stays within the limit.
    pub(super) fn try_add(&self, amount: Footprint) -> Result<(), Full> {
        let mut state = self.state.lock();
        let limit = state.limit.unwrap_or(u64::MAX);
        if state
            .used()
            .bytes
            .checked_add(amount.bytes)
            .is_none_or(|bytes| bytes > limit)
        {
            return Err(Full {
                subject: self.subject.clone(),
                limit,
            });
        }
        if let Some(guard) = &mut state.guard
            && let Err(exhausted) = guard.try_grow(amount.bytes)
        {
            return Err(Full {
                subject: "the pod's volumes in memory (what the node has left)".to_owned(),
                limit: guard.amount() + exhausted.available,
            });
        }
        state.named = state.named.plus(amount);
        Ok(())
    }

    /// Records that files have changed their size, regardless of the limit.
    pub(super) fn replace(&self, before: Footprint, after: Footprint) {
        let mut state = self.state.lock();
        state.named = state.named.plus(after).minus(before);
        if state.guard.is_some() {
            // This brings the guard up to date.
            state.used();
        }
    }

    /// Counts an unlinked file until its last descriptor closes.
    pub(super) fn hold(&self, inode: &Arc<OpenInode>) {
        let mut state = self.state.lock();
        state.unlinked.retain(|inode| inode.is_open());
        state.unlinked.push(Arc::clone(inode));
    }
}

/// A file that guests have opened.
#[derive(Debug)]
pub(super) struct OpenInode(Mutex<Opened>);

#[derive(Debug)]
struct Opened {
    /// Streams share a descriptor with the guest's handle, so it is closed only when its last
    /// reference is dropped.
    descriptors: Vec<Weak<File>>,
    /// The file's size, once it has been unlinked.
    unlinked: Option<Footprint>,
}

impl OpenInode {
    pub(super) fn new(descriptor: &Arc<File>) -> Self {
        Self(Mutex::new(Opened {
            descriptors: vec![Arc::downgrade(descriptor)],
            unlinked: None,
        }))
    }

    pub(super) fn is_open(&self) -> bool {
        self.0
            .lock()
            .descriptors
            .iter()
            .any(|descriptor| descriptor.strong_count() > 0)
    }

    /// Adds a descriptor. Returns `false` if all the others have closed, because the inode number
    /// may belong to another file by now.
    pub(super) fn join(&self, descriptor: &Arc<File>) -> bool {
        let mut opened = self.0.lock();
        opened
            .descriptors
            .retain(|descriptor| descriptor.strong_count() > 0);
        let is_open = !opened.descriptors.is_empty();
        if is_open {
            opened.descriptors.push(Arc::downgrade(descriptor));
        }
        is_open
    }

    /// Sets the size of an unlinked file. Returns `true` the first time.
    pub(super) fn set_unlinked(&self, size: Footprint) -> bool {
        self.0.lock().unlinked.replace(size).is_none()
    }
}
