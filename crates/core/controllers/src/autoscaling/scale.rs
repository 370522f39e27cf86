//! Reads the scale of any object with a `/scale` subresource directly from the view.

use std::sync::Arc;

use coracle_api::json::{items, text};
use coracle_api::{GroupResource, LabelSelector, Object, ObjectKey, Status};
use coracle_store::View;
use serde_json::Value;

use crate::object::{read, selector_of, value_of};

/// Why an object's scale cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScaleError {
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { group: String, kind: String },
    #[error("{0} does not implement the scale subresource")]
    NotScalable(GroupResource),
    #[error("{}", .status.message)]
    NotFound { status: Box<Status> },
    #[error("{resource} {name:?} has no replica count")]
    NoReplicas {
        resource: GroupResource,
        name: String,
    },
}

/// An object's replica counts, from 0 to `i32::MAX`, and the selector of its pods.
#[derive(Debug)]
pub(crate) struct Scale {
    pub(crate) object: Arc<Object>,
    pub(crate) desired: i64,
    pub(crate) observed: i64,
    /// `None` for a custom object that reports no valid selector.
    pub(crate) selector: Option<LabelSelector>,
}

impl Scale {
    /// Returns the scale of the referenced object.
    pub(crate) fn of(
        view: &View,
        namespace: &str,
        api_version: &str,
        kind: &str,
        name: &str,
    ) -> Result<Self, ScaleError> {
        let registry = view.registry();
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let served = registry
            .resources_of(group)
            .find(|resource| resource.gvk.kind == kind && resource.namespaced);
        let resource = served.and_then(|served| registry.by_group_resource(&served.group_resource));
        let resource = resource.ok_or_else(|| ScaleError::UnknownKind {
            group: group.into(),
            kind: kind.into(),
        })?;
        let key = ObjectKey::new(resource.group_resource.clone(), namespace, name);
        if resource.subresource("scale").is_none() {
            return Err(ScaleError::NotScalable(key.resource));
        }
        let (object, value) = read(view, &key).ok_or_else(|| ScaleError::NotFound {
            status: Box::new(Status::not_found(&key.resource, name)),
        })?;
        let crd = registry
            .crd(&key.resource)
            .and_then(|crd| value_of(view, &crd.object));
        let stored = crd
            .iter()
            .flat_map(|one| items(&one["spec"], "versions"))
            .find(|version| version["storage"] == true);
        let (desired, observed, selector) = match stored
            .map(|version| &version["subresources"]["scale"])
        {
            Some(paths) => {
                let at = |path: &str| {
                    text(paths, path)
                        .split('.')
                        .skip(1)
                        .fold(&*value, |value, field| &value[field])
                };
                let selector =
                    LabelSelector::parse(at("labelSelectorPath").as_str().unwrap_or_default()).ok();
                (
                    at("specReplicasPath"),
                    at("statusReplicasPath"),
                    selector.filter(|one| !one.is_everything()),
                )
            }
            None => (
                &value["spec"]["replicas"],
                &value["status"]["replicas"],
                Some(selector_of(&value)),
            ),
        };
        if !desired.is_i64() {
            return Err(ScaleError::NoReplicas {
                resource: key.resource.clone(),
                name: name.into(),
            });
        }
        let count = |value: &Value| value.as_i64().unwrap_or(0).clamp(0, i32::MAX.into());
        Ok(Self {
            object,
            desired: count(desired),
            observed: count(observed),
            selector,
        })
    }
}
