//! The state at one revision: objects by resource, their indexes, and the pools, in persistent maps
//! that revisions share.
//!
//! Copying a root takes constant time, and changing a copy does not affect the original.

use std::ops::Bound;
use std::sync::Arc;

use coracle_api::ingress::{self, HOST_INDEX};
use coracle_api::{GroupResource, Object, ObjectKey, Revision, Uid};
use imbl::{OrdMap, OrdSet};

use crate::pools::Pools;
use crate::{NameKey, SortKey};

/// The name prefix of an index over a label instead of an attribute.
const LABELS: &str = "metadata.labels.";
/// The name of an index over the namespaces of the objects that have no controller.
pub const ORPHANED_IN: &str = "orphanedIn";
/// The estimated memory of an object apart from its body: its key, parsed metadata, attributes and
/// index entries.
const OBJECT_OVERHEAD: usize = 1024;
/// The estimated memory of each label, finalizer and owner reference, which the store also keeps in
/// parsed form.
const ENTRY_OVERHEAD: usize = 128;

/// Estimates the memory of a stored object in bytes. Quotas count this rather than the body, so
/// that they also limit the number of small objects.
pub fn stored_size(object: &Object) -> usize {
    let metadata = object.metadata();
    let entries =
        metadata.labels.len() + metadata.finalizers.len() + metadata.owner_references.len();
    object.body().len() + OBJECT_OVERHEAD + entries * ENTRY_OVERHEAD
}

/// The state at one revision.
#[derive(Clone, Debug)]
pub(crate) struct Root {
    pub(crate) revision: Revision,
    /// The history of all resources has been discarded up to this revision.
    pub(crate) compacted: Revision,
    pub(crate) pools: Pools,
    /// The total size of all bodies.
    pub(crate) bytes: usize,
    /// The total [`stored_size`] of all objects.
    pub(crate) size: usize,
    /// The total [`stored_size`] per namespace that has objects.
    pub(crate) namespace_sizes: OrdMap<Arc<str>, usize>,
    /// The resource (in its `Display` form) and attribute of every index, from the store's options.
    indexed: Arc<[(String, String)]>,
    /// The objects of each resource. A table outlives its last object in order to remember its last
    /// change, so there is one for every kind that was ever stored.
    tables: OrdMap<Arc<GroupResource>, Arc<Table>>,
    /// The names of the dependents of each owner.
    owned: OrdMap<Arc<Dependents>, OrdSet<NameKey>>,
    /// Object keys by UID. The API server generates UIDs, so they are unique.
    uids: OrdMap<UidKey, Arc<ObjectKey>>,
}

/// An owner, and a resource and a namespace in which it has dependents.
type Dependents = (Uid, GroupResource, Arc<str>);
/// The key for a UID, which is large enough to hold a UUID inline.
type UidKey = SortKey<5>;
/// The key for an attribute's value, which is large enough to hold an IPv4 address inline.
type ValueKey = SortKey<2>;

/// The objects of one resource.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Table {
    pub(crate) last_change: Revision,
    count: usize,
    namespaces: OrdMap<Arc<str>, Namespace>,
    attributes: Vec<AttributeIndex>,
}

/// The objects of a resource in one namespace, by name. A table never holds an empty one.
type Namespace = OrdMap<NameKey, Arc<Object>>;

/// The namespaces and names of a resource's objects by the value of one attribute.
#[derive(Clone, Debug, PartialEq)]
struct AttributeIndex {
    attribute: Arc<str>,
    keys: OrdMap<ValueKey, Holders>,
}

/// The objects that have one value of an attribute. A single object is a special case, because an
/// address has only one holder and a set would allocate a whole node for it.
#[derive(Clone, Debug, PartialEq)]
enum Holders {
    One(Arc<NamespacedName>),
    /// At least two.
    Many(OrdSet<NamespacedName>),
}

impl Holders {
    fn names(&self) -> impl Iterator<Item = &NamespacedName> {
        let (one, many) = match self {
            Self::One(one) => (Some(&**one), None),
            Self::Many(many) => (None, Some(many)),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }
}

type NamespacedName = (Arc<str>, Arc<str>);

impl Root {
    pub(crate) fn new(indexed: &[(String, String)]) -> Self {
        Self {
            revision: Revision(0),
            compacted: Revision(0),
            pools: Pools::default(),
            bytes: 0,
            size: 0,
            namespace_sizes: OrdMap::new(),
            indexed: indexed.into(),
            tables: OrdMap::new(),
            owned: OrdMap::new(),
            uids: OrdMap::new(),
        }
    }

