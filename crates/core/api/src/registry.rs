//! The registry of kinds: the served resources with their names, verbs and schema types.
//!
//! A registry is a plain value that holds the built-in kinds and the CRDs of one view
//! (`View::registry` in the store). The built-in kinds are the rows of `registry/builtin.tsv`.
//! Serving another one takes a line in `served.txt` and the kind's rules. The kinds in
//! `registry/metrics.tsv` are never stored.

use std::cmp::Ordering;
use std::sync::{Arc, LazyLock};

use coracle_base::{Collect as _, OrderBy as _};

use crate::schema::{Schema, TypeId};
use crate::{GroupResource, GroupVersion, Gvk, Object};

mod autoscaler_view;
mod crd;
mod event_view;
mod table;
#[cfg(test)]
mod tests;

pub use self::crd::{Crd, CrdVersion, version_priority};

/// The rows of all published resources, served or not.
const PUBLISHED: &str = concat!(
    include_str!("registry/builtin.tsv"),
    include_str!("registry/metrics.tsv")
);

/// A subresource, as discovery shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// The name, such as `status`, `scale` or `log`.
    pub name: String,
    /// The kind of the request and response bodies.
    pub gvk: Gvk,
    /// The supported verbs.
    pub verbs: Vec<String>,
}

/// A resource that is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// The resource's storage key.
    pub group_resource: GroupResource,
    /// The resource's group, version and kind.
    pub gvk: Gvk,
    /// The singular name.
    pub singular: String,
    /// Whether the resource is namespaced rather than cluster-scoped.
    pub namespaced: bool,
    /// Abbreviations for kubectl, such as `po` or `deploy`.
    pub short_names: Vec<String>,
    /// The categories that include the resource, such as `all`.
    pub categories: Vec<String>,
    /// The supported verbs, sorted.
    pub verbs: Vec<String>,
    /// The subresources, sorted by name.
    pub subresources: Vec<Subresource>,
    /// `storageVersionHash` of legacy discovery.
    pub storage_version_hash: String,
    /// The resource's type in the schema table.
    pub type_id: TypeId,
    /// Whether a PUT creates the object if it does not exist.
    pub create_on_update: bool,
}

impl Resource {
    /// Whether the objects are stored in another form. `events.k8s.io` is a view of core Events,
    /// and `autoscaling/v1` is a view of `autoscaling/v2`.
    pub fn is_view(&self) -> bool {
        self.gvk.group_version.group != self.group_resource.group || self.is_autoscaler_v1()
    }

    fn is_autoscaler_v1(&self) -> bool {
        self.group_resource == crate::resources::HORIZONTAL_POD_AUTOSCALERS
            && self.gvk.group_version.version == "v1"
    }

    /// The resource's name in messages. It uses the resource's own group, even if the objects are
    /// stored under another.
    pub fn published(&self) -> GroupResource {
        let group = self.gvk.group_version.group.clone();
        GroupResource {
            group,
            resource: self.group_resource.resource.clone(),
        }
    }

    /// Returns the URL path of an object, or of its collection if `name` is empty. The path is not
    /// percent-encoded. A cluster-scoped resource ignores `namespace`.
    pub fn path(&self, namespace: &str, name: &str) -> String {
        self.gvk.group_version.path(
            &self.group_resource.resource,
            self.namespaced.then_some(namespace),
            name,
        )
    }

    /// Whether the resource supports a verb.
    pub fn has_verb(&self, verb: &str) -> bool {
        self.verbs.iter().any(|v| v == verb)
    }

    /// Looks up a subresource by name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources
            .iter()
            .find(|subresource| subresource.name == name)
    }
}

/// The kinds that a server serves. Cloning is cheap because the data is shared.
#[derive(Clone, Debug)]
pub struct Registry {
    schema: Arc<Schema>,
    tables: Arc<Tables>,
    /// Sorted by group and plural.
    crds: Arc<Vec<Arc<Crd>>>,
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
    /// Returns the registry of built-in kinds, which is parsed on first use.
    pub fn builtin() -> Self {
        static BUILTIN: LazyLock<Registry> = LazyLock::new(|| {
            let schema = Schema::builtin();
            let resources = table::parse(PUBLISHED, &schema);
            Registry::new(schema, resources)
        });
        BUILTIN.clone()
    }

