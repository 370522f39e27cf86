//! Reconciles a volume: its phase, its reclaim policy and its finalizers.

use coracle_api::resources::{NODES, PODS};
use coracle_api::storage::{self, BOUND_BY_CONTROLLER, DIRECTORY, EPHEMERAL, VOLUME_PROTECTION};
use coracle_api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use coracle_api::{Object, ObjectKey};
use coracle_store::View;
use serde_json::{Value, json};

use super::{PROVISIONED_BY, uses};
use crate::Action;
use crate::object::{is_held_by, patch, read, set_finalizer, warning};
use crate::storage::ephemeral_volume::is_ephemeral;
use crate::storage::users::volume_users;

pub(super) fn reconcile(view: &View, object: &Object, volume: PersistentVolume<'_>) -> Vec<Action> {
    let uid = volume.spec().claim_ref().uid();
    let claim = storage::claim_of(object)
        .and_then(|key| read(view, &key))
        .filter(|(_, claim)| PersistentVolumeClaim(claim).metadata().uid() == uid);
    if let Some((stored, claim)) = claim {
        let annotations = volume.metadata().annotations();
        match PersistentVolumeClaim(&claim).volume_key() {
            None => return Vec::new(),
            Some(named) if named == *object.key() => {
                // The claim was ephemeral, but someone has removed the pod as its owner in order to
                // keep it. So its volume is no longer ephemeral either.
                if annotations.get(EPHEMERAL).is_some() && !is_ephemeral(&stored) {
                    let unmarked = json!({"metadata": {"annotations": {EPHEMERAL: null}}});
                    return vec![patch(object, None, unmarked)];
                }
                return enter(object, volume, "Bound", None).map_or_else(
                    || report_absence(view, volume, stored.key()),
                    |one| vec![one],
                );
            }
            // The claim is bound to another volume. Reclaim this one if it was provisioned for the
            // claim, and otherwise free it.
            Some(_) if annotations.get(PROVISIONED_BY).is_some() => {}
            Some(_) => {
                let reference = if annotations.get(BOUND_BY_CONTROLLER).is_some() {
                    Value::Null
                } else {
                    json!({"uid": null})
                };
                let freed = json!({"metadata": {"annotations": {BOUND_BY_CONTROLLER: null}}, "spec": {"claimRef": reference}});
                return vec![patch(object, None, freed)];
            }
        }
    }
    if let Some(actions) = wait_for_users(view, object, volume) {
        return actions;
    }
    if is_held_by(object, VOLUME_PROTECTION) {
        return vec![set_finalizer(object, VOLUME_PROTECTION, false)];
    }
    let has_node = volume
        .local_node()
        .is_some_and(|node| view.object(&ObjectKey::new(NODES, "", node)).is_some());
    // A node removes this finalizer once it has deleted the volume's directory. If the node is
    // gone, the finalizer would stay forever.
    if is_held_by(object, DIRECTORY) && !has_node {
        return vec![set_finalizer(object, DIRECTORY, false)];
    }
    if uid.is_empty() {
        Vec::from_iter(enter(object, volume, "Available", None))
    } else {
        reclaim(object, volume)
    }
}

/// Delays the reclaiming of a volume that a pod still uses. That can happen if someone has removed
/// the claim's finalizer by hand. Returns `None` if no pod uses the volume.
fn wait_for_users(
    view: &View,
    object: &Object,
    volume: PersistentVolume<'_>,
) -> Option<Vec<Action>> {
    if !volume.is_managed() || volume.spec().claim_ref().uid().is_empty() {
        return None;
    }
    let users = volume_users(view, object);
    let pod = users.first()?;
    let message = format!(
        "The claim is gone, but its volume {} stays until the pod {} has ended",
        object.key().name,
        pod.key().name
    );
    let released = enter(object, volume, "Released", Some(&message));
    Some(released.map_or_else(Vec::new, |status| {
        status.then(warning(pod, "ClaimDeleted", message)).into()
    }))
}

/// Moves the volume to a phase. If it is already in that phase, the status is left as a client
/// wrote it.
fn enter(
    object: &Object,
    volume: PersistentVolume<'_>,
    phase: &str,
    message: Option<&str>,
) -> Option<Action> {
    (volume.status().phase() != phase).then(|| {
        patch(
            object,
            Some("status"),
            json!({"status": {"phase": phase, "message": message}}),
        )
    })
}

fn reclaim(object: &Object, volume: PersistentVolume<'_>) -> Vec<Action> {
    let fail = |reason, message: &str| {
        enter(object, volume, "Failed", Some(message)).map_or_else(Vec::new, |status| {
            status.then(warning(object, reason, message)).into()
        })
    };
    let has_deleter = volume.spec().csi().exists()
        || volume
            .metadata()
            .annotations()
            .get(PROVISIONED_BY)
            .is_some();
    match volume.spec().persistent_volume_reclaim_policy() {
        "Recycle" => fail(
            "VolumeFailedRecycle",
            "the policy Recycle is not supported: empty the volume, then remove its claimRef",
        ),
        "Delete" if !has_deleter => fail(
            "VolumeFailedDelete",
            "this volume has no provisioner: delete it and its data manually",
        ),
        "Delete" if volume.is_managed() && !object.is_terminating() => {
            // Delete at the revision that was read, so that a concurrent change of the policy to
            // `Retain` wins.
            let key = object.key().clone();
            let revision = Some(object.revision());
            vec![Action::Delete {
                key,
                uid: None,
                revision,
                propagation: None,
                grace_period: None,
            }]
        }
        _ => Vec::from_iter(enter(object, volume, "Released", None)),
    }
}

/// Emits an Event on each pod of an unready node that explains why the pod cannot move. The
/// scheduler does this for unscheduled pods.
fn report_absence(view: &View, volume: PersistentVolume<'_>, claim: &ObjectKey) -> Vec<Action> {
    let is_unavailable = |node: &&str| {
        view.typed::<Value>(&ObjectKey::new(NODES, "", node))
            .is_some_and(|node| !Node(&node).is_ready())
    };
    let Some(node) = volume.local_node().filter(is_unavailable) else {
        return Vec::new();
    };
    let pods = view
        .indexed(&PODS, "spec.nodeName", node)
        .filter(|pod| uses(pod, claim));
    pods.map(|pod| {
        warning(
            pod,
            "VolumeUnreachable",
            storage::unreachable_volume_message(&claim.name, node, "not ready"),
        )
    })
    .collect()
}
