//! Finds containers that run with an older version of a Secret or a ConfigMap.
//!
//! A container gets its variables, and a file that it mounts with `subPath`, only when it starts.
//! The store keeps no old objects, so this compares that time with those of the managed fields.

use std::collections::BTreeSet;

use coracle_api::GroupResource;
use coracle_api::json::items;
use coracle_api::resources::{CONFIG_MAPS, PODS, REPLICA_SETS, SECRETS};
use coracle_api::typed::{AnyObject, Container, ManagedFieldsEntry, Pod};
use coracle_base::Timestamp;
use serde_json::Value;

use crate::value::{line, name, namespace, target, title};
use crate::view::to_json;
use crate::{Advice, AuthorizedView};

/// The maximum number of pods, of containers in a pod, and of their sources, to examine.
const EXAMINED_MAX: usize = 16;
/// The managed fields that hold the values of a Secret or a ConfigMap.
const VALUE_FIELDS: [&str; 3] = ["f:data", "f:stringData", "f:binaryData"];

pub(crate) struct Outdated {
    pub(crate) detail: String,
    pub(crate) advice: Advice,
}

/// Examines a pod, or the oldest pods of a workload that keeps them running.
pub(crate) fn find(view: &AuthorizedView<'_>, object: &Value) -> Option<Outdated> {
    let kind = AnyObject(object).kind();
    let pods = match kind {
        "Pod" => Vec::new(),
        "StatefulSet" | "DaemonSet" => view.owned(PODS, object),
        "Deployment" => {
            let sets = view.owned(REPLICA_SETS, object).into_iter();
            sets.flat_map(|set| view.owned(PODS, &to_json(set)))
                .collect()
        }
        _ => return None,
    };
    let pods = pods.into_iter().filter(|pod| !pod.is_terminating());
    let pods = pods.take(EXAMINED_MAX).map(|pod| to_json(pod));
    let mut pods = pods.chain((kind == "Pod").then(|| object.clone()));
    let detail = pods.find_map(|pod| of_pod(view, Pod(&pod)))?;
    let advice = Advice {
        text: "Replace the pods to give them the present values.".into(),
        command: (kind != "Pod").then(|| format!("kubectl rollout restart {}", target(object))),
    };
    Some(Outdated { detail, advice })
}

fn of_pod(view: &AuthorizedView<'_>, pod: Pod<'_>) -> Option<String> {
    let mut statuses = pod.status().init_and_main_statuses().take(EXAMINED_MAX);
    statuses.find_map(|status| {
        let started = status.state().running().started_at()?;
        let mut containers = pod.spec().init_and_main_containers();
        let container = containers.find(|container| container.name() == status.name())?;
        let sources = read_at_start(pod, container).into_iter().take(EXAMINED_MAX);
        let changed = sources
            .filter_map(|(resource, name)| view.if_allowed(resource, namespace(pod.json()), name))
            .find(|source| last_change(source) > Some(started))?;
        Some(line(&format!(
            "Pod {} has the values that {} had when container {} started, but that has been changed since.",
            name(pod.json()),
            title(&changed),
            status.name()
        )))
    })
}

/// Returns the Secrets and ConfigMaps that a container reads only once.
fn read_at_start<'a>(pod: Pod<'a>, container: Container<'a>) -> BTreeSet<(GroupResource, &'a str)> {
    let mut sources = BTreeSet::new();
    let mut add = |config_map: &'a str, secret: &'a str| {
        let both = [(CONFIG_MAPS, config_map), (SECRETS, secret)];
        sources.extend(both.into_iter().filter(|(_, name)| !name.is_empty()));
    };
    for source in container.env_from() {
        add(source.config_map_ref().name(), source.secret_ref().name());
    }
    for variable in container.env() {
        let source = variable.value_from();
        add(
            source.config_map_key_ref().name(),
            source.secret_key_ref().name(),
        );
    }
    for mount in items(container.json(), "volumeMounts") {
        let is_part = !mount["subPath"].is_null() || !mount["subPathExpr"].is_null();
        let mut volumes = pod.spec().volumes();
        if is_part && let Some(volume) = volumes.find(|volume| mount["name"] == volume.name()) {
            add(volume.config_map().name(), volume.secret().secret_name());
        }
    }
    sources
}

/// Returns the time of the last write by a manager of any of the values.
fn last_change(source: &Value) -> Option<Timestamp> {
    let writes = AnyObject(source).metadata().managed_fields();
    let of_values = writes.filter(|write| {
        let fields = &write.json()["fieldsV1"];
        VALUE_FIELDS.iter().any(|name| !fields[name].is_null())
    });
    of_values.filter_map(ManagedFieldsEntry::time).max()
}
