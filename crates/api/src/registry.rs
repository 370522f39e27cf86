//! The registry of kinds: the served resources with their names, verbs and schema types.
//!
//! A registry is a value: the built-in rows, and the CustomResourceDefinitions of one view
//! (`View::registry` in the store). The built-in kinds are the rows of `registry/builtin.tsv`: the
//! next kind is one line of `served.txt` and its rules. Those of `registry/metrics.tsv` are never
//! stored.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use crate::schema::{Schema, TypeId};
use crate::{GroupResource, GroupVersion, Gvk, Object};

mod autoscaler_view;
mod definition;
mod event_view;
mod table;
#[cfg(test)]
mod tests;

pub use self::definition::{DefinedVersion, Definition, version_priority};

/// The rows of all published resources, served or not.
const PUBLISHED: &str = concat!(
    include_str!("registry/builtin.tsv"),
    include_str!("registry/metrics.tsv")
);

/// A subresource, as discovery shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// The name: `status`, `scale`, `log`.
    pub name: String,
    /// The kind of its bodies.
    pub gvk: Gvk,
    /// Its verbs.
    pub verbs: Vec<String>,
}

/// A resource that is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// The resource's storage key.
    pub group_resource: GroupResource,
    /// Its kind and version.
    pub gvk: Gvk,
    /// The singular name.
    pub singular: String,
    /// Whether its objects live in namespaces.
    pub namespaced: bool,
    /// `po`, `deploy`, ...
    pub short_names: Vec<String>,
    /// `all`, ...
    pub categories: Vec<String>,
    /// Its verbs, sorted.
    pub verbs: Vec<String>,
    /// Its subresources, sorted by name.
    pub subresources: Vec<Subresource>,
    /// `storageVersionHash` of legacy discovery.
    pub storage_version_hash: String,
    /// Its type.
    pub type_id: TypeId,
    /// Whether a PUT of an object that is not there creates it.
    pub create_on_update: bool,
}

impl Resource {
    /// Whether its objects are stored in another form: `events.k8s.io` shows core Events, and
    /// `autoscaling/v1` shows version 2.
    pub fn is_view(&self) -> bool {
        self.gvk.group_version.group != self.group_resource.group || self.is_autoscaler_v1()
    }

    fn is_autoscaler_v1(&self) -> bool {
        self.group_resource == crate::resources::HORIZONTAL_POD_AUTOSCALERS
            && self.gvk.group_version.version == "v1"
    }

    /// The resource's name in messages: its own group, also where its objects are stored as another
    /// group's.
    pub fn published(&self) -> GroupResource {
        let group = self.gvk.group_version.group.clone();
        GroupResource {
            group,
            resource: self.group_resource.resource.clone(),
        }
    }

    /// The path of an object, not yet percent-encoded, or of its collection if `name` is empty. A
    /// cluster-scoped resource ignores `namespace`.
    pub fn path(&self, namespace: &str, name: &str) -> String {
        self.gvk.group_version.path(
            &self.group_resource.resource,
            self.namespaced.then_some(namespace),
            name,
        )
    }

    /// Whether it has a verb.
    pub fn has_verb(&self, verb: &str) -> bool {
        self.verbs.iter().any(|v| v == verb)
    }

    /// The subresource of a name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources
            .iter()
            .find(|subresource| subresource.name == name)
    }
}

/// The kinds that a server serves. Cloning it copies pointers.
#[derive(Clone, Debug)]
pub struct Registry {
    schema: Arc<Schema>,
    tables: Arc<Tables>,
    /// Sorted by group and plural.
    definitions: Arc<Vec<Arc<Definition>>>,
}

#[derive(Debug)]
struct Tables {
    resources: Vec<Resource>,
    /// Indexes into `resources`, each sorted by its search key.
    by_path: Vec<usize>,
    by_group_resource: Vec<usize>,
    by_gvk: Vec<usize>,
}

impl Registry {
    /// The built-in kinds, read once.
    pub fn builtin() -> Self {
        static BUILTIN: LazyLock<Registry> = LazyLock::new(|| {
            let schema = Schema::builtin();
            let resources = table::parse(PUBLISHED, &schema);
            Registry::new(schema, resources)
        });
        BUILTIN.clone()
    }

    /// A registry of these resources; their order is the order of discovery, of groups and within a
    /// group.
    ///
    /// Where two are stored under the same group and plural, the first is the one in the version
    /// that is stored.
    pub fn new(schema: Arc<Schema>, resources: Vec<Resource>) -> Self {
        let mut by_path: Vec<usize> = (0..resources.len()).collect();
        let mut by_group_resource = by_path.clone();
        let mut by_gvk = by_path.clone();
        by_path.sort_by_key(|&index| path_of(&resources[index]));
        by_group_resource.sort_by_key(|&index| &resources[index].group_resource);
        by_gvk.sort_by_key(|&index| kind_of(&resources[index]));
        Self {
            schema,
            tables: Arc::new(Tables {
                resources,
                by_path,
                by_group_resource,
                by_gvk,
            }),
            definitions: Arc::default(),
        }
    }

