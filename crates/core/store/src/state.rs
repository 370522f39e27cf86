//! The store's state machine, which applies log entries.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::ingress::HOST_INDEX;
use coracle_api::storage::attribute;
use coracle_api::{Object, ObjectKey, Revision};
use coracle_base::Timestamp;

use crate::apply::{Edits, attempt};
use crate::cache::TypedCache;
use crate::root::{ORPHANED_IN, Root};
use crate::window::Window;
use crate::{Applied, Entry, Refused, Transaction, View, codec};

/// The limits of a store. They must be the same on every member: the window is derived state, but
/// its limits decide when a watch gets a 410.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// How long the window keeps a change.
    pub window: Duration,
    /// A shorter retention for a [large](View::has_large_window) window that is also more than
    /// twice the size of the state, as it is after many deletions.
    ///
    /// Such a window expires once nothing has changed for this long, because listing again then
    /// costs a watcher less than catching up. This has no effect if `window` is shorter.
    pub idle_window: Duration,
    /// The size limit of the window, counting bodies and an estimated overhead per change. The
    /// limit grows to a quarter of the state's size if that is larger.
    pub window_bytes: usize,
    /// The size limit of the cache of typed views. Each view is estimated at up to twelve times the
    /// size of its body.
    pub cache_bytes: usize,
    /// The attributes to index, as pairs of a resource (in its `Display` form) and an attribute. A
    /// label is written as `metadata.labels.<key>`.
    pub indexed: Vec<(String, String)>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            window: Duration::from_mins(5),
            // The watch cache of kube-apiserver aims to hold the changes of this period.
            idle_window: Duration::from_secs(75),
            window_bytes: 64 << 20,
            cache_bytes: 64 << 20,
            indexed: vec![
                ("pods".into(), "spec.nodeName".into()),
                // Every connection to a Service looks up the Service by address, then its slices
                // and the calling pod.
                ("services".into(), "spec.clusterIP".into()),
                (
                    "endpointslices.discovery.k8s.io".into(),
                    "metadata.labels.kubernetes.io/service-name".into(),
                ),
                ("pods".into(), "status.podIP".into()),
                // Every reconcile of a Deployment looks for ReplicaSets to adopt.
                ("replicasets.apps".into(), ORPHANED_IN.into()),
                // Every write of an Ingress looks for the owners of its hosts.
                ("ingresses.networking.k8s.io".into(), HOST_INDEX.into()),
                ("persistentvolumes".into(), attribute::CLAIM.into()),
                ("persistentvolumes".into(), attribute::NODE.into()),
                ("persistentvolumeclaims".into(), attribute::VOLUME.into()),
            ],
        }
    }
}

/// The replicated state of one member.
#[derive(Debug)]
pub struct Store {
    options: StoreOptions,
    time: Timestamp,
    root: Arc<Root>,
    window: Arc<Window>,
    cache: Arc<TypedCache>,
    /// The objects that were replaced up to this revision have been evicted from the cache.
    evicted_through: Revision,
}

impl Store {
    pub fn new(options: StoreOptions) -> Self {
        let root = Arc::new(Root::new(&options.indexed));
        let window = Window::starting_at(&root, Timestamp::EPOCH, root.revision);
        Self::from_parts(options, Timestamp::EPOCH, root, window)
    }

    pub(crate) fn from_parts(
        options: StoreOptions,
        time: Timestamp,
        root: Arc<Root>,
        window: Window,
    ) -> Self {
        let cache = Arc::new(TypedCache::new(options.cache_bytes));
        Self {
            options,
            time,
            evicted_through: root.revision,
            root,
            window: Arc::new(window),
            cache,
        }
    }

    /// Returns an independent store with the same state and window, in constant time.
    #[must_use]
    pub fn fork(&self) -> Self {
        // The cache is not shared, because the two stores will give the same revisions to
        // different changes.
        let window = Window::clone(&self.window);
        Self::from_parts(
            self.options.clone(),
            self.time,
            Arc::clone(&self.root),
            window,
        )
    }

    /// Applies one log entry from `term`, and returns one result per transaction.
    pub fn apply(&mut self, term: u64, entry: &Entry) -> Vec<Result<Applied, Refused>> {
        let mut retention = self.options.window;
        let idle_timeout = self.idle_timeout();
        if self.window.last_changed() + idle_timeout < entry.time {
            retention = idle_timeout;
            // Each entry expires only a few cached values, and an idle cluster has too few entries
            // to empty the cache that way.
            self.cache.clear();
        }
        // The store's time never goes backward, even if a new leader's clock is behind.
        self.time = self.time.max(entry.time);
        self.shrink_cache();
        let before = self.root.revision;
        let results = entry
            .transactions
            .iter()
            .map(|transaction| self.apply_one(term, transaction))
            .collect();
        // A watcher whose revision has expired must list everything again, so a larger state gets a
        // larger window.
        let bytes_max = self.options.window_bytes.max(self.root.bytes / 4);
        // Keep everything after `before`, because the leader's controllers have yet to read this
        // entry's changes.
        Arc::make_mut(&mut self.window).trim(self.time, retention, bytes_max, before);
        results
    }

