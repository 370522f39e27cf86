//! Reconciles a claim: binds it to a volume, expands it, or completes its deletion.

use std::sync::Arc;

use coracle_api::resources::{PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES};
use coracle_api::storage::{
    self, BOUND_BY_CONTROLLER, CLAIM_PROTECTION, DELETED_IN_USE, Decoded, attribute,
};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim, StorageClass};
use coracle_api::{Object, ObjectKey};
use coracle_base::Timestamp;
use coracle_store::View;
use serde_json::{Value, json};

use super::{provision, uses};
use crate::Action;
use crate::object::{
    conditions_of, is_held_by, notice, patch, patch_status, read, set_condition, set_finalizer,
    warning,
};
use crate::storage::scope::{database_users, holding_workload};

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

pub(super) fn reconcile(
    view: &View,
    object: &Object,
    claim: PersistentVolumeClaim<'_>,
    now: Timestamp,
) -> Vec<Action> {
    let key = object.key();
    // Only scheduled pods protect a claim, and a force-deleted pod no longer does.
    let mounts = |pod: &Arc<Object>| {
        uses(pod, key)
            && !pod.attribute("spec.nodeName").is_empty()
            && pod.metadata().deletion_grace_period_seconds != Some(0)
    };
    let mut in_use = None;
    if is_held_by(object, CLAIM_PROTECTION) && !view.list(&PODS, Some(&key.namespace)).any(mounts) {
        if let Some(mark) = mark_if_in_use(view, object, claim, now) {
            return vec![mark];
        }
        let holder = database_users(view, object).next();
        let Some(holder) = holder.or_else(|| holding_workload(view, object)) else {
            return vec![set_finalizer(object, CLAIM_PROTECTION, false)];
        };
        // `kubectl describe` lists only the pods that mount a claim, so an Event has to name what
        // keeps a database.
        let message = format!(
            "The database is deleted as soon as no pod or workload may open it, but {}/{} still may. `coracle volume cancel` keeps it",
            holder.key().resource.resource,
            holder.key().name
        );
        in_use = Some(warning(object, "DatabaseInUse", message));
    }
    let mut actions = match claim.volume_key() {
        Some(volume) => follow_named(view, object, claim, &volume),
        None if object.is_terminating() => Vec::new(),
        None => find_volume(view, object, claim),
    };
    actions.extend(in_use);
    actions
}

/// Adds a condition to a database's claim if the claim was deleted while pods were using it.
///
/// Terminating pods do not count. A user who stops the pods first and then deletes the claim
/// intends to start with an empty database.
fn mark_if_in_use(
    view: &View,
    object: &Object,
    claim: PersistentVolumeClaim<'_>,
    now: Timestamp,
) -> Option<Action> {
    database_users(view, object).find(|pod| !pod.is_terminating())?;
    let mut conditions = conditions_of(claim.json());
    let message = "The claim stays until the workloads that may open its database are deleted";
    set_condition(
        &mut conditions,
        DELETED_IN_USE,
        "True",
        "DatabaseInUse",
        message,
        now,
    );
    patch_status(object, claim.json(), json!({"conditions": conditions}))
}

fn find_volume(view: &View, object: &Object, claim: PersistentVolumeClaim<'_>) -> Vec<Action> {
    let volumes = |claim: &str| {
        view.indexed(&PERSISTENT_VOLUMES, attribute::CLAIM, claim)
            .filter_map(|one| read(view, one.key()))
    };
    let suits = |(_, volume): &Decoded| {
        let volume = PersistentVolume(volume);
        volume.is_reserved_for(claim)
            && volume.capacity() >= claim.requested()
            && volume.spec().volume_mode() == claim.spec().volume_mode()
    };
    // A volume reserved for this claim wins, even if the class waits for a consumer.
    if let Some(reserved) = volumes(&storage::claim_attribute(object.key())).find(suits) {
        return bind(object, claim, &reserved);
    }
    let class_key = storage::class_of(claim.json());
    let class = view.typed::<Value>(&class_key);
    if !class
        .as_deref()
        .map(StorageClass)
        .is_some_and(StorageClass::waits_for_consumer)
        && let Some(best) = storage::offers(claim, volumes("")).first()
    {
        return bind(object, claim, best);
    }
    if let Some(class) = class {
        return provision::provision_volume(view, object, claim, StorageClass(&class));
    }
    vec![match (
        storage::class_name(claim.json()),
        storage::default_class(view.list(&STORAGE_CLASSES, None)),
    ) {
        // The claim may predate the default class, which is then assigned retroactively.
        (None, Some(default)) => {
            patch(object, None, json!({"spec": {"storageClassName": default}}))
        }
        (None | Some(""), _) => notice(
            object,
            "FailedBinding",
            "no persistent volumes available for this claim and no storage class is set",
        ),
        (Some(name), _) => warning(
            object,
            "ProvisioningFailed",
            format!("storageclass.storage.k8s.io {name:?} not found"),
        ),
    }]
}