    /// Adds or replaces the CustomResourceDefinition of a name, or removes it with `None`.
    pub fn define(&mut self, name: &str, object: Option<&Arc<Object>>) {
        let place = definition::group_and_plural(name);
        let found = self.position(place);
        let definition = object.and_then(|object| self.read(object));
        let definitions = Arc::make_mut(&mut self.definitions);
        definitions.splice(found.map_or_else(|at| at..at, |at| at..at + 1), definition);
    }

    /// Replaces all definitions. An unchanged one keeps its compiled form.
    pub fn define_all(&mut self, objects: &mut dyn Iterator<Item = &Arc<Object>>) {
        let mut definitions: Vec<_> = objects.filter_map(|object| self.read(object)).collect();
        definitions.sort_by(|a, b| a.place().cmp(&b.place()));
        self.definitions = Arc::new(definitions);
    }

    fn read(&self, object: &Arc<Object>) -> Option<Arc<Definition>> {
        let name = &object.key().name;
        match self.definition_named(name) {
            Some(known) if Arc::ptr_eq(&known.object, object) => Some(Arc::clone(known)),
            _ if self.is_reserved(definition::group_and_plural(name).0) => None,
            _ => Some(Arc::new(Definition::of(object))),
        }
    }

    /// Whether the server keeps objects of its own in a group. A definition there could read and
    /// delete them, so none counts.
    pub fn is_reserved(&self, group: &str) -> bool {
        group == crate::resources::KEY_VALUES.group
            || self
                .first(&self.tables.by_path, |resource| {
                    path_of(resource).0.cmp(group)
                })
                .is_some()
    }

    /// Whether a CustomResourceDefinition may have this group.
    pub fn may_define(&self, group: &str) -> bool {
        group.contains('.') && !self.is_reserved(group)
    }

    fn position(&self, place: (&str, &str)) -> Result<usize, usize> {
        self.definitions
            .binary_search_by(|definition| definition.place().cmp(&place))
    }

    /// The definition of a custom resource, established or not.
    pub fn definition(&self, resource: &GroupResource) -> Option<&Arc<Definition>> {
        self.definitions
            .get(self.position((&resource.group, &resource.resource)).ok()?)
    }

    /// The definition of a name such as `widgets.example.com`.
    pub fn definition_named(&self, name: &str) -> Option<&Arc<Definition>> {
        self.definitions
            .get(self.position(definition::group_and_plural(name)).ok()?)
    }

    /// The definitions of a group, by plural.
    pub fn definitions_of(&self, group: &str) -> &[Arc<Definition>] {
        let rest = &self.definitions[self
            .definitions
            .partition_point(|definition| definition.place().0 < group)..];
        &rest[..rest.partition_point(|definition| definition.place().0 == group)]
    }

    /// The same registry with the schema table of one custom resource, for a request on that
    /// resource.
    #[must_use]
    pub fn with_schema(&self, schema: Arc<Schema>) -> Self {
        Self {
            schema,
            ..self.clone()
        }
    }

    /// The shapes.
    pub fn schema(&self) -> &Arc<Schema> {
        &self.schema
    }

    /// Every resource, in discovery order.
    pub fn resources(&self) -> impl Iterator<Item = &Resource> {
        self.tables.resources.iter().chain(
            self.definitions
                .iter()
                .flat_map(|definition| definition.served()),
        )
    }

    /// The resources of one group in all its versions.
    pub fn resources_of<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a Resource> {
        let builtin = self
            .tables
            .resources
            .iter()
            .filter(move |resource| resource.gvk.group_version.group == group);
        builtin.chain(
            self.definitions_of(group)
                .iter()
                .flat_map(|definition| definition.served()),
        )
    }