    /// Returns how long after the last change the whole window expires. The window is freed only
    /// when the next entry is applied.
    pub fn idle_timeout(&self) -> Duration {
        let is_mostly_history = self.window.bytes() / 2 > self.root.bytes;
        if self.window.is_large() && is_mostly_history {
            self.options.idle_window.min(self.options.window)
        } else {
            self.options.window
        }
    }

    /// Evicts the cached values of the objects that the previous entry replaced, and some values
    /// that have not been read recently.
    ///
    /// Replaced objects stay cached for one more entry, because controllers read both the old and
    /// the new object of a change.
    fn shrink_cache(&mut self) {
        let steps = self.window.steps().iter().rev();
        let steps = steps.take_while(|step| step.revision > self.evicted_through);
        let replaced = steps.flat_map(|step| &step.replaced);
        for object in replaced.filter_map(|replaced| replaced.object.as_ref()) {
            self.cache.evict(object);
        }
        self.evicted_through = self.root.revision;
        self.cache.expire(self.time);
    }

    fn apply_one(&mut self, term: u64, transaction: &Transaction) -> Result<Applied, Refused> {
        let outcome = attempt(&self.root, term, transaction)?;
        if let Some(edits) = outcome.edits {
            Arc::make_mut(&mut self.window).advance(
                Arc::make_mut(&mut self.root),
                self.time,
                edits,
            );
        }
        Ok(outcome.applied)
    }

    /// Copies objects from another store as of `revision`, in order. `None` removes an object. Each
    /// object keeps its own revision.
    ///
    /// A mirrored store skips revisions, so it does not support [`View::snapshot`].
    pub fn mirror(
        &mut self,
        revision: Revision,
        time: Timestamp,
        objects: Vec<(ObjectKey, Option<Arc<Object>>)>,
    ) {
        let before = self.root.revision;
        self.time = self.time.max(time);
        self.shrink_cache();
        let window = Arc::make_mut(&mut self.window);
        if !objects.is_empty() {
            let root = Arc::make_mut(&mut self.root);
            // `advance` adds one, so this lands on `revision` without ever going backward.
            root.revision = before.max(Revision(revision.0.saturating_sub(1)));
            let edits = Edits {
                pools: root.pools.clone(),
                objects,
            };
            window.advance(root, self.time, edits);
        }
        window.trim(
            self.time,
            self.options.window,
            self.options.window_bytes,
            before,
        );
    }

    /// The current view.
    pub fn view(&self) -> View {
        View::new(
            self.root.clone(),
            self.time,
            self.window.clone(),
            self.cache.clone(),
        )
    }

    /// Raises the revision and empties the watch window. A restored cluster raises it by
    /// 1,000,000,000, so that a client that saw later revisions lists again instead of seeing time
    /// go backward.
    pub fn bump(&mut self, by: u64) {
        let mut root = Root::clone(&self.root);
        root.revision = Revision(root.revision.0.saturating_add(by));
        root.compacted = root.revision;
        self.root = Arc::new(root);
        self.window = Arc::new(Window::starting_at(
            &self.root,
            self.time,
            self.root.revision,
        ));
    }

    /// Restores a store from a snapshot.
    pub fn restore(options: StoreOptions, snapshot: &[u8]) -> Result<Self, CodecError> {
        codec::decode_snapshot(options, snapshot)
    }
}

/// An error for a snapshot or entry that is corrupt or has an unsupported format version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {what} cannot be read: {cause}")]
pub struct CodecError {
    /// `snapshot` or `entry`.
    pub what: &'static str,
    pub cause: String,
}

impl View {
    /// Encodes the state and the window, with a format version and a checksum. At the same
    /// revision, the objects, counters and pools encode to the same bytes on every member.
    pub fn snapshot(&self) -> Vec<u8> {
        codec::encode_snapshot(self)
    }

    /// A hash of the objects, counters and pools. It is equal on all members at the same revision.
    pub fn digest(&self) -> [u8; 32] {
        codec::digest(self.root())
    }
}

impl Entry {
    /// Creates an entry with no transactions.
    pub fn at(time: Timestamp) -> Self {
        Self {
            time,
            transactions: Vec::new(),
        }
    }
}

#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod tests;
