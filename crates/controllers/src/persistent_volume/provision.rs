//! A new volume for a claim that no existing volume serves, or the Event that says why the claim waits.

use coracle_api::resources::{NODES, PERSISTENT_VOLUMES};
use coracle_api::storage::{self, LOCAL_DRIVER, NO_PROVISIONER, SELECTED_NODE, attribute};
use coracle_api::{Object, ObjectKey};
use coracle_store::View;
use serde_json::{Value, json};

use super::{PROVISIONED_BY, is_ready};
use crate::Action;
use crate::object::{list, notice, patch, text, value_of, warning};

/// The annotations by which an external provisioner finds its claims.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";

pub(super) fn provide(view: &View, object: &Object, claim: &Value, class: &Value) -> Vec<Action> {
    let (annotations, provisioner) = (&claim["metadata"]["annotations"], text(&class["provisioner"]));
    let annotate = |annotations: Value| vec![patch(object, None, json!({"metadata": {"annotations": annotations}}))];
    let failed = |why: String| vec![warning(object, "ProvisioningFailed", why)];
    if let Some(field) = unsupported(claim, class).filter(|_| provisioner == LOCAL_DRIVER) {
        return failed(format!("{LOCAL_DRIVER} makes empty folders and does not support {field}"));
    }
    let selected = annotations[SELECTED_NODE].as_str();
    if selected.is_some_and(|node| view.object(&ObjectKey::new(NODES, "", node)).is_none()) {
        return annotate(json!({SELECTED_NODE: null}));
    }
    match provisioner {
        _ if selected.is_none() && storage::waits_for_consumer(class) => {
            vec![notice(object, "WaitForFirstConsumer", "waiting for first consumer to be created before binding")]
        }
        NO_PROVISIONER => failed("no existing volume suits the claim, and its class has no provisioner".into()),
        LOCAL_DRIVER => match selected.or_else(|| emptiest_node(view, class)) {
            Some(node) => local_volume(object, claim, class, node),
            None => failed("no ready node that the class allows can take the volume".into()),
        },
        _ if annotations[PROVISIONER] != provisioner => {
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

fn unsupported(claim: &Value, class: &Value) -> Option<&'static str> {
    let spec = &claim["spec"];
    let asked = [
        (spec["volumeMode"] == "Block", "volumeMode: Block"),
        (spec["selector"].is_object(), "a selector"),
        (spec["dataSourceRef"].is_object(), "a dataSource"),
        (!text(&spec["volumeAttributesClassName"]).is_empty(), "a VolumeAttributesClass"),
        (!list(&class["mountOptions"]).is_empty(), "mountOptions"),
        (class["parameters"].as_object().is_some_and(|all| !all.is_empty()), "parameters"),
    ];
    asked.into_iter().find_map(|(is_asked, field)| is_asked.then_some(field))
}

/// The node for a class that binds at once: untainted if possible, and then with the fewest volumes.
fn emptiest_node<'a>(view: &'a View, class: &Value) -> Option<&'a str> {
    let allowed = view.list(&NODES, None).filter(|node| storage::allows(class, &node.metadata().labels));
    let ranked = allowed.filter_map(|object| {
        let node = value_of(view, object).filter(|node| is_ready(node) && node["spec"]["unschedulable"] != true)?;
        let name = &*object.key().name;
        Some((
            list(&node["spec"]["taints"]).len(),
            view.indexed(&PERSISTENT_VOLUMES, attribute::NODE, name).count(),
            name,
        ))
    });
    ranked.min().map(|(.., name)| name)
}

fn local_volume(object: &Object, claim: &Value, class: &Value, node: &str) -> Vec<Action> {
    let name = format!("pvc-{}", text(&claim["metadata"]["uid"]));
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    let volume = json!({
        "kind": "PersistentVolume", "apiVersion": "v1",
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_DRIVER}},
        "spec": {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]},
            "claimRef": storage::reservation(&Value::Null, claim)["spec"]["claimRef"],
            "csi": {"driver": LOCAL_DRIVER, "volumeHandle": name, "volumeAttributes": {"node": node}},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
            "storageClassName": class["metadata"]["name"],
        },
    });
    let create = Action::Create { key: ObjectKey::new(PERSISTENT_VOLUMES, "", &name), object: volume };
    create.then(notice(object, "ProvisioningSucceeded", format!("Successfully provisioned volume {name}"))).into()
}