    /// Every served version of the resource that is stored under this group and plural.
    pub fn equivalents<'a>(&'a self, stored: &GroupResource) -> impl Iterator<Item = &'a Resource> {
        let builtin = self
            .tables
            .resources
            .iter()
            .filter(move |resource| resource.group_resource == *stored);
        builtin.chain(
            self.definition(stored)
                .into_iter()
                .flat_map(|definition| definition.served()),
        )
    }

    /// The groups that are served, in discovery order; the core group is the empty one.
    pub fn groups(&self) -> Vec<&str> {
        let mut groups: Vec<&str> = self
            .resources()
            .map(|resource| &*resource.gvk.group_version.group)
            .collect();
        groups.dedup();
        groups
    }

    /// The served versions of a group, the preferred one first.
    pub fn versions_of(&self, group: &str) -> Vec<&GroupVersion> {
        let versions: BTreeSet<_> = self
            .resources_of(group)
            .map(|resource| &resource.gvk.group_version)
            .collect();
        let mut versions = Vec::from_iter(versions);
        versions.sort_by_key(|one| version_priority(&one.version));
        versions
    }

    /// The group versions that are served, in discovery order.
    pub fn group_versions(&self) -> Vec<&GroupVersion> {
        self.groups()
            .into_iter()
            .flat_map(|group| self.versions_of(group))
            .collect()
    }

    /// The resource of a group, version and plural, as a path names it.
    pub fn by_path(&self, group: &str, version: &str, plural: &str) -> Option<&Resource> {
        self.first(&self.tables.by_path, |resource| {
            order(path_of(resource), (group, version, plural))
        })
        .or_else(|| {
            let definition = &self.definitions[self.position((group, plural)).ok()?];
            definition
                .served()
                .find(|resource| resource.gvk.group_version.version == version)
        })
    }

    /// The resource of a group and plural, in the version that is stored.
    pub fn by_group_resource(&self, group_resource: &GroupResource) -> Option<&Resource> {
        self.first(&self.tables.by_group_resource, |resource| {
            resource.group_resource.cmp(group_resource)
        })
        .or_else(|| self.definition(group_resource)?.storage())
    }

    /// The resource of a kind.
    pub fn by_gvk(&self, group: &str, version: &str, kind: &str) -> Option<&Resource> {
        self.first(&self.tables.by_gvk, |resource| {
            order(kind_of(resource), (group, version, kind))
        })
        .or_else(|| {
            self.resources_of(group)
                .find(|resource| kind_of(resource) == (group, version, kind))
        })
    }

    /// The resource of a plural, a singular, a short name or a kind, optionally followed by
    /// `.<group>`. As for kubectl, the first group in discovery order wins, and custom groups are
    /// ordered by name.
    pub fn by_name(&self, name: &str) -> Option<&Resource> {
        let name = name.to_lowercase();
        let (name, group) = name
            .split_once('.')
            .map_or((&*name, None), |(name, group)| (name, Some(group)));
        let found = self.resources().find(|resource| {
            let names = [
                &*resource.group_resource.resource,
                &resource.singular,
                &resource.gvk.kind,
            ];
            let mut names = names
                .into_iter()
                .chain(resource.short_names.iter().map(String::as_str));
            group.is_none_or(|group| resource.gvk.group_version.group == group)
                && names.any(|known| known.eq_ignore_ascii_case(name))
        })?;
        let versions = self
            .definition(&found.group_resource)
            .into_iter()
            .flat_map(|definition| definition.served());
        versions
            .min_by_key(|resource| version_priority(&resource.gvk.group_version.version))
            .or(Some(found))
    }

    /// Words for a client that asked for a plural or a kind of Kubernetes in vain. `None` for other
    /// names.
    pub fn why_unserved(&self, name: &str) -> Option<String> {
        let served = self
            .tables
            .resources
            .iter()
            .filter(|one| one.group_resource.resource == name || one.gvk.kind == name);
        let versions: Vec<_> = served.map(|resource| resource.gvk.api_version()).collect();
        if !versions.is_empty() {
            return Some(format!(
                "Coracle serves {name} only in {}",
                versions.join(" and ")
            ));
        }
        table::has(PUBLISHED, name).then(|| format!("Coracle does not serve {name}"))
    }

    /// The first resource that an index, sorted by what `compare` looks at, holds equal.
    fn first(&self, index: &[usize], compare: impl Fn(&Resource) -> Ordering) -> Option<&Resource> {
        let resources = &self.tables.resources;
        let at = index.partition_point(|&index| compare(&resources[index]).is_lt());
        index
            .get(at)
            .map(|&index| &resources[index])
            .filter(|resource| compare(resource).is_eq())
    }
}

/// Orders as tuples do, without a `memcmp` for the empty core group.
fn order(left: (&str, &str, &str), right: (&str, &str, &str)) -> Ordering {
    crate::key::compare(left.0, right.0).then_with(|| (left.1, left.2).cmp(&(right.1, right.2)))
}

fn path_of(resource: &Resource) -> (&str, &str, &str) {
    let GroupVersion { group, version } = &resource.gvk.group_version;
    (group, version, &resource.group_resource.resource)
}

fn kind_of(resource: &Resource) -> (&str, &str, &str) {
    let GroupVersion { group, version } = &resource.gvk.group_version;
    (group, version, &resource.gvk.kind)
}
