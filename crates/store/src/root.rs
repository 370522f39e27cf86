//! The state at one revision: objects by resource, their indexes, and the pools, in persistent maps
//! that revisions share.
//!
//! Copying a root is constant in time; changing a copy leaves the original as it was.

use std::ops::Bound;
use std::sync::Arc;

use coracle_api::{GroupResource, Object, ObjectKey, Revision, Uid};
use imbl::{OrdMap, OrdSet};

use crate::pools::Pools;
use crate::{NameKey, SortKey};

/// The name prefix of an index over a label instead of an attribute.
const LABELS: &str = "metadata.labels.";
/// The estimated memory of an object beside its body: its key, parsed metadata, attributes and
/// entries in the indexes.
const OBJECT_OVERHEAD: usize = 1024;
/// The same for each label, finalizer and owner reference, which the store also keeps parsed.
const ENTRY_OVERHEAD: usize = 128;

/// The estimated bytes of memory that a stored object takes. Quotas count these, so that small
/// objects have a bound, too.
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
    /// Everything up to here was declared forgotten, of every resource.
    pub(crate) compacted: Revision,
    pub(crate) pools: Pools,
    /// The bytes of all bodies.
    pub(crate) bytes: usize,
    /// The [`stored_size`] of all objects.
    pub(crate) size: usize,
    /// The same for each namespace that has objects.
    pub(crate) namespace_sizes: OrdMap<Arc<str>, usize>,
    /// Resource (its `Display` form) and attribute of every attribute index, as the options name
    /// them.
    indexed: Arc<[(String, String)]>,
    /// A resource stays here when its last object is gone, for its last change: there are as many
    /// as kinds were ever stored.
    tables: OrdMap<Arc<GroupResource>, Arc<Table>>,
    /// The names of the dependents of each owner.
    owned: OrdMap<Arc<Dependents>, OrdSet<NameKey>>,
    /// Uids are unique: the API server draws them.
    uids: OrdMap<UidKey, Arc<ObjectKey>>,
}

/// An owner, and a resource and a namespace in which it has dependents.
type Dependents = (Uid, GroupResource, Arc<str>);
/// A UUID fits inline.
type UidKey = SortKey<5>;
/// An IPv4 address fits inline.
type ValueKey = SortKey<2>;

/// The objects of one resource.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Table {
    pub(crate) last_change: Revision,
    count: usize,
    namespaces: OrdMap<Arc<str>, Namespace>,
    attributes: Vec<AttributeIndex>,
}

/// The objects of a resource in one namespace by name; never empty within a table.
type Namespace = OrdMap<NameKey, Arc<Object>>;

/// The namespaces and names of a resource's objects by the value of one attribute.
#[derive(Clone, Debug, PartialEq)]
struct AttributeIndex {
    attribute: Arc<str>,
    keys: OrdMap<ValueKey, Holders>,
}

/// The objects with one value of an attribute. An address has one holder, and a set would allocate
/// a whole node for it.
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

/// A namespace and a name.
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

    /// Whether the options ask for an index.
    pub(crate) fn is_indexed(&self, resource: &GroupResource, attribute: &str) -> bool {
        let name = resource.to_string();
        self.indexed
            .iter()
            .any(|(r, a)| *r == name && a == attribute)
    }

    /// Puts an object in place; `revision` is the change's. Returns the old object.
    pub(crate) fn put(&mut self, object: Arc<Object>, revision: Revision) -> Option<Arc<Object>> {
        let table = self.table_mut(&object.key().resource);
        table.last_change = revision;
        let old = table.put(&object);
        self.account(object.key(), old.as_deref(), Some(&object));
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

    /// [`Self::put`], or [`Self::remove`] without an object.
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

    /// Takes a change back. A resource's first change takes its table along, because the digest
    /// covers empty tables.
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

    /// Takes an object away; `revision` is the change's. Returns the old object.
    pub(crate) fn remove(&mut self, key: &ObjectKey, revision: Revision) -> Option<Arc<Object>> {
        self.object(key)?;
        let table = self.table_mut(&key.resource);
        table.last_change = revision;
        let old = table.remove(key)?;
        self.account(key, Some(&old), None);
        self.unlink(&old);
        Some(old)
    }

    /// Says when a resource last changed.
    pub(crate) fn touch(&mut self, resource: &GroupResource, revision: Revision) {
        self.table_mut(resource).last_change = revision;
    }

    /// The last change of a resource. A forgotten revision may have changed any resource.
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

    /// Updates the counters of bytes after a change of one object.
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

/// Whether the uid and owner indexes hold the same for both.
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
    /// How many objects there are, in one namespace or in all.
    pub(crate) fn count(&self, namespace: Option<&str>) -> usize {
        match namespace {
            Some(namespace) => self.namespaces.get(namespace).map_or(0, OrdMap::len),
            None => self.count,
        }
    }

    /// The objects in key order behind a namespace and name, in one namespace or in all.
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

    /// The objects with this value of an indexed attribute; `None` when it is not indexed.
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
            let value = value_of(object, &index.attribute);
            match old.as_ref().map(|old| value_of(old, &index.attribute)) {
                Some(same) if same == value => continue,
                Some(other) => index.remove(other, key),
                None => {}
            }
            index.insert(value, key);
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
            index.remove(value_of(&old, &index.attribute), key);
        }
        Some(old)
    }
}

/// An object's value in an index: an attribute, or a label by `metadata.labels.` and its key.
fn value_of<'a>(object: &'a Object, attribute: &str) -> &'a str {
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
    /// Adds a key that the value lacks.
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

    /// Removes a key that the value has.
    fn remove(&mut self, value: &str, key: &ObjectKey) {
        let value = ValueKey::copied(value);
        let Some(Holders::Many(many)) = self.keys.get_mut(&value) else {
            self.keys.remove(&value);
            return;
        };
        many.remove(&(key.namespace.clone(), key.name.clone()));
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
