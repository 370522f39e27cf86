//! The next step of a claim: towards a volume, a larger size, or its end.

use std::sync::Arc;

use coracle_api::resources::{PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES};
use coracle_api::storage::{self, BOUND_BY_CONTROLLER, CLAIM_PROTECTION, Decoded, attribute, capacity, requested};
use coracle_api::{Object, ObjectKey};
use coracle_store::View;
use serde_json::{Value, json};

use super::{is_held_by, provision, uses};
use crate::Action;
use crate::object::{notice, patch, patch_status, read, set_finalizer, text, warning};

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

pub(super) fn reconcile(view: &View, object: &Object, claim: &Value) -> Vec<Action> {
    let key = object.key();
    let mounts = |pod: &Arc<Object>| {
        uses(pod, key)
            && !pod.attribute("spec.nodeName").is_empty()
            && pod.metadata().deletion_grace_period_seconds != Some(0)
    };
    if is_held_by(object, CLAIM_PROTECTION) && !view.list(&PODS, Some(&key.namespace)).any(mounts) {
        return vec![set_finalizer(object, CLAIM_PROTECTION, false)];
    }
    match storage::volume_of(claim) {
        Some(volume) => follow_named(view, object, claim, &volume),
        None if object.metadata().deletion_timestamp.is_some() => Vec::new(),
        None => find_volume(view, object, claim),
    }
}

fn find_volume(view: &View, object: &Object, claim: &Value) -> Vec<Action> {
    let volumes = |claim: &str| {
        view.indexed(&PERSISTENT_VOLUMES, attribute::CLAIM, claim).filter_map(|one| read(view, one.key()))
    };
    let suits = |(_, volume): &Decoded| {
        storage::is_reserved_for(volume, claim)
            && capacity(volume) >= requested(claim)
            && volume["spec"]["volumeMode"] == claim["spec"]["volumeMode"]
    };
    if let Some(reserved) = volumes(&storage::claim_attribute(object.key())).find(suits) {
        return bind(object, claim, &reserved);
    }
    let class_key = storage::class_of(claim);
    let class = view.typed::<Value>(&class_key);
    if !class.as_deref().is_some_and(storage::waits_for_consumer)
        && let Some(best) = storage::offers(claim, volumes("")).first()
    {
        return bind(object, claim, best);
    }
    if let Some(class) = class {
        return provision::provide(view, object, claim, &class);
    }
    vec![match (storage::class_name(claim), storage::default_class(view.list(&STORAGE_CLASSES, None))) {
        (None, Some(default)) => patch(object, None, json!({"spec": {"storageClassName": default}})),
        (None | Some(""), _) => notice(
            object,
            "FailedBinding",
            "no persistent volumes available for this claim and no storage class is set",
        ),
        (Some(name), _) => {
            warning(object, "ProvisioningFailed", format!("storageclass.storage.k8s.io {name:?} not found"))
        }
    }]
}

fn follow_named(view: &View, object: &Object, claim: &Value, key: &ObjectKey) -> Vec<Action> {
    let was_bound = claim["metadata"]["annotations"][BIND_COMPLETED].is_string();
    let lost = |reason, message: &str| {
        let status = patch_status(object, claim, json!({"phase": "Lost", "accessModes": null, "capacity": null}));
        status.map_or_else(Vec::new, |status| status.then(warning(object, reason, message)).into())
    };
    let name = &key.name;
    match read(view, key) {
        None if was_bound => {
            lost("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!")
        }
        None => vec![notice(object, "FailedBinding", format!("volume {name:?} does not exist"))],
        Some(volume) if storage::is_reserved_for(&volume.1, claim) => bind(object, claim, &volume),
        Some(volume) if volume.1["spec"]["claimRef"].is_null() => match obstacle(claim, &volume.1) {
            Some(why) => {
                vec![warning(object, "VolumeMismatch", format!("Cannot bind to requested volume {name:?}: {why}"))]
            }
            None => bind(object, claim, &volume),
        },
        Some(_) if was_bound => {
            lost("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
        }
        Some(_) => {
            vec![warning(object, "FailedBinding", format!("volume {name:?} already bound to a different claim."))]
        }
    }
}

/// Why a claim may not take the free volume that it names. A bound claim gets its volume back, also after its request has grown.
///
/// Only the status proves a binding, because the claim's author cannot write it.
fn obstacle(claim: &Value, volume: &Value) -> Option<&'static str> {
    storage::mismatch(claim, volume).filter(|_| claim["status"]["phase"] != "Bound")
}

/// One write of a binding. Each write wakes the claim for the next.
fn bind(object: &Object, claim: &Value, (stored, volume): &Decoded) -> Vec<Action> {
    let spec = &volume["spec"];
    if spec["claimRef"]["uid"].is_null() {
        return vec![patch(stored, None, storage::reservation(volume, claim))];
    }
    if storage::volume_of(claim).is_none() {
        let annotations = json!({BIND_COMPLETED: "yes", BOUND_BY_CONTROLLER: "yes"});
        return vec![patch(
            object,
            None,
            json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": &*stored.key().name}}),
        )];
    }
    if claim["metadata"]["annotations"][BIND_COMPLETED].is_null() {
        return vec![patch(object, None, json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}}))];
    }
    if claim["status"]["phase"] != "Bound" {
        let status = json!({
            "phase": "Bound", "accessModes": spec["accessModes"], "capacity": spec["capacity"],
            "currentVolumeAttributesClassName": spec["volumeAttributesClassName"],
        });
        return Vec::from_iter(patch_status(object, claim, status));
    }
    let size = &claim["spec"]["resources"]["requests"]["storage"];
    match (storage::local_node(volume), requested(claim) > capacity(volume)) {
        (Some(_), true) => {
            let message = format!("volume {} now has {}", stored.key().name, text(size));
            let resize = patch(stored, None, json!({"spec": {"capacity": {"storage": size}}}));
            resize.then(notice(object, "VolumeResizeSuccessful", message)).into()
        }
        (Some(_), false) => Vec::from_iter(patch_status(object, claim, json!({"capacity": spec["capacity"]}))),
        (None, true) => {
            vec![notice(object, "ExternalExpanding", "waiting for an external controller to expand this PVC")]
        }
        (None, false) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bound_claim_takes_a_free_volume_that_does_not_match() {
        let volume = json!({"spec": {"storageClassName": "fast"}});
        let refused =
            ["Pending", "Lost", "Bound"].map(|phase| obstacle(&json!({"status": {"phase": phase}}), &volume).is_some());
        assert_eq!(refused, [true, true, false]);
    }
}
