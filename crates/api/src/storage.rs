//! Claims, volumes and storage classes, as the API server, the binder, the scheduler and the nodes
//! all read them.
//!
//! Source of the rules: <https://kubernetes.io/docs/concepts/storage/persistent-volumes/>.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES};
use crate::typed::{
    PersistentVolume, PersistentVolumeClaim, StorageClass, TopologySelectorLabelRequirement, Volume,
};
use crate::well_known::{BETA_STORAGE_CLASS_ANNOTATION, DEFAULT_STORAGE_CLASS_ANNOTATION};
use crate::{Fields, LabelSelector, Object, ObjectKey, Quantity};

/// The provisioner and CSI driver name of volumes that are folders of a node.
pub const LOCAL_DRIVER: &str = "local.coracle.dev";
/// On a local volume: the annotation with the folder's absolute path, and the finalizer that holds
/// the volume until the folder is gone.
pub const FOLDER: &str = "coracle.dev/folder";
/// `status.reason` of a local volume whose folder its node cannot make, find or remove.
/// `status.message` says more.
pub const FOLDER_FAILED: &str = "FolderFailed";
/// The annotation of a local volume that has a [`Move`] as JSON. No pod starts with the volume
/// meanwhile. Removing it cancels the move.
pub const MOVE: &str = "coracle.dev/move";
/// The annotation of a local volume with the reason why its last move failed. The volume stayed
/// where it was.
pub const MOVE_FAILED: &str = "coracle.dev/move-failed";
/// The annotation of a moved volume with its former node, until that node has removed the old
/// folder.
pub const MOVED_FROM: &str = "coracle.dev/moved-from";
/// The annotation of a local volume that was created for a restore. No pod starts with the volume
/// until a restore has filled it. A new volume inherits the annotation from its claim, so it is
/// never without it.
pub const AWAITS_RESTORE: &str = "coracle.dev/awaits-restore";
/// The annotation of a claim with the node that the scheduler chose for its first pod.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The annotation that tells a binding of the control plane from a user's own.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The finalizer that holds a claim while a pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// The finalizer that holds a volume while it is bound.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The provisioner of a class that only groups existing volumes.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The order to put a local volume's files on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Move {
    /// Tells this order from earlier ones, and names the upload of a restore: 1 to 64 letters and
    /// digits.
    pub id: String,
    /// The node, which carries out the order.
    pub to: String,
    /// Whether the files come from an upload to that node, and not from the volume's present node.
    pub restores: bool,
    /// Whether the node may delete pods that no controller replaces.
    pub force: bool,
}

/// Attributes that the API server stores beside objects, so that readers need not decode them.
pub mod attribute {
    /// Of a pod: the names of its claims, parted by commas.
    pub const CLAIMS: &str = "claims";
    /// Of a volume, indexed: `namespace/name` of its claim. It is empty for a free volume.
    pub const CLAIM: &str = "claim";
    /// Of a local volume, indexed: its node.
    pub const NODE: &str = "node";
    /// Of a claim, indexed: its volume. It is empty for an unbound claim.
    pub const VOLUME: &str = "volume";
}

/// The name of the claim behind an item of a pod's `spec.volumes`, generic ephemeral volumes
/// included.
pub fn claim_name(pod: &str, volume: Volume<'_>) -> Option<String> {
    if volume.ephemeral().exists() {
        return Some(format!("{pod}-{}", volume.name()));
    }
    volume
        .persistent_volume_claim()
        .present()
        .map(|source| source.claim_name().to_owned())
}

/// The claims of a stored pod.
pub fn claims_of(pod: &Object) -> impl Iterator<Item = ObjectKey> {
    let names = pod.attribute(attribute::CLAIMS).split_terminator(',');
    names.map(|name| ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, &pod.key().namespace, name))
}

/// The claim that a stored volume is bound to or reserved for.
pub fn claim_of(volume: &Object) -> Option<ObjectKey> {
    let (namespace, name) = volume.attribute(attribute::CLAIM).split_once('/')?;
    Some(ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace, name))
}