    pub(crate) fn object(&self, key: &ObjectKey) -> Option<&Arc<Object>> {
        self.table(&key.resource)?
            .namespaces
            .get(&*key.namespace)?
            .get(&NameKey::of(&key.name))
    }

    pub(crate) fn table(&self, resource: &GroupResource) -> Option<&Table> {
        self.tables.get(resource).map(|table| &**table)
    }

    pub(crate) fn tables(
        &self,
    ) -> impl ExactSizeIterator<Item = (&Arc<GroupResource>, &Arc<Table>)> {
        self.tables.iter()
    }

    pub(crate) fn by_uid(&self, uid: &Uid) -> Option<&Arc<Object>> {
        self.object(self.uids.get(&UidKey::of(&uid.0))?)
    }

    pub(crate) fn owned_by<'a>(
        &'a self,
        owner: &Uid,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let owner = owner.clone();
        // The empty resource and namespace sort first, so this key starts the owner's range.
        let first: Dependents = (
            owner.clone(),
            GroupResource::builtin("", ""),
            Arc::default(),
        );
        let groups = self
            .owned
            .range::<_, Dependents>(first..)
            .take_while(move |(group, _)| group.0 == owner);
        groups.flat_map(move |(group, names)| {
            let (_, resource, namespace) = &**group;
            let objects = self
                .table(resource)
                .and_then(|table| table.namespaces.get(namespace));
            names.iter().filter_map(move |name| objects?.get(name))
        })
    }

    /// Whether the store's options request this index.
    pub(crate) fn is_indexed(&self, resource: &GroupResource, attribute: &str) -> bool {
        let name = resource.to_string();
        self.indexed
            .iter()
            .any(|(r, a)| *r == name && a == attribute)
    }

    /// Inserts or replaces an object as a change at `revision`, and returns the old object.
    pub(crate) fn put(&mut self, object: Arc<Object>, revision: Revision) -> Option<Arc<Object>> {
        let table = self.table_mut(&object.key().resource);
        table.last_change = revision;
        let old = table.put(&object);
        self.account(object.key(), old.as_deref(), Some(&object));
        // Most updates keep the UID and the owners, which leaves those indexes untouched.
        match &old {
            Some(old) if same_references(old, &object) => {}
            old => {
                if let Some(old) = old {
                    self.unlink(old);
                }
                self.link(&object);
            }
        }
        old
    }

    /// Calls [`Self::put`], or [`Self::remove`] if `object` is `None`.
    pub(crate) fn replace(
        &mut self,
        key: &ObjectKey,
        object: Option<Arc<Object>>,
        revision: Revision,
    ) -> Option<Arc<Object>> {
        match object {
            Some(object) => self.put(object, revision),
            None => self.remove(key, revision),
        }
    }

    /// Reverts a change. Reverting a resource's first change also removes its table, because the
    /// digest covers empty tables.
    pub(crate) fn undo(
        &mut self,
        key: &ObjectKey,
        old: Option<Arc<Object>>,
        last_change: Revision,
    ) {
        self.replace(key, old, last_change);
        if last_change == Revision(0)
            && self
                .table(&key.resource)
                .is_some_and(|table| table.count == 0)
        {
            self.tables.remove(&key.resource);
        }
    }

    /// Removes an object as a change at `revision`, and returns it.
    pub(crate) fn remove(&mut self, key: &ObjectKey, revision: Revision) -> Option<Arc<Object>> {
        // Return early for a missing object, because `table_mut` would create or copy the table.
        self.object(key)?;
        let table = self.table_mut(&key.resource);
        table.last_change = revision;
        let old = table.remove(key)?;
        self.account(key, Some(&old), None);
        self.unlink(&old);
        Some(old)
    }

    /// Sets the revision at which a resource last changed.
    pub(crate) fn touch(&mut self, resource: &GroupResource, revision: Revision) {
        self.table_mut(resource).last_change = revision;
    }

    /// Returns the revision at which a resource last changed. The result is never below
    /// `compacted`, because any resource may have changed in the discarded history.
    pub(crate) fn last_change(&self, resource: &GroupResource) -> Revision {
        self.table(resource).map_or(self.compacted, |table| {
            table.last_change.max(self.compacted)
        })
    }

