//! The names that the pods of a Compose project know, as they would under Docker.
//!
//! These names need no search list, because programs such as nginx have none. They depend on the
//! client, so they are not part of the cluster's zone.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::Object;
use coracle_api::annotations::compose::HOST_NAMES;
use coracle_api::resources::SERVICES;
use coracle_api::well_known::{MANAGED_BY_COMPOSE, MANAGED_BY_LABEL};
use coracle_store::View;
use serde::Deserialize;

use super::names::CLUSTER_DOMAIN;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Annotated {
    metadata: Metadata,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Metadata {
    annotations: BTreeMap<String, String>,
}

fn is_from_compose(object: &Object) -> bool {
    let manager = object.metadata().labels.get(MANAGED_BY_LABEL);
    manager.is_some_and(|manager| manager == MANAGED_BY_COMPOSE)
}

/// Returns the Service that has this host name for a pod.
pub(crate) fn service_named(view: &View, pod: &Object, name: &str) -> Option<Arc<Object>> {
    if !is_from_compose(pod) {
        return None;
    }
    let namespace = &pod.key().namespace;
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let first_search = format!(".{namespace}.svc.{CLUSTER_DOMAIN}");
    let name = name.strip_suffix(&first_search).unwrap_or(&name);
    let has_name = |service: Arc<Annotated>| {
        let names = service.metadata.annotations.get(HOST_NAMES);
        names.is_some_and(|names| names.split(',').any(|known| known == name))
    };
    view.list(&SERVICES, Some(namespace))
        .filter(|service| is_from_compose(service))
        .find(|service| view.decode::<Annotated>(service).is_some_and(has_name))
        .cloned()
}
