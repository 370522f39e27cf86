//! Rules for claims, volumes and storage classes that the API server, the binder, the scheduler and
//! the nodes share.
//!
//! Source of the rules: <https://kubernetes.io/docs/concepts/storage/persistent-volumes/>.

pub mod data;
pub mod host_path;
pub mod kept;

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_base::OrderBy as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::cluster::migration;
use crate::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES};
use crate::typed::{
    PersistentVolume, PersistentVolumeClaim, StorageClass, TopologySelectorLabelRequirement, Volume,
};
use crate::well_known::{BETA_STORAGE_CLASS_ANNOTATION, DEFAULT_STORAGE_CLASS_ANNOTATION};
use crate::{Fields, LabelSelector, Object, ObjectKey, Quantity};

/// The provisioner and CSI driver name for volumes that are directories on a node.
pub const LOCAL_DRIVER: &str = "local.coracle.dev";
/// The provisioner and CSI driver name for volumes that have copies on several nodes.
pub const REPLICATED_DRIVER: &str = "replicated.coracle.dev";
/// The built-in StorageClass of [`REPLICATED_DRIVER`].
pub const REPLICATED_CLASS: &str = "replicated";
/// The annotation that holds a replicated volume's placement as JSON: its copies and its writer.
pub const PLACEMENT: &str = "coracle.dev/placement";
/// The Node annotation that moves all copies of replicated volumes off the node if it is `"true"`.
pub const RELEASE_COPIES: &str = "coracle.dev/release-copies";
/// The claim annotation that marks a replicated claim as a database if it is `"true"`. Its volume
/// always has a writer, and no pod can mount it.
pub const DATABASE: &str = "coracle.dev/database";
/// In `status.declaredFeatures`: the node holds copies of replicated volumes.
pub const FEATURE_REPLICATED_VOLUMES: &str = "CoracleReplicatedVolumes";
/// In `status.declaredFeatures`: the node's Linux containers can mount replicated volumes.
pub const FEATURE_FUSE_VOLUMES: &str = "CoracleFuseVolumes";
/// On a local volume, both the annotation with the directory's absolute path and the finalizer that
/// keeps the volume until the directory is deleted.
pub const DIRECTORY: &str = "coracle.dev/directory";
/// The `status.reason` of a local volume whose node cannot create, find or remove its directory.
/// `status.message` has the details.
pub const DIRECTORY_FAILED: &str = "FolderFailed";
/// The annotation that holds a local volume's pending [`Move`] as JSON. No pod starts with the
/// volume while it is set. Removing it cancels the move.
pub const MOVE: &str = "coracle.dev/move";
/// The annotation that explains why a local volume's last move failed. The volume stayed where it
/// was.
pub const MOVE_FAILED: &str = "coracle.dev/move-failed";
/// The annotation that holds the last [`Move`] that has succeeded, as JSON. From it, a node can
/// tell that files which it keeps for the volume are only a second copy of the moved ones.
pub const LAST_MOVE: &str = "coracle.dev/last-move";
/// The annotation that is `"true"` on a volume which was provisioned for a pod's generic ephemeral
/// volume.
///
/// The volume needs its own mark, because its claim is gone by the time that its files are
/// released.
pub const EPHEMERAL: &str = "coracle.dev/ephemeral";
/// The annotation that names a moved volume's former node, until that node has removed the old
/// directory.
pub const MOVED_FROM: &str = "coracle.dev/moved-from";
/// The annotation on a local volume that was created for a restore. No pod starts with the volume
/// until a restore has filled it. A new volume inherits the annotation from its claim, so it is
/// protected from the start.
pub const RESTORE_PENDING: &str = "coracle.dev/restore-pending";
/// The annotation on a volume whose place a restore is about to give to a new one. Its nodes then
/// keep its files as replaced, and not as deleted.
pub const REPLACED: &str = "coracle.dev/replaced";
/// The namespace of the claims through which a restore fills new volumes, and the prefix of their
/// names. No tenant can touch them there, and no quota counts them.
pub const STAGING_NAMESPACE: &str = "kube-system";
pub const STAGING_PREFIX: &str = "coracle-restore-";
/// The key in a replicated volume's `volumeAttributes` that names the node whose local directory
/// still has the files. Only such a volume can become a local one again.
pub const CONVERTING_FROM: &str = "convertingFrom";
/// The claim annotation that names the node that the scheduler chose for the claim's first pod.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The annotation that names the provisioner that created a volume.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The annotation that marks a binding as made by the control plane rather than by a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The finalizer that holds a claim while a pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// The condition of a database's claim that was deleted while pods used it. Such a claim stays for
/// as long as their workload does.
pub const DELETED_IN_USE: &str = "DeletedInUse";
/// The finalizer that holds a volume while it is bound.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The provisioner of a class that only groups existing volumes.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// A request to put a local volume's files on a node, or to have a node fill a replicated volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Move {
    /// Distinguishes this request from earlier ones, and names the upload or the kept files of a
    /// restore. It consists of 1 to 64 letters and digits.
    pub id: String,
    /// The destination node, which carries out the move.
    pub to: String,
    /// Whether the files come from an upload to that node rather than from the volume's current
    /// node.
    pub restores: bool,
    /// Whether a local volume becomes a replicated one. `to` is then its own node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub converts: bool,
    /// Whether the node may delete pods that no controller replaces.
    pub force: bool,
}