    fn table_mut(&mut self, resource: &GroupResource) -> &mut Table {
        if !self.tables.contains_key(resource) {
            let name = resource.to_string();
            let of_resource = self.indexed.iter().filter(|(indexed, _)| *indexed == name);
            let attributes = of_resource
                .map(|(_, attribute)| AttributeIndex {
                    attribute: attribute.as_str().into(),
                    keys: OrdMap::new(),
                })
                .collect();
            let table = Table {
                last_change: Revision(0),
                count: 0,
                namespaces: OrdMap::new(),
                attributes,
            };
            self.tables
                .insert(Arc::new(resource.clone()), Arc::new(table));
        }
        Arc::make_mut(self.tables.get_mut(resource).expect("the table is there"))
    }

    /// Updates the size counters after one object has changed.
    fn account(&mut self, key: &ObjectKey, old: Option<&Object>, new: Option<&Object>) {
        let [removed, added] =
            [old, new].map(|object| object.map_or(0, |object| object.body().len()));
        self.bytes = self.bytes + added - removed;
        let [removed, added] = [old, new].map(|object| object.map_or(0, stored_size));
        self.size = self.size + added - removed;
        let size = self
            .namespace_sizes
            .entry(key.namespace.clone())
            .or_default();
        *size = *size + added - removed;
        if *size == 0 {
            self.namespace_sizes.remove(&*key.namespace);
        }
    }

    fn link(&mut self, object: &Object) {
        let meta = object.metadata();
        let key = object.key();
        for owner in &meta.owner_references {
            self.owned
                .entry(Arc::new(dependents(&owner.uid, key)))
                .or_default()
                .insert(NameKey::of(&key.name));
        }
        if let Some(uid) = &meta.uid {
            self.uids.insert(UidKey::of(&uid.0), Arc::new(key.clone()));
        }
    }

    fn unlink(&mut self, object: &Object) {
        for owner in &object.metadata().owner_references {
            let group = dependents(&owner.uid, object.key());
            if let Some(keys) = self.owned.get_mut(&group) {
                keys.remove(&NameKey::of(&object.key().name));
                if keys.is_empty() {
                    self.owned.remove(&group);
                }
            }
        }
        if let Some(uid) = &object.metadata().uid {
            self.uids.remove(&UidKey::of(&uid.0));
        }
    }
}

fn dependents(owner: &Uid, key: &ObjectKey) -> Dependents {
    (owner.clone(), key.resource.clone(), key.namespace.clone())
}

/// Whether both objects have the same entries in the UID and owner indexes.
fn same_references(a: &Object, b: &Object) -> bool {
    let a = a.metadata();
    let b = b.metadata();
    a.uid == b.uid
        && a.owner_references
            .iter()
            .map(|o| &o.uid)
            .eq(b.owner_references.iter().map(|o| &o.uid))
}

impl Table {
    /// Counts the objects in one namespace or in all of them.
    pub(crate) fn count(&self, namespace: Option<&str>) -> usize {
        match namespace {
            Some(namespace) => self.namespaces.get(namespace).map_or(0, OrdMap::len),
            None => self.count,
        }
    }

    /// Lists the objects of one namespace or of all, in key order, starting after the namespace and
    /// name in `after`.
    pub(crate) fn list<'a>(
        &'a self,
        namespace: Option<&str>,
        after: Option<(&str, &str)>,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + 'a> {
        match (namespace, after) {
            (None, None) => Box::new(self.namespaces.values().flat_map(OrdMap::values)),
            (None, Some((namespace, name))) => {
                let rest = self
                    .namespaces
                    .range::<_, str>((Bound::Excluded(namespace), Bound::Unbounded));
                Box::new(
                    self.behind(namespace, name)
                        .chain(rest.flat_map(|(_, objects)| objects.values())),
                )
            }
            (Some(namespace), Some((after, name))) if namespace == after => {
                Box::new(self.behind(namespace, name))
            }
            (Some(namespace), Some((after, _))) if namespace < after => {
                Box::new(std::iter::empty())
            }
            (Some(namespace), _) => Box::new(
                self.namespaces
                    .get(namespace)
                    .into_iter()
                    .flat_map(OrdMap::values),
            ),
        }
    }

    /// Returns the objects with this value of an attribute, or `None` if the attribute is not
    /// indexed.
    pub(crate) fn by_attribute<'a>(
        &'a self,
        attribute: &str,
        value: &str,
    ) -> Option<impl Iterator<Item = &'a Arc<Object>> + use<'a>> {
        let index = self
            .attributes
            .iter()
            .find(|index| *index.attribute == *attribute)?;
        let keys = index
            .keys
            .get(&ValueKey::copied(value))
            .into_iter()
            .flat_map(Holders::names);
        Some(keys.filter_map(|(namespace, name)| {
            self.namespaces.get(namespace)?.get(&NameKey::of(name))
        }))
    }

    fn behind<'a>(
        &'a self,
        namespace: &str,
        name: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let objects = self.namespaces.get(namespace);
        let bounds = (Bound::Excluded(NameKey::copied(name)), Bound::Unbounded);
        let range = objects.map(|objects| objects.range::<_, NameKey>(bounds));
        range.into_iter().flatten().map(|(_, object)| object)
    }

    fn put(&mut self, object: &Arc<Object>) -> Option<Arc<Object>> {
        let key = object.key();
        let old = self
            .namespaces
            .entry(key.namespace.clone())
            .or_default()
            .insert(NameKey::of(&key.name), object.clone());
        if old.is_none() {
            self.count += 1;
        }
        for index in &mut self.attributes {
            index.replace(key, old.as_deref(), Some(object));
        }
        old
    }

    fn remove(&mut self, key: &ObjectKey) -> Option<Arc<Object>> {
        let objects = self.namespaces.get_mut(&*key.namespace)?;
        let old = objects.remove(&NameKey::of(&key.name))?;
        if objects.is_empty() {
            self.namespaces.remove(&*key.namespace);
        }
        self.count -= 1;
        for index in &mut self.attributes {
            index.replace(key, Some(&old), None);
        }
        Some(old)
    }
}