/// The value of [`attribute::CLAIM`] for this claim.
pub fn claim_attribute(claim: &ObjectKey) -> String {
    format!("{}/{}", claim.namespace, claim.name)
}

/// The class that a claim or a volume names. An empty name asks for no class; `None` leaves the
/// choice to the cluster.
pub fn class_name(object: &Value) -> Option<&str> {
    let annotated = object["metadata"]["annotations"][BETA_STORAGE_CLASS_ANNOTATION].as_str();
    annotated.or_else(|| object["spec"]["storageClassName"].as_str())
}

/// The key of that class; its name is empty where there is none.
pub fn class_of(object: &Value) -> ObjectKey {
    ObjectKey::new(STORAGE_CLASSES, "", class_name(object).unwrap_or_default())
}

/// Whether a class is marked as a default.
pub fn is_default(class: &Value) -> bool {
    let marks = [
        DEFAULT_STORAGE_CLASS_ANNOTATION,
        "storageclass.beta.kubernetes.io/is-default-class",
    ];
    marks
        .iter()
        .any(|mark| class["metadata"]["annotations"][*mark] == "true")
}

/// The name of the newest default class.
pub fn default_class<'a>(classes: impl Iterator<Item = &'a Arc<Object>>) -> Option<&'a str> {
    const ANNOTATIONS: Fields =
        Fields::Only(&[("metadata", Fields::Only(&[("annotations", Fields::All)]))]);
    let defaults = classes.filter(|class| is_default(&class.fields(ANNOTATIONS)));
    let newest =
        defaults.min_by_key(|class| std::cmp::Reverse(class.metadata().creation_timestamp))?;
    Some(&newest.key().name)
}

impl StorageClass<'_> {
    /// Whether the claims of the class stay unbound until the scheduler has chosen a node.
    pub fn waits_for_consumer(self) -> bool {
        self.volume_binding_mode() == Some("WaitForFirstConsumer")
    }

    /// Whether `allowedTopologies` admits a node with these labels.
    pub fn allows(self, labels: &BTreeMap<String, String>) -> bool {
        let holds = |wanted: TopologySelectorLabelRequirement<'_>| {
            labels
                .get(wanted.key())
                .is_some_and(|label| wanted.values().any(|value| value == label))
        };
        let mut terms = self.allowed_topologies();
        terms.is_empty() || terms.any(|term| term.match_label_expressions().all(holds))
    }
}

impl PersistentVolumeClaim<'_> {
    /// The volume that the claim names.
    pub fn volume_key(self) -> Option<ObjectKey> {
        let name = self.spec().volume_name();
        (!name.is_empty()).then(|| ObjectKey::new(PERSISTENT_VOLUMES, "", name))
    }

    /// The bytes that the claim requests.
    pub fn requested(self) -> Quantity {
        self.spec()
            .resources()
            .requests()
            .get("storage")
            .unwrap_or_default()
    }
}

impl<'a> PersistentVolume<'a> {
    /// The bytes that the volume offers.
    pub fn capacity(self) -> Quantity {
        self.spec().capacity().get("storage").unwrap_or_default()
    }