    /// Creates a registry. The order of `resources` determines the discovery order, both of groups
    /// and within each group.
    ///
    /// If two resources are stored under the same group and plural, the first must be the storage
    /// version.
    pub fn new(schema: Arc<Schema>, resources: Vec<Resource>) -> Self {
        let mut by_path: Vec<usize> = (0..resources.len()).collect();
        let mut by_group_resource = by_path.clone();
        let mut by_gvk = by_path.clone();
        by_path.order_by_key(|&index| path_of(&resources[index]));
        // The sort is stable, so the storage version stays first among equal keys.
        by_group_resource.order_by_key(|&index| &resources[index].group_resource);
        by_gvk.order_by_key(|&index| kind_of(&resources[index]));
        Self {
            schema,
            tables: Arc::new(Tables {
                resources,
                by_path,
                by_group_resource,
                by_gvk,
            }),
            crds: Arc::default(),
        }
    }

    /// Adds or replaces the CRD called `name`, or removes it if `object` is `None`.
    pub fn set_crd(&mut self, name: &str, object: Option<&Arc<Object>>) {
        let (group, plural) = crd::group_and_plural(name);
        let found = self.position(group, plural);
        let crd = object.and_then(|object| self.read(object));
        let crds = Arc::make_mut(&mut self.crds);
        crds.splice(found.map_or_else(|at| at..at, |at| at..at + 1), crd);
    }

    /// Replaces all CRDs. An unchanged CRD keeps its compiled form.
    pub fn replace_crds(&mut self, objects: &mut dyn Iterator<Item = &Arc<Object>>) {
        let mut crds: Vec<_> = objects.filter_map(|object| self.read(object)).collect();
        crds.order_by(|a, b| a.sort_key().cmp(&b.sort_key()));
        self.crds = Arc::new(crds);
    }

    fn read(&self, object: &Arc<Object>) -> Option<Arc<Crd>> {
        let name = &object.key().name;
        match self.crd_named(name) {
            Some(known) if Arc::ptr_eq(&known.object, object) => Some(Arc::clone(known)),
            _ if self.is_reserved(crd::group_and_plural(name).0) => None,
            _ => Some(Arc::new(Crd::of(object))),
        }
    }

    /// Whether the server stores its own objects in a group. CRDs in such a group are ignored,
    /// because they would allow reading and deleting those objects.
    pub fn is_reserved(&self, group: &str) -> bool {
        group == crate::resources::KEY_VALUES.group
            || self
                .first(&self.tables.by_path, |resource| {
                    path_of(resource).0.cmp(group)
                })
                .is_some()
    }

    /// Whether a CustomResourceDefinition may have this group.
    pub fn is_valid_crd_group(&self, group: &str) -> bool {
        group.contains('.') && !self.is_reserved(group)
    }

    fn position(&self, group: &str, plural: &str) -> Result<usize, usize> {
        self.crds
            .binary_search_by(|crd| crd.sort_key().cmp(&(group, plural)))
    }

    /// Returns the CRD of a custom resource, whether or not it is established.
    pub fn crd(&self, resource: &GroupResource) -> Option<&Arc<Crd>> {
        self.crds
            .get(self.position(&resource.group, &resource.resource).ok()?)
    }

    /// Looks up a CRD by a name such as `widgets.example.com`.
    pub fn crd_named(&self, name: &str) -> Option<&Arc<Crd>> {
        let (group, plural) = crd::group_and_plural(name);
        self.crds.get(self.position(group, plural).ok()?)
    }

    /// Returns the CRDs of a group, sorted by plural.
    pub fn crds_of(&self, group: &str) -> &[Arc<Crd>] {
        let rest = &self.crds[self.crds.partition_point(|crd| crd.sort_key().0 < group)..];
        &rest[..rest.partition_point(|crd| crd.sort_key().0 == group)]
    }

    /// Returns a copy that uses the schema table of one custom resource, for handling a request on
    /// that resource.
    #[must_use]
    pub fn with_schema(&self, schema: Arc<Schema>) -> Self {
        Self {
            schema,
            ..self.clone()
        }
    }

    /// The schema table that describes the resources' types.
    pub fn schema(&self) -> &Arc<Schema> {
        &self.schema
    }

    /// Every resource, in discovery order.
    pub fn resources(&self) -> impl Iterator<Item = &Resource> {
        self.tables
            .resources
            .iter()
            .chain(self.crds.iter().flat_map(|crd| crd.served()))
    }

    /// The resources of one group in all its versions.
    pub fn resources_of<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a Resource> {
        let builtin = self
            .tables
            .resources
            .iter()
            .filter(move |resource| resource.gvk.group_version.group == group);
        builtin.chain(self.crds_of(group).iter().flat_map(|crd| crd.served()))
    }