/// Attributes that the API server stores beside objects, so that readers need not decode them.
pub mod attribute {
    /// On a pod: the names of its claims, separated by commas.
    pub const CLAIMS: &str = "claims";
    /// On a volume, indexed: the `namespace/name` of its claim, or empty if the volume is free.
    pub const CLAIM: &str = "claim";
    /// On a local volume, indexed: the name of its node.
    pub const NODE: &str = "node";
    /// On a claim, indexed: the name of its volume, or empty if the claim is unbound.
    pub const VOLUME: &str = "volume";
}

/// Returns the name of the claim that an item of a pod's `spec.volumes` uses. This includes generic
/// ephemeral volumes.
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

/// Whether a value of [`attribute::CLAIM`] names a claim through which a restore fills a volume.
pub fn is_staging(claim: &str) -> bool {
    claim.split_once('/').is_some_and(|(namespace, name)| {
        namespace == STAGING_NAMESPACE && name.starts_with(STAGING_PREFIX)
    })
}

/// Returns the storage class of a claim or volume. An empty name explicitly requests no class,
/// while `None` leaves the choice to the cluster.
pub fn class_name(object: &Value) -> Option<&str> {
    // As in Kubernetes, the deprecated annotation takes precedence over the field.
    let annotated = object["metadata"]["annotations"][BETA_STORAGE_CLASS_ANNOTATION].as_str();
    annotated.or_else(|| object["spec"]["storageClassName"].as_str())
}

/// Gives a new claim a replicated volume, whatever class its `spec` names. That field is immutable,
/// so it must stay as the manifest of a converted claim has it.
pub fn provision_replicated(claim: &mut Value) {
    claim["metadata"]["annotations"][BETA_STORAGE_CLASS_ANNOTATION] = REPLICATED_CLASS.into();
}

