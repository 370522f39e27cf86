//! The state machine: entries in, a new state out.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::storage::attribute;
use coracle_api::{Object, ObjectKey, Revision};
use coracle_base::Timestamp;

use crate::apply::{Edits, attempt};
use crate::cache::TypedCache;
use crate::root::Root;
use crate::window::Window;
use crate::{Applied, Entry, Refused, Transaction, View, codec};

/// Bounds of a store. The same on every member: the window is derived state, but its bounds decide
/// when a watch gets 410.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// How long the window keeps a change.
    pub window: Duration,
    /// How many bytes the window keeps at most: bodies, and an estimated overhead for each change.
    /// The bound grows to a quarter of the state's bytes.
    pub window_bytes: usize,
    /// How many bytes the typed views in the cache take at most, each estimated at four times its
    /// body.
    pub cache_bytes: usize,
    /// The attributes that get an index: resource (its `Display` form) and attribute, or
    /// `metadata.labels.` and a label's key.
    pub indexed: Vec<(String, String)>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            window: Duration::from_mins(5),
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
}

impl Store {
    /// An empty store.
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
            root,
            window: Arc::new(window),
            cache,
        }
    }

    /// Applies one entry of the log, made in `term`; one result for each of its transactions.
    pub fn apply(&mut self, term: u64, entry: &Entry) -> Vec<Result<Applied, Refused>> {
        self.time = self.time.max(entry.time);
        self.cache.expire(self.time);
        let before = self.root.revision;
        let results = entry
            .transactions
            .iter()
            .map(|transaction| self.apply_one(term, transaction))
            .collect();
        // An expired watcher lists everything again, so a larger state gets a larger window.
        let bytes_max = self.options.window_bytes.max(self.root.bytes / 4);
        // The leader's controllers have yet to read this entry's changes.
        Arc::make_mut(&mut self.window).trim(self.time, self.options.window, bytes_max, before);
        results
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

    /// Takes objects of another store at `revision`, in order; `None` removes one. Each object
    /// keeps its own revision.
    ///
    /// Such a store skips revisions, so [`View::snapshot`] does not work for it.
    pub fn mirror(
        &mut self,
        revision: Revision,
        time: Timestamp,
        objects: Vec<(ObjectKey, Option<Arc<Object>>)>,
    ) {
        let before = self.root.revision;
        let window = Arc::make_mut(&mut self.window);
        self.time = self.time.max(time);
        self.cache.expire(self.time);
        if !objects.is_empty() {
            let root = Arc::make_mut(&mut self.root);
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

    /// Raises the revision and empties the watch window. A restored cluster does so by
    /// 1,000,000,000. A client that saw later revisions then lists again instead of seeing time go
    /// back.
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

    /// The store that a snapshot holds.
    pub fn restore(options: StoreOptions, snapshot: &[u8]) -> Result<Self, CodecError> {
        codec::decode_snapshot(options, snapshot)
    }
}

/// Bytes that are no snapshot or entry of this version, or are damaged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {what} cannot be read: {why}")]
pub struct CodecError {
    /// `snapshot` or `entry`.
    pub what: &'static str,
    /// Why not.
    pub why: String,
}

impl View {
    /// Encodes the state and the window: versioned, checksummed; the same bytes on every member at
    /// the same revision for objects, counters and pools.
    pub fn snapshot(&self) -> Vec<u8> {
        codec::encode_snapshot(self)
    }

    /// The SHA-256 of objects, counters and pools: equal on every member at the same revision.
    pub fn digest(&self) -> [u8; 32] {
        codec::digest(self.root())
    }
}

impl Entry {
    /// An entry at a time.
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
