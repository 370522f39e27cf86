//! The readers' view of the store: an immutable state at one revision, with its indexes and watch
//! window. It is cheap to clone.

use std::sync::Arc;
use std::{fmt, iter};

use coracle_api::cluster::settings::{ClusterSettings, PodSecurityLevel, SettingsObject};
use coracle_api::resources::{NODES, kind_of};
use coracle_api::typed::{Node, Pod};
use coracle_api::workload::end::PodEnd;
use coracle_api::{GroupResource, Object, ObjectKey, Registry, Revision, Uid};
use coracle_base::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::apply::attempt;
use crate::cache::TypedCache;
use crate::root::Root;
use crate::window::Window;
use crate::{Applied, Refused, Transaction};

/// An error for a revision that is no longer retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too old resource version: {requested} ({oldest})")]
pub struct Expired {
    /// The requested revision.
    pub requested: Revision,
    /// The oldest revision that is still retained.
    pub oldest: Revision,
}

/// One change in the watch window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision at which the change was made.
    pub revision: Revision,
    /// The previous object, or `None` for a creation. For a deletion, it carries the deletion's
    /// revision, as watchers expect.
    pub old: Option<Arc<Object>>,
    /// The new object, or `None` for a deletion.
    pub new: Option<Arc<Object>>,
}

/// The state at one revision.
#[derive(Clone)]
pub struct View {
    root: Arc<Root>,
    time: Timestamp,
    window: Arc<Window>,
    cache: Arc<TypedCache>,
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View")
            .field("revision", &self.root.revision)
            .field("time", &self.time)
            .finish_non_exhaustive()
    }
}

impl View {
    pub(crate) fn new(
        root: Arc<Root>,
        time: Timestamp,
        window: Arc<Window>,
        cache: Arc<TypedCache>,
    ) -> Self {
        Self {
            root,
            time,
            window,
            cache,
        }
    }

    pub(crate) fn root(&self) -> &Root {
        &self.root
    }

    pub(crate) fn window(&self) -> &Window {
        &self.window
    }

    pub fn revision(&self) -> Revision {
        self.root.revision
    }

    /// The wall time of the last applied entry.
    pub fn time(&self) -> Timestamp {
        self.time
    }

    /// The built-in kinds and the custom resources that this state defines.
    pub fn registry(&self) -> Registry {
        self.cache.registries.of(self)
    }

    pub fn object(&self, key: &ObjectKey) -> Option<&Arc<Object>> {
        self.root.object(key)
    }