/// Returns the key of a claim's or volume's storage class. Its name is empty if there is no class.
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
    // `min_by_key` keeps the first of equally new classes, whereas `max_by_key` would keep the
    // last.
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
        let holds = |requested: TopologySelectorLabelRequirement<'_>| {
            labels
                .get(requested.key())
                .is_some_and(|label| requested.values().any(|value| value == label))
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

    /// Whether the claim holds a database, which pods reach through an interface and never mount.
    pub fn is_database(self) -> bool {
        self.metadata().annotations().get(DATABASE) == Some("true")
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

    /// The node of a local volume, or `None` for a volume of any other driver.
    pub fn local_node(self) -> Option<&'a str> {
        let source = self.spec().csi();
        source
            .volume_attributes()
            .get("node")
            .filter(|_| source.driver() == LOCAL_DRIVER)
    }

    /// The `volumeHandle` of a replicated volume, or `None` for a volume of any other driver.
    pub fn replicated_handle(self) -> Option<&'a str> {
        let source = self.spec().csi();
        (source.driver() == REPLICATED_DRIVER).then(|| source.volume_handle())
    }

    /// Whether Coracle stores the volume's files, and so may resize and delete them.
    pub fn is_managed(self) -> bool {
        self.local_node().is_some() || self.replicated_handle().is_some()
    }

    /// The node of the local volume that is being converted to this replicated one.
    pub fn converting_from(self) -> Option<&'a str> {
        self.replicated_handle()?;
        self.spec().csi().volume_attributes().get(CONVERTING_FROM)
    }

    /// Whether this replicated volume began as a local one, whose class it still names.
    pub fn was_converted(self) -> bool {
        let provisioner = self.metadata().annotations().get(PROVISIONED_BY);
        self.replicated_handle().is_some() && provisioner == Some(LOCAL_DRIVER)
    }

    /// The volume's pending move, if it has a valid one.
    pub fn pending_move(self) -> Option<Move> {
        serde_json::from_str(self.metadata().annotations().get(MOVE)?).ok()
    }

    /// The last move, restore or conversion that has succeeded.
    pub fn last_move(self) -> Option<Move> {
        serde_json::from_str(self.metadata().annotations().get(LAST_MOVE)?).ok()
    }

    /// Whether the volume was provisioned for a generic ephemeral volume, and ends with its pod.
    pub fn is_ephemeral(self) -> bool {
        self.metadata().annotations().get(EPHEMERAL) == Some("true")
            && self.spec().persistent_volume_reclaim_policy() == "Delete"
    }

    /// Whether the volume is empty because the restore that it was created for has not succeeded
    /// yet.
    pub fn awaits_restore(self) -> bool {
        let annotations = self.metadata().annotations();
        // No pod may start with the volume in the moment before the leader has migrated it.
        annotations.get(RESTORE_PENDING).is_some()
            || annotations.get(migration::AWAITS_RESTORE).is_some()
    }

    /// Explains why no pod may start with the volume right now. The message completes a sentence
    /// whose subject is the volume or its claim.
    pub fn unavailable_reason(self) -> Option<String> {
        if let Some(order) = self.pending_move() {
            return Some(if order.converts {
                "is being converted to a replicated one".to_owned()
            } else if self.replicated_handle().is_some() {
                "is being restored from a backup".to_owned()
            } else {
                format!("is being moved to node {:?}", order.to)
            });
        }
        if let Some(node) = self.converting_from() {
            return Some(format!("waits for node {node:?} to end its conversion"));
        }
        self.awaits_restore()
            .then(|| "is empty, and waits for `coracle volume restore` to succeed".to_owned())
    }

    /// Whether `spec.claimRef` refers to this claim rather than to an earlier one with the same
    /// name.
    pub fn is_reserved_for(self, claim: PersistentVolumeClaim<'_>) -> bool {
        let reference = self.spec().claim_ref();
        let metadata = claim.metadata();
        // A reference without a UID, as a user writes it to pre-bind a volume, matches any claim
        // with that name.
        (reference.namespace(), reference.name()) == (metadata.namespace(), metadata.name())
            && ["", metadata.uid()].contains(&reference.uid())
    }

    /// Returns Kubernetes' message if the volume cannot serve a claim. The claim's selector is
    /// checked separately, by [`offers`].
    pub fn mismatch(self, claim: PersistentVolumeClaim<'_>) -> Option<&'static str> {
        let requested = claim.spec();
        let offered = self.spec();
        let differ = |one: Option<&str>, other: Option<&str>| {
            one.unwrap_or_default() != other.unwrap_or_default()
        };
        let attributes_differ = differ(
            requested.volume_attributes_class_name(),
            offered.volume_attributes_class_name(),
        );
        let lacks_mode = requested
            .access_modes()
            .any(|mode| offered.access_modes().all(|own| own != mode));
        let reasons = [
            (
                self.metadata().is_terminating(),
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
                differ(requested.volume_mode(), offered.volume_mode()),
                "incompatible volumeMode",
            ),
            (lacks_mode, "incompatible accessMode"),
        ];
        reasons
            .into_iter()
            .find_map(|(holds, message)| holds.then_some(message))
    }

    /// The merge patch that reserves the volume for a claim.
    pub fn reservation(self, claim: PersistentVolumeClaim<'_>) -> Value {
        let metadata = claim.metadata();
        let mut patch = json!({"spec": {"claimRef": {
            "kind": "PersistentVolumeClaim", "apiVersion": "v1", "namespace": metadata.namespace(), "name": metadata.name(),
            "uid": metadata.uid(), "resourceVersion": metadata.resource_version(),
        }}});
        // Mark the binding as the controller's only if the volume had no `claimRef`. An existing
        // reference may be a user's pre-binding, and must keep that origin.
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

/// Returns the free volumes that can serve a claim, best first. Volumes with fewer access modes are
/// preferred, then smaller ones.
pub fn offers(
    claim: PersistentVolumeClaim<'_>,
    free: impl Iterator<Item = Decoded>,
) -> Vec<Decoded> {
    let selector = match claim.spec().selector() {
        // Unlike in most specs, an absent selector here matches everything.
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
    found.order_by_key(|(_, volume)| {
        let volume = PersistentVolume(volume);
        (volume.spec().access_modes().len(), volume.capacity())
    });
    found
}

/// Returns the message for a pod whose local volume is unreachable. `state` completes the phrase
/// "which is".
pub fn unreachable_volume_message(claim: &str, node: &str, state: &str) -> String {
    format!("the volume of claim {claim:?} is on node {node:?}, which is {state}")
}