    /// The node of a local volume; `None` for a volume of any other driver.
    pub fn local_node(self) -> Option<&'a str> {
        let source = self.spec().csi();
        source
            .volume_attributes()
            .get("node")
            .filter(|_| source.driver() == LOCAL_DRIVER)
    }

    /// The volume's pending move, if it has a valid one.
    pub fn pending_move(self) -> Option<Move> {
        serde_json::from_str(self.metadata().annotations().get(MOVE)?).ok()
    }

    /// Whether the volume is empty because the restore that it was created for has not succeeded
    /// yet.
    pub fn awaits_restore(self) -> bool {
        self.metadata().annotations().get(AWAITS_RESTORE).is_some()
    }

    /// Why no pod may start with the volume now. The text continues a sentence about the volume or
    /// its claim.
    pub fn why_unavailable(self) -> Option<String> {
        if let Some(order) = self.pending_move() {
            return Some(format!("is being moved to node {:?}", order.to));
        }
        self.awaits_restore()
            .then(|| "is empty, and waits for `coracle volume restore` to succeed".to_owned())
    }

    /// Whether `spec.claimRef` means this claim, and not an earlier one of the same name.
    pub fn is_reserved_for(self, claim: PersistentVolumeClaim<'_>) -> bool {
        let reference = self.spec().claim_ref();
        let metadata = claim.metadata();
        (reference.namespace(), reference.name()) == (metadata.namespace(), metadata.name())
            && ["", metadata.uid()].contains(&reference.uid())
    }

    /// Why the volume cannot serve a claim, in Kubernetes' words. The claim's selector is left to
    /// [`offers`].
    pub fn mismatch(self, claim: PersistentVolumeClaim<'_>) -> Option<&'static str> {
        let wanted = claim.spec();
        let offered = self.spec();
        let differ = |one: Option<&str>, other: Option<&str>| {
            one.unwrap_or_default() != other.unwrap_or_default()
        };
        let attributes_differ = differ(
            wanted.volume_attributes_class_name(),
            offered.volume_attributes_class_name(),
        );
        let lacks_mode = wanted
            .access_modes()
            .any(|mode| offered.access_modes().all(|own| own != mode));
        let reasons = [
            (
                self.metadata().deletion_timestamp().is_some(),
                "the volume is marked for deletion",
            ),
            (
                self.capacity() < claim.requested(),
                "requested PV is too small",
            ),
            (
                differ(class_name(claim.json()), class_name(self.json())),
                "storageClassName does not match",
            ),
            (
                attributes_differ,
                "volumeAttributesClassName does not match",
            ),
            (
                differ(wanted.volume_mode(), offered.volume_mode()),
                "incompatible volumeMode",
            ),
            (lacks_mode, "incompatible accessMode"),
        ];
        reasons
            .into_iter()
            .find_map(|(holds, why)| holds.then_some(why))
    }

    /// The merge patch that reserves the volume for a claim.
    pub fn reservation(self, claim: PersistentVolumeClaim<'_>) -> Value {
        let metadata = claim.metadata();
        let mut patch = json!({"spec": {"claimRef": {
            "kind": "PersistentVolumeClaim", "apiVersion": "v1", "namespace": metadata.namespace(), "name": metadata.name(),
            "uid": metadata.uid(), "resourceVersion": metadata.resource_version(),
        }}});
        if !self.spec().claim_ref().exists() {
            patch["metadata"]["annotations"][BOUND_BY_CONTROLLER] = "yes".into();
        }
        patch
    }
}

/// The `spec.nodeAffinity` of a local volume on this node.
pub fn affinity_to(node: &str) -> Value {
    let term =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    json!({"required": {"nodeSelectorTerms": [term]}})
}

/// A stored object with its decoded value.
pub type Decoded = (Arc<Object>, Arc<Value>);

/// Those of the free volumes that can serve a claim, best first: the fewest access modes, then the
/// smallest.
pub fn offers(
    claim: PersistentVolumeClaim<'_>,
    free: impl Iterator<Item = Decoded>,
) -> Vec<Decoded> {
    let selector = match claim.spec().selector() {
        Value::Null => LabelSelector::everything(),
        selector => {
            LabelSelector::from_value(selector).unwrap_or_else(|_| LabelSelector::nothing())
        }
    };
    let serves = |(object, volume): &Decoded| {
        selector.matches(&object.metadata().labels)
            && PersistentVolume(volume).mismatch(claim).is_none()
    };
    let mut found: Vec<Decoded> = free.filter(serves).collect();
    found.sort_by_cached_key(|(_, volume)| {
        let volume = PersistentVolume(volume);
        (volume.spec().access_modes().len(), volume.capacity())
    });
    found
}

/// The sentence for a pod whose local volume is out of reach. `state` completes "which is".
pub fn away(claim: &str, node: &str, state: &str) -> String {
    format!("the volume of claim {claim:?} is on node {node:?}, which is {state}")
}