fn follow_named(
    view: &View,
    object: &Object,
    claim: PersistentVolumeClaim<'_>,
    key: &ObjectKey,
) -> Vec<Action> {
    let was_bound = claim.metadata().annotations().get(BIND_COMPLETED).is_some();
    let lost = |reason, message: &str| {
        let status = patch_status(
            object,
            claim.json(),
            json!({"phase": "Lost", "accessModes": null, "capacity": null}),
        );
        status.map_or_else(Vec::new, |status| {
            status.then(warning(object, reason, message)).into()
        })
    };
    let name = &key.name;
    match read(view, key) {
        None if was_bound => lost(
            "ClaimLost",
            "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
        ),
        None => vec![notice(
            object,
            "FailedBinding",
            format!("volume {name:?} does not exist"),
        )],
        Some(volume) if PersistentVolume(&volume.1).is_reserved_for(claim) => {
            bind(object, claim, &volume)
        }
        Some(volume) if !PersistentVolume(&volume.1).spec().claim_ref().exists() => {
            match blocker(claim, PersistentVolume(&volume.1)) {
                Some(detail) => {
                    vec![warning(
                        object,
                        "VolumeMismatch",
                        format!("Cannot bind to requested volume {name:?}: {detail}"),
                    )]
                }
                None => bind(object, claim, &volume),
            }
        }
        Some(_) if was_bound => lost(
            "ClaimMisbound",
            "Two claims are bound to the same volume, this one is bound incorrectly",
        ),
        Some(_) => {
            vec![warning(
                object,
                "FailedBinding",
                format!("volume {name:?} already bound to a different claim."),
            )]
        }
    }
}

/// Returns why a claim may not take the free volume that it names. A claim that was bound before
/// always gets its volume back, even if its request has grown since.
///
/// This is decided from the claim's status. The claim's author could fake anything else, but cannot
/// write the status.
fn blocker(claim: PersistentVolumeClaim<'_>, volume: PersistentVolume<'_>) -> Option<&'static str> {
    volume
        .mismatch(claim)
        .filter(|_| claim.status().phase() != "Bound")
}

/// Returns the next write of a binding. Each write triggers the reconcile that makes the next one.
fn bind(
    object: &Object,
    claim: PersistentVolumeClaim<'_>,
    (stored, volume): &Decoded,
) -> Vec<Action> {
    let volume = PersistentVolume(volume);
    let spec = volume.spec();
    if spec.claim_ref().uid().is_empty() {
        return vec![patch(stored, None, volume.reservation(claim))];
    }
    if claim.volume_key().is_none() {
        let annotations = json!({BIND_COMPLETED: "yes", BOUND_BY_CONTROLLER: "yes"});
        return vec![patch(
            object,
            None,
            json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": &*stored.key().name}}),
        )];
    }
    if claim.metadata().annotations().get(BIND_COMPLETED).is_none() {
        return vec![patch(
            object,
            None,
            json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}}),
        )];
    }
    if claim.status().phase() != "Bound" {
        let status = json!({
            "phase": "Bound", "accessModes": spec.access_modes().json(), "capacity": spec.capacity().json(),
            "currentVolumeAttributesClassName": spec.volume_attributes_class_name(),
        });
        return Vec::from_iter(patch_status(object, claim.json(), status));
    }
    // The binding is complete. The rest handles expansion.
    let size = &claim.spec().resources().requests().json()["storage"];
    match (volume.is_managed(), claim.requested() > volume.capacity()) {
        (true, true) => {
            let message = format!(
                "volume {} now has {}",
                stored.key().name,
                size.as_str().unwrap_or_default()
            );
            let resize = patch(
                stored,
                None,
                json!({"spec": {"capacity": {"storage": size}}}),
            );
            resize
                .then(notice(object, "VolumeResizeSuccessful", message))
                .into()
        }
        (true, false) => Vec::from_iter(patch_status(
            object,
            claim.json(),
            json!({"capacity": spec.capacity().json()}),
        )),
        (false, true) => {
            vec![notice(
                object,
                "ExternalExpanding",
                "waiting for an external controller to expand this PVC",
            )]
        }
        (false, false) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bound_claim_takes_a_free_volume_that_does_not_match() {
        let volume = json!({"spec": {"storageClassName": "fast"}});
        let refused = ["Pending", "Lost", "Bound"].map(|phase| {
            blocker(
                PersistentVolumeClaim(&json!({"status": {"phase": phase}})),
                PersistentVolume(&volume),
            )
            .is_some()
        });
        assert_eq!(refused, [true, true, false]);
    }
}