/// Returns an object's value in an index. `attribute` is [`ORPHANED_IN`], or names an attribute,
/// or a label as `metadata.labels.<key>`.
fn value_of<'a>(object: &'a Object, attribute: &str) -> &'a str {
    if attribute == ORPHANED_IN {
        return match object.metadata().controller() {
            Some(_) => "",
            None => &object.key().namespace,
        };
    }
    match attribute.strip_prefix(LABELS) {
        Some(label) => object
            .metadata()
            .labels
            .get(label)
            .map_or("", String::as_str),
        None => object.attribute(attribute),
    }
}

impl AttributeIndex {
    /// Moves a key from the values of an object's old state to those of its new one.
    fn replace(&mut self, key: &ObjectKey, old: Option<&Object>, new: Option<&Object>) {
        // This is the only index in which an object has several values.
        if *self.attribute == *HOST_INDEX {
            let [old, new] = [old, new].map(|it| it.map_or_default(ingress::index_values));
            for value in old.difference(&new) {
                self.remove(value, key);
            }
            for value in new.difference(&old) {
                self.insert(value, key);
            }
            return;
        }
        let [old, new] = [old, new].map(|it| it.map(|it| value_of(it, &self.attribute)));
        if old == new {
            return;
        }
        if let Some(value) = old {
            self.remove(value, key);
        }
        if let Some(value) = new {
            self.insert(value, key);
        }
    }

    /// Adds a key under a value. The key must not be there yet.
    fn insert(&mut self, value: &str, key: &ObjectKey) {
        let value = ValueKey::copied(value);
        let name = (key.namespace.clone(), key.name.clone());
        let Some(holders) = self.keys.get_mut(&value) else {
            self.keys.insert(value, Holders::One(Arc::new(name)));
            return;
        };
        if let Holders::One(one) = holders {
            *holders = Holders::Many(OrdSet::unit((**one).clone()));
        }
        if let Holders::Many(many) = holders {
            many.insert(name);
        }
    }

    /// Removes a key from under a value. The key must be there.
    fn remove(&mut self, value: &str, key: &ObjectKey) {
        let value = ValueKey::copied(value);
        let Some(Holders::Many(many)) = self.keys.get_mut(&value) else {
            self.keys.remove(&value);
            return;
        };
        many.remove(&(key.namespace.clone(), key.name.clone()));
        // Return to the single form, so that equal contents always have an equal representation.
        if let Some(last) = many.get_min().filter(|_| many.len() == 1).cloned() {
            self.keys.insert(value, Holders::One(Arc::new(last)));
        }
    }
}

#[cfg(test)]
impl Root {
    /// Checks every index and count against the objects.
    #[track_caller]
    pub(crate) fn assert_indexes_hold(&self) {
        let mut again = Self::new(&self.indexed);
        for (resource, table) in self.tables() {
            for object in table.list(None, None) {
                again.put(object.clone(), object.revision());
            }
            again.touch(resource, table.last_change);
        }
        assert_eq!(again.tables, self.tables);
        assert_eq!((again.bytes, again.size), (self.bytes, self.size));
        assert_eq!(again.namespace_sizes, self.namespace_sizes);
        assert_eq!(again.owned, self.owned);
        assert_eq!(again.uids, self.uids);
    }
}