    /// Lists the objects of a resource in key order, in one namespace or, with `None`, in all.
    pub fn list<'a>(
        &'a self,
        resource: &GroupResource,
        namespace: Option<&str>,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + 'a> {
        self.list_from(resource, namespace, None)
    }

    /// Like [`Self::list`], but starts after the given namespace and name, as `continue` requires.
    pub fn list_after<'a>(
        &'a self,
        resource: &GroupResource,
        namespace: Option<&str>,
        after_namespace: &str,
        after_name: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + 'a> {
        self.list_from(resource, namespace, Some((after_namespace, after_name)))
    }

    /// Lists the objects of a namespace whose names start with `prefix` and are longer than it,
    /// without visiting the others.
    pub fn list_prefixed<'a>(
        &'a self,
        resource: &GroupResource,
        namespace: &str,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.list_after(resource, Some(namespace), namespace, prefix)
            .take_while(move |object| object.key().name.starts_with(prefix))
    }

    /// Returns whether a stored pod may still be running.
    pub fn end_of(&self, pod: &Object) -> PodEnd {
        let node = ObjectKey::new(NODES, "", pod.attribute("spec.nodeName"));
        let node = self.typed::<Value>(&node).unwrap_or_default();
        PodEnd::of(Pod(&pod.value(None)), Node(&node))
    }

    /// Returns the topmost controller of a pod, or the pod itself if it has none.
    pub fn workload_of<'a>(&'a self, pod: &'a Object) -> &'a Object {
        self.with_controllers(pod).last().unwrap_or(pod)
    }

    /// Like [`Self::workload_of`], but stops below a custom resource, such as an operator's.
    pub fn built_in_workload_of<'a>(&'a self, pod: &'a Object) -> &'a Object {
        let chain = self.with_controllers(pod);
        let built_in = chain.take_while(|object| kind_of(&object.key().resource).is_some());
        built_in.last().unwrap_or(pod)
    }

    fn with_controllers<'a>(&'a self, pod: &'a Object) -> impl Iterator<Item = &'a Object> {
        /// The longest chain from a pod to its workload: pod, ReplicaSet, Deployment.
        const OWNERS_MAX: usize = 3;
        let owner = |object: &&'a Object| {
            let owner = self.by_uid(&object.metadata().controller()?.uid)?;
            (owner.key().namespace == object.key().namespace).then_some(&**owner)
        };
        iter::successors(Some(pod), owner).take(OWNERS_MAX)
    }

    fn list_from<'a>(
        &'a self,
        resource: &GroupResource,
        namespace: Option<&str>,
        after: Option<(&str, &str)>,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + 'a> {
        match self.root.table(resource) {
            Some(table) => table.list(namespace, after),
            None => Box::new(iter::empty()),
        }
    }

    /// Counts the objects of a resource in one namespace or in all.
    pub fn count(&self, resource: &GroupResource, namespace: Option<&str>) -> usize {
        self.root
            .table(resource)
            .map_or(0, |table| table.count(namespace))
    }

    /// The total [`stored_size`](crate::stored_size) of all objects in one namespace or in all.
    /// This only reads a counter.
    pub fn size(&self, namespace: Option<&str>) -> usize {
        namespace.map_or(self.root.size, |namespace| {
            self.root
                .namespace_sizes
                .get(namespace)
                .copied()
                .unwrap_or(0)
        })
    }

    /// The total size of all stored bodies.
    pub fn total_bytes(&self) -> usize {
        self.root.bytes
    }

    /// The estimated size of the watch window.
    pub fn window_bytes(&self) -> usize {
        self.window().bytes()
    }

    /// Whether the watch window exceeds 4 MiB, which makes it worth freeing in an idle cluster.
    pub fn has_large_window(&self) -> bool {
        self.window().is_large()
    }

    /// The estimated size of the cache that [`Self::decode`] uses.
    pub fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// The resources that have objects.
    pub fn resources(&self) -> Vec<GroupResource> {
        let used = self
            .root
            .tables()
            .filter(|(_, table)| table.count(None) > 0);
        used.map(|(resource, _)| GroupResource::clone(resource))
            .collect()
    }

    /// The resources that changed after a revision, including those whose last object was deleted.
    pub fn changed_after(&self, after: Revision) -> impl Iterator<Item = &GroupResource> {
        self.root
            .tables()
            .filter(move |(_, table)| table.last_change > after)
            .map(|(resource, _)| &**resource)
    }

    /// The objects of any resource that have `owner` in their owner references.
    pub fn owned_by<'a>(&'a self, owner: &Uid) -> Box<dyn Iterator<Item = &'a Arc<Object>> + 'a> {
        Box::new(self.root.owned_by(owner))
    }

    pub fn by_uid(&self, uid: &Uid) -> Option<&Arc<Object>> {
        self.root.by_uid(uid)
    }

    /// Returns the objects with this value of an indexed attribute, such as pods by
    /// `spec.nodeName`. A label is written as `metadata.labels.<key>`. The empty value also matches
    /// an absent one. Returns `None` if the attribute is not indexed, in which case the caller must
    /// list and filter.
    pub fn by_attribute<'a>(
        &'a self,
        resource: &GroupResource,
        attribute: &str,
        value: &str,
    ) -> Option<Box<dyn Iterator<Item = &'a Arc<Object>> + 'a>> {
        match self.root.table(resource) {
            Some(table) => Some(Box::new(table.by_attribute(attribute, value)?)),
            // Indexes are created with the resource's first object, so consult the options instead.
            None => self
                .root
                .is_indexed(resource, attribute)
                .then(|| Box::new(iter::empty()) as Box<_>),
        }
    }

    /// Like [`Self::by_attribute`], for an attribute that every store indexes.
    pub fn indexed<'a>(
        &'a self,
        resource: &GroupResource,
        attribute: &str,
        value: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.by_attribute(resource, attribute, value)
            .into_iter()
            .flatten()
    }

    /// Returns the state at an earlier revision that is still in the window. The result's own
    /// window is empty. A future revision also fails with `Expired`, so wait for it first.
    pub fn at(&self, revision: Revision) -> Result<Self, Expired> {
        if revision == self.root.revision {
            return Ok(self.clone());
        }
        let (root, time) = self.window.at(revision, &self.root)?;
        let window = Window::starting_at(&root, time, revision);
        Ok(Self::new(
            Arc::new(root),
            time,
            Arc::new(window),
            self.cache.clone(),
        ))
    }

    /// Returns a resource's changes after a revision and up to this view's revision, oldest first.
    /// Each change has the revision of its transaction. A revision only expires when changes of
    /// this resource are trimmed, so a watch of a quiet resource never expires.
    pub fn changes_after(
        &self,
        resource: &GroupResource,
        after: Revision,
    ) -> Result<Vec<Change>, Expired> {
        self.window.changes_after(resource, after)
    }

    /// The revision of a resource's last change, or of the last [`Store::bump`](crate::Store::bump)
    /// if that is later. It is zero if there was neither. Watchers compare it to skip needless
    /// polls.
    pub fn last_change(&self, resource: &GroupResource) -> Revision {
        self.root.last_change(resource)
    }

    /// Returns a typed, read-only view of an object from a size-limited cache that all views of a
    /// store share. An object that cannot be decoded indicates a bug in its writer, so this logs an
    /// error and returns `None`.
    pub fn decode<T: DeserializeOwned + Send + Sync + 'static>(
        &self,
        object: &Arc<Object>,
    ) -> Option<Arc<T>> {
        self.cache.decode(object)
    }

    /// Looks up an object with [`Self::object`] and passes it to [`Self::decode`].
    pub fn typed<T: DeserializeOwned + Send + Sync + 'static>(
        &self,
        key: &ObjectKey,
    ) -> Option<Arc<T>> {
        self.decode(self.object(key)?)
    }

    /// The cluster's settings, or their defaults while none are stored.
    ///
    /// If the stored settings cannot be decoded, the security settings take their strictest values,
    /// because the defaults are the most permissive.
    pub fn settings(&self) -> ClusterSettings {
        let Some(stored) = self.object(&ClusterSettings::key()) else {
            return ClusterSettings::default();
        };
        match self.decode::<SettingsObject>(stored) {
            Some(object) => object.spec.clone(),
            None => ClusterSettings {
                pod_security: PodSecurityLevel::Restricted,
                deny_service_external_ips: true,
                ..ClusterSettings::default()
            },
        }
    }

    /// Applies a transaction to this state as a dry run, without checking the leader's term.
    pub fn try_apply(&self, transaction: &Transaction) -> Result<Applied, Refused> {
        let term = transaction.term.unwrap_or_default();
        attempt(&self.root, term, transaction).map(|outcome| outcome.applied)
    }

    /// The allocated values of a pool, with their owners.
    pub fn allocations(&self, pool: &str) -> Vec<(u64, ObjectKey)> {
        self.root
            .pools
            .values(pool)
            .map(|(value, owner)| (value, ObjectKey::clone(owner)))
            .collect()
    }
}
