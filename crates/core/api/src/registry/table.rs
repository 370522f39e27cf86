//! Parses `builtin.tsv`, which lists one built-in kind per line in discovery order.
//!
//! The first columns are group, version, plural, singular, kind, scope, short names, categories,
//! verbs and subresources. Subresources have the form `name=[group/version.]Kind:verbs` and are
//! joined by `;`. Their group is omitted if it is the kind's own.
//!
//! The last columns are the storage version hash, `1` if a PUT creates the object, and the group
//! under which the objects are stored.

use std::borrow::Cow;

use super::{Resource, Subresource};
use crate::schema::{Schema, TypeId};
use crate::{GroupResource, GroupVersion, Gvk};

/// Parses the rows that `served.txt` lists. Both files are compiled into the binary, so a malformed
/// line panics.
pub(super) fn parse(text: &'static str, schema: &Schema) -> Vec<Resource> {
    let lines = |text: &'static str| {
        text.lines()
            .filter(|line| !line.starts_with('#') && !line.is_empty())
    };
    let served: Vec<Vec<&str>> = lines(include_str!("served.txt"))
        .map(|line| line.split(' ').collect())
        .collect();
    let mut resources = Vec::with_capacity(served.len());
    for line in lines(text) {
        let path: Vec<&str> = line.split('\t').take(3).collect();
        let is_this = |words: &&Vec<&str>| {
            words[1] == path[2]
                && words[0].split_once('/').unwrap_or(("", words[0])) == (path[0], path[1])
        };
        let Some(words) = served.iter().find(is_this) else {
            continue;
        };
        let mut resource = row(line, schema);
        resource
            .subresources
            .retain(|subresource| words[2..].contains(&subresource.name.as_str()));
        assert_eq!(
            resource.subresources.len(),
            words.len() - 2,
            "every subresource of {words:?} is published"
        );
        resources.push(resource);
    }
    assert_eq!(
        resources.len(),
        served.len(),
        "every line of served.txt names a published resource"
    );
    resources
}

/// Whether a row has this plural or this kind.
pub(super) fn has(text: &str, name: &str) -> bool {
    text.lines().any(|line| {
        [2, 4]
            .into_iter()
            .any(|column| line.split('\t').nth(column) == Some(name))
    })
}

fn row(line: &'static str, schema: &Schema) -> Resource {
    let mut cells = line.split('\t');
    let mut cell = || cells.next().unwrap_or_default();
    let group = cell();
    let version = cell();
    let plural = cell();
    let singular = cell();
    let kind = cell();
    let scope = cell();
    let short_names = cell();
    let categories = cell();
    let verbs = cell();
    let subresources = cell();
    let storage_version_hash = cell();
    let put_creates = cell();
    let stored_group = cell();
    let group_version = GroupVersion::builtin(group, version);
    Resource {
        group_resource: GroupResource::builtin(stored_group, plural),
        gvk: Gvk {
            group_version: group_version.clone(),
            kind: Cow::Borrowed(kind),
        },
        singular: singular.to_owned(),
        namespaced: scope == "Namespaced",
        short_names: list(short_names, ','),
        categories: list(categories, ','),
        verbs: list(verbs, ','),
        subresources: list(subresources, ';')
            .iter()
            .map(|entry| subresource(entry, &group_version))
            .collect(),
        storage_version_hash: storage_version_hash.to_owned(),
        type_id: type_of(group, version, kind, schema),
        create_on_update: put_creates == "1",
    }
}

fn list(text: &str, separator: char) -> Vec<String> {
    if text.is_empty() {
        Vec::new()
    } else {
        text.split(separator).map(str::to_owned).collect()
    }
}

fn subresource(entry: &str, parent: &GroupVersion) -> Subresource {
    let (name, rest) = entry
        .split_once('=')
        .unwrap_or_else(|| panic!("{entry:?} is not a subresource"));
    let (kind, verbs) = rest
        .split_once(':')
        .unwrap_or_else(|| panic!("{entry:?} has no verbs"));
    // Split at the last dot: a group may contain dots (`authentication.k8s.io/v1.TokenRequest`),
    // but a kind cannot.
    let (group_version, kind) = match kind.rsplit_once('.') {
        Some((group_version, kind)) => (
            GroupVersion::parse(group_version)
                .unwrap_or_else(|| panic!("{entry:?} has no version")),
            kind,
        ),
        None => (parent.clone(), kind),
    };
    let gvk = Gvk {
        group_version,
        kind: Cow::Owned(kind.to_owned()),
    };
    Subresource {
        name: name.to_owned(),
        gvk,
        verbs: list(verbs, ','),
    }
}

/// The type of a built-in kind: `apps/v1` Deployment is `io.k8s.api.apps.v1.Deployment`.
fn type_of(group: &str, version: &str, kind: &str, schema: &Schema) -> TypeId {
    let package = if group.is_empty() {
        "core"
    } else {
        group.split('.').next().unwrap_or(group)
    };
    let name = crate::schema::full_name(&format!("{package}.{version}.{kind}"));
    schema
        .find(&name)
        .unwrap_or_else(|| panic!("no type {name} in the schema"))
}
