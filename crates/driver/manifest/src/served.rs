//! Maps a kind to its resource, using the cluster's own registry or an aggregated server's
//! discovery documents.

use std::collections::BTreeMap;

use coracle_api::json::{items, text};
use coracle_api::name::path_segment_name;
use coracle_api::{GroupResource, GroupVersion, ObjectKey, Resource, Status};
use serde_json::Value;

use super::caller::Caller;

/// The resource of a kind.
pub(super) struct Served {
    pub(super) version: GroupVersion,
    plural: String,
    pub(super) is_namespaced: bool,
    /// The resource's key in the store, or `None` if an aggregated server serves it.
    pub(super) stored: Option<GroupResource>,
}

impl From<&Resource> for Served {
    fn from(resource: &Resource) -> Self {
        Self {
            version: resource.gvk.group_version.clone(),
            plural: resource.group_resource.resource.to_string(),
            is_namespaced: resource.namespaced,
            stored: Some(resource.group_resource.clone()),
        }
    }
}

impl Served {
    /// The path of an object, or of the collection if `name` is empty.
    pub(super) fn path(&self, namespace: Option<&str>, name: &str) -> String {
        self.version.path(&self.plural, namespace, name)
    }

    /// The key of an object in the store, or `None` if an aggregated server has it.
    pub(super) fn key(&self, namespace: Option<&str>, name: &str) -> Option<ObjectKey> {
        let namespace = namespace.unwrap_or_default();
        Some(ObjectKey::new(self.stored.clone()?, namespace, name))
    }
}

/// The discovery documents that a pass has read.
#[derive(Default)]
pub(super) struct Discovery {
    versions: BTreeMap<GroupVersion, Value>,
}

impl Discovery {
    /// Finds the resource of a kind in one version. Returns `None` if it is not served.
    pub(super) async fn resource(
        &mut self,
        caller: &Caller,
        version: &GroupVersion,
        kind: &str,
    ) -> Result<Option<Served>, Status> {
        let own = || {
            caller
                .view()
                .registry()
                .by_gvk(&version.group, &version.version, kind)
                .map(Served::from)
        };
        if own().is_none() && !version.group.is_empty() && !self.versions.contains_key(version) {
            let document = caller.find(&format!("/apis/{version}")).await?;
            self.versions
                .insert(version.clone(), document.unwrap_or_default());
        }
        // The request has brought this member's state up to date, so checking again may find a new
        // CRD.
        Ok(own().or_else(|| {
            // The segment check skips subresources, whose names contain a slash.
            let is_it = |one: &&Value| {
                one["kind"] == kind && path_segment_name(text(one, "name")).is_empty()
            };
            let found = items(self.versions.get(version)?, "resources")
                .iter()
                .find(is_it)?;
            Some(Served {
                version: version.clone(),
                plural: text(found, "name").into(),
                is_namespaced: found["namespaced"] == true,
                stored: None,
            })
        }))
    }

    /// Finds the resource of a kind in any version. Returns `None` if it is not served.
    pub(super) async fn any_version(
        &mut self,
        caller: &Caller,
        group: &str,
        kind: &str,
    ) -> Result<Option<Served>, Status> {
        let registry = caller.view().registry();
        let own = registry
            .resources_of(group)
            .find(|resource| resource.gvk.kind == kind)
            .map(Served::from);
        if own.is_some() || group.is_empty() || !path_segment_name(group).is_empty() {
            return Ok(own);
        }
        let document = caller
            .find(&format!("/apis/{group}"))
            .await?
            .unwrap_or_default();
        for listed in items(&document, "versions") {
            let Some(version) = GroupVersion::parse(text(listed, "groupVersion")) else {
                continue;
            };
            if let Some(served) = self.resource(caller, &version, kind).await? {
                return Ok(Some(served));
            }
        }
        Ok(None)
    }
}