    /// Every served version of the resource that is stored under this group and plural.
    pub fn equivalents<'a>(&'a self, stored: &GroupResource) -> impl Iterator<Item = &'a Resource> {
        let builtin = self
            .tables
            .resources
            .iter()
            .filter(move |resource| resource.group_resource == *stored);
        builtin.chain(self.crd(stored).into_iter().flat_map(|crd| crd.served()))
    }

    /// The served groups in discovery order. The core group is the empty string.
    pub fn groups(&self) -> Vec<&str> {
        let mut groups: Vec<&str> = self
            .resources()
            .map(|resource| &*resource.gvk.group_version.group)
            .collect();
        // The resources of a group are adjacent, so this removes all duplicates.
        groups.dedup();
        groups
    }

    /// The served versions of a group, the preferred one first.
    pub fn versions_of(&self, group: &str) -> Vec<&GroupVersion> {
        let versions = self
            .resources_of(group)
            .map(|resource| &resource.gvk.group_version)
            .collect_set();
        let mut versions = Vec::from_iter(versions);
        versions.order_by_key(|one| version_priority(&one.version));
        versions
    }

    /// The group versions that are served, in discovery order.
    pub fn group_versions(&self) -> Vec<&GroupVersion> {
        self.groups()
            .into_iter()
            .flat_map(|group| self.versions_of(group))
            .collect()
    }

    /// Looks up a resource by the group, version and plural in a request path.
    pub fn by_path(&self, group: &str, version: &str, plural: &str) -> Option<&Resource> {
        self.first(&self.tables.by_path, |resource| {
            order(path_of(resource), (group, version, plural))
        })
        .or_else(|| {
            let crd = &self.crds[self.position(group, plural).ok()?];
            crd.served()
                .find(|resource| resource.gvk.group_version.version == version)
        })
    }

    /// Looks up the storage version of a resource by group and plural.
    pub fn by_group_resource(&self, group_resource: &GroupResource) -> Option<&Resource> {
        self.first(&self.tables.by_group_resource, |resource| {
            resource.group_resource.cmp(group_resource)
        })
        .or_else(|| self.crd(group_resource)?.storage())
    }

    /// Looks up a resource by group, version and kind.
    pub fn by_gvk(&self, group: &str, version: &str, kind: &str) -> Option<&Resource> {
        self.first(&self.tables.by_gvk, |resource| {
            order(kind_of(resource), (group, version, kind))
        })
        .or_else(|| {
            self.resources_of(group)
                .find(|resource| kind_of(resource) == (group, version, kind))
        })
    }

    /// Looks up a resource by plural, singular, short name or kind, optionally followed by
    /// `.<group>`. As in kubectl, the first group in discovery order wins. Custom groups are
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
        // A CRD lists its versions in any order, so pick the preferred one.
        let versions = self
            .crd(&found.group_resource)
            .into_iter()
            .flat_map(|crd| crd.served());
        versions
            .min_by_key(|resource| version_priority(&resource.gvk.group_version.version))
            .or(Some(found))
    }

    /// Explains to a client why a request for a Kubernetes plural or kind found nothing. Returns
    /// `None` for other names.
    pub fn unserved_reason(&self, name: &str) -> Option<String> {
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

    /// Returns the first resource in `index` that compares equal. `index` must be sorted
    /// consistently with `compare`.
    fn first(&self, index: &[usize], compare: impl Fn(&Resource) -> Ordering) -> Option<&Resource> {
        let resources = &self.tables.resources;
        let at = index.partition_point(|&index| compare(&resources[index]).is_lt());
        index
            .get(at)
            .map(|&index| &resources[index])
            .filter(|resource| compare(resource).is_eq())
    }
}

/// A group, a version, and a plural or kind.
type SortKey<'a> = (&'a str, &'a str, &'a str);

/// Compares like a tuple, but skips `memcmp` for the empty core group.
fn order(left: SortKey<'_>, right: SortKey<'_>) -> Ordering {
    crate::key::compare(left.0, right.0).then_with(|| (left.1, left.2).cmp(&(right.1, right.2)))
}

fn path_of(resource: &Resource) -> SortKey<'_> {
    let GroupVersion { group, version } = &resource.gvk.group_version;
    (group, version, &resource.group_resource.resource)
}

fn kind_of(resource: &Resource) -> SortKey<'_> {
    let GroupVersion { group, version } = &resource.gvk.group_version;
    (group, version, &resource.gvk.kind)
}
