//! Legacy discovery: APIVersions, APIGroupList, APIGroup and APIResourceList.

use coracle_api::{Registry, Resource, Subresource};
use serde_json::{Value, json};

use crate::options::ServerOptions;

/// Builds the response to `/api`, which lists the versions of the core group.
pub(super) fn versions(options: &ServerOptions) -> Value {
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [{ "clientCIDR": "0.0.0.0/0", "serverAddress": options.advertise }],
    })
}

/// Builds the response to `/apis`, which lists every group except the core group.
pub(super) fn groups(registry: &Registry) -> Value {
    let names = registry
        .groups()
        .into_iter()
        .filter(|name| !name.is_empty());
    let groups: Vec<Value> = names.map(|name| group_of(registry, name)).collect();
    json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": groups })
}

/// Builds the response to `/apis/<group>`, or returns `None` if there is no such group.
pub(super) fn group(registry: &Registry, name: &str) -> Option<Value> {
    if name.is_empty() || registry.versions_of(name).is_empty() {
        return None;
    }
    let mut value = group_of(registry, name);
    value["kind"] = "APIGroup".into();
    value["apiVersion"] = "v1".into();
    Some(value)
}

fn group_of(registry: &Registry, name: &str) -> Value {
    let versions: Vec<Value> = registry
        .versions_of(name)
        .into_iter()
        .map(|gv| json!({ "groupVersion": gv.to_string(), "version": gv.version }))
        .collect();
    json!({ "name": name, "preferredVersion": versions[0], "versions": versions })
}

/// Builds the list of resources at `/api/v1` or `/apis/<group>/<version>`. Returns `None` if that
/// version is not served.
pub(super) fn resources(registry: &Registry, group: &str, version: &str) -> Option<Value> {
    let group_version = registry
        .versions_of(group)
        .into_iter()
        .find(|gv| gv.version == version)?
        .to_string();
    let mut list: Vec<Value> = Vec::new();
    for resource in registry.resources_of(group) {
        if resource.gvk.group_version.version == version {
            list.push(entry(resource));
            list.extend(
                resource
                    .subresources
                    .iter()
                    .map(|subresource| subentry(resource, subresource)),
            );
        }
    }
    Some(
        json!({ "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": list }),
    )
}

fn entry(resource: &Resource) -> Value {
    let mut entry = json!({
        "name": resource.group_resource.resource,
        "singularName": resource.singular,
        "namespaced": resource.namespaced,
        "kind": resource.gvk.kind,
        "verbs": resource.verbs,
    });
    if !resource.short_names.is_empty() {
        entry["shortNames"] = json!(resource.short_names);
    }
    if !resource.categories.is_empty() {
        entry["categories"] = json!(resource.categories);
    }
    if !resource.storage_version_hash.is_empty() {
        entry["storageVersionHash"] = resource.storage_version_hash.clone().into();
    }
    entry
}

fn subentry(resource: &Resource, subresource: &Subresource) -> Value {
    let mut entry = json!({
        "name": format!("{}/{}", resource.group_resource.resource, subresource.name),
        "singularName": "",
        "namespaced": resource.namespaced,
        "kind": subresource.gvk.kind,
        "verbs": subresource.verbs,
    });
    if subresource.gvk.group_version != resource.gvk.group_version {
        entry["group"] = json!(subresource.gvk.group_version.group);
        entry["version"] = json!(subresource.gvk.group_version.version);
    }
    entry
}
