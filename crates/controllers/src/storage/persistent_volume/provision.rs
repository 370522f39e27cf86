//! Provisions a volume for a claim that no existing volume satisfies, or emits an Event that
//! explains why the claim is waiting.

use coracle_api::resources::{NODES, PERSISTENT_VOLUMES};
use coracle_api::storage::{
    AWAITS_RESTORE, LOCAL_DRIVER, NO_PROVISIONER, SELECTED_NODE, affinity_to, attribute,
};
use coracle_api::typed::{Node, PersistentVolume, PersistentVolumeClaim, StorageClass};
use coracle_api::{Object, ObjectKey};
use coracle_store::View;
use serde_json::{Value, json};

use super::PROVISIONED_BY;
use crate::Action;
use crate::object::{notice, patch, value_of, warning};

/// The annotations by which an external provisioner finds its claims.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";

pub(super) fn provision_volume(
    view: &View,
    object: &Object,
    claim: PersistentVolumeClaim<'_>,
    class: StorageClass<'_>,
) -> Vec<Action> {
    let annotations = claim.metadata().annotations();
    let provisioner = class.provisioner();
    let annotate = |annotations: Value| {
        vec![patch(
            object,
            None,
            json!({"metadata": {"annotations": annotations}}),
        )]
    };
    let failed = |reason: String| vec![warning(object, "ProvisioningFailed", reason)];
    if let Some(field) = unsupported(claim, class).filter(|_| provisioner == LOCAL_DRIVER) {
        return failed(format!(
            "{LOCAL_DRIVER} creates empty directories and does not support {field}"
        ));
    }
    let selected = annotations.get(SELECTED_NODE);
    // The selected node no longer exists. Clear the annotation so that another can be chosen.
    if selected.is_some_and(|node| view.object(&ObjectKey::new(NODES, "", node)).is_none()) {
        return annotate(json!({SELECTED_NODE: null}));
    }
    match provisioner {
        _ if selected.is_none() && class.waits_for_consumer() => {
            vec![notice(
                object,
                "WaitForFirstConsumer",
                "waiting for first consumer to be created before binding",
            )]
        }
        NO_PROVISIONER => {
            failed("no existing volume matches the claim, and its class has no provisioner".into())
        }
        LOCAL_DRIVER => match selected.or_else(|| emptiest_node(view, class)) {
            Some(node) => local_volume(object, claim, class, node),
            None => failed("no ready node that the class allows can take the volume".into()),
        },
        _ if annotations.get(PROVISIONER) != Some(provisioner) => {
            annotate(json!({PROVISIONER: provisioner, PROVISIONER_BETA: provisioner}))
        }
        _ => {
            let message = format!(
                "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the system administrator."
            );
            vec![notice(object, "ExternalProvisioning", message)]
        }
    }
}

fn unsupported(claim: PersistentVolumeClaim<'_>, class: StorageClass<'_>) -> Option<&'static str> {
    let spec = claim.spec();
    let requested = [
        (spec.volume_mode() == Some("Block"), "volumeMode: Block"),
        (spec.selector().is_object(), "a selector"),
        (spec.data_source_ref().exists(), "a dataSource"),
        (
            !spec
                .volume_attributes_class_name()
                .unwrap_or_default()
                .is_empty(),
            "a VolumeAttributesClass",
        ),
        (!class.mount_options().is_empty(), "mountOptions"),
        (!class.parameters().is_empty(), "parameters"),
    ];
    requested
        .into_iter()
        .find_map(|(is_requested, field)| is_requested.then_some(field))
}

/// Picks the node for a class with immediate binding, preferring the fewest taints and then the
/// fewest volumes.
fn emptiest_node<'a>(view: &'a View, class: StorageClass<'_>) -> Option<&'a str> {
    let allowed = view
        .list(&NODES, None)
        .filter(|node| class.allows(&node.metadata().labels));
    let ranked = allowed.filter_map(|object| {
        let value = value_of(view, object)?;
        let node = Node(&value);
        let name = &*object.key().name;
        let volumes = || {
            view.indexed(&PERSISTENT_VOLUMES, attribute::NODE, name)
                .count()
        };
        (node.is_ready() && !node.spec().unschedulable())
            .then(|| (node.spec().taints().len(), volumes(), name))
    });
    ranked.min().map(|(.., name)| name)
}

fn local_volume(
    object: &Object,
    claim: PersistentVolumeClaim<'_>,
    class: StorageClass<'_>,
    node: &str,
) -> Vec<Action> {
    // The name derives from the claim's uid, so a repeated attempt cannot create a second volume.
    let name = format!("pvc-{}", claim.metadata().uid());
    let mut volume = json!({
        "kind": "PersistentVolume", "apiVersion": "v1",
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_DRIVER}},
        "spec": {
            "accessModes": claim.spec().access_modes().json(),
            "capacity": {"storage": claim.spec().resources().requests().json()["storage"]},
            "claimRef": PersistentVolume(&Value::Null).reservation(claim)["spec"]["claimRef"],
            "csi": {"driver": LOCAL_DRIVER, "volumeHandle": name, "volumeAttributes": {"node": node}},
            "nodeAffinity": affinity_to(node),
            "persistentVolumeReclaimPolicy": class.reclaim_policy(),
            "storageClassName": class.metadata().name(),
        },
    });
    if let Some(value) = claim.metadata().annotations().get(AWAITS_RESTORE) {
        volume["metadata"]["annotations"][AWAITS_RESTORE] = value.into();
    }
    let create = Action::Create {
        key: ObjectKey::new(PERSISTENT_VOLUMES, "", &name),
        object: volume,
    };
    create
        .then(notice(
            object,
            "ProvisioningSucceeded",
            format!("Successfully provisioned volume {name}"),
        ))
        .into()
}
