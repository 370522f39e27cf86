//! A replicated volume in the Kubernetes API: the annotations of its PersistentVolume, and what the
//! placement rules need to know about Nodes.

mod example;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::storage::{
    DIRECTORY, FEATURE_REPLICATED_VOLUMES, MOVE, MOVE_FAILED, MOVED_FROM, PLACEMENT,
    RELEASE_COPIES, RESTORE_PENDING, attribute,
};
use coracle_api::typed::{Node, PersistentVolume};
use coracle_api::well_known::WORKER_ROLE;
use coracle_api::workload::pod::is_declared;
use coracle_api::{Fields, Object};
use coracle_base::Collect as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::placement::{Demand, NodeState, Observed, Pause, Placement, Report};

/// The prefix of the annotations that hold the nodes' reports. Each node has its own, so that their
/// merge patches never conflict.
const REPORT_PREFIX: &str = "report.coracle.dev/";
/// The name that a placement uses for a node that a recovery is renaming, until the new name is
/// known. No real Node can have this name.
const RENAMED_NODE: &str = "(recovered)";
/// The fields of a PersistentVolume that [`ReplicatedVolume::of`] reads.
const VOLUME: Fields = Fields::Only(&[
    ("metadata", Fields::Only(&[("annotations", Fields::All)])),
    ("spec", Fields::Only(&[("csi", Fields::All)])),
]);
/// The fields of a Node that [`NodeState::of`] reads.
const NODE: Fields = Fields::Only(&[
    (
        "metadata",
        Fields::Only(&[
            (
                "annotations",
                Fields::Only(&[(RELEASE_COPIES, Fields::All)]),
            ),
            ("creationTimestamp", Fields::All),
            ("labels", Fields::All),
        ]),
    ),
    ("spec", Fields::All),
    (
        "status",
        Fields::Only(&[
            ("conditions", Fields::All),
            ("declaredFeatures", Fields::All),
        ]),
    ),
]);

/// A PersistentVolume of the driver `replicated.coracle.dev`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedVolume {
    /// `spec.csi.volumeHandle`, which equals the volume's name.
    pub handle: String,
    /// The default until the controller has placed the first copies.
    pub placement: Placement,
    /// The latest report of each node, by its name.
    pub reports: BTreeMap<String, Report>,
}

/// The value of a report's annotation.
#[derive(Serialize, Deserialize)]
struct NodeReport {
    node: String,
    report: Report,
}

impl ReplicatedVolume {
    /// Reads a PersistentVolume. Returns `None` if it belongs to another driver, or if its
    /// placement cannot be read.
    ///
    /// An unreadable placement must not be treated as that of a new volume, because the existing
    /// copies would then be discarded.
    pub fn of(volume: PersistentVolume<'_>) -> Option<Self> {
        let handle = volume.replicated_handle()?.to_owned();
        let annotations = &volume.json()["metadata"]["annotations"];
        let placement = match annotations[PLACEMENT].as_str() {
            Some(text) => serde_json::from_str(text).ok()?,
            None => Placement::default(),
        };
        let reports = annotations
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, _)| key.starts_with(REPORT_PREFIX))
            .filter_map(|(_, text)| serde_json::from_str::<NodeReport>(text.as_str()?).ok())
            .map(|entry| (entry.node, entry.report))
            .collect_map();
        Some(Self {
            handle,
            placement,
            reports,
        })
    }

    /// Like [`Self::of`], for a stored PersistentVolume.
    pub fn stored(volume: &Object) -> Option<Self> {
        // Only a local volume has the node attribute, so this rules one out without decoding it.
        if !volume.attribute(attribute::NODE).is_empty() {
            return None;
        }
        Self::of(PersistentVolume(&volume.fields(VOLUME)))
    }

    /// Returns the current epoch if this node is the writer.
    pub fn epoch_on(&self, node: &str) -> Option<u64> {
        (self.placement.writer_node() == Some(node)).then_some(self.placement.epoch)
    }

    /// Computes [`Placement::pause`] from the reports, treating the nodes in `unreachable` as not
    /// ready. It does not use the Nodes' conditions, which would lag by most of a minute.
    pub fn pause(&self, unreachable: &BTreeSet<String>) -> Option<Pause> {
        self.placement.pause(&self.observe(|node| {
            Some(NodeState {
                ready: !unreachable.contains(node),
                ..NodeState::default()
            })
        }))
    }

    /// Returns the placement in which `node` has the copies that [`release_node_name`] has marked,
    /// or `None` if there are none.
    pub fn adopted_by(&self, node: &str) -> Option<Placement> {
        renamed(&self.placement, RENAMED_NODE, node)
    }

    /// Returns the input of the placement rules, with only the nodes that have a copy, and without
    /// a demand. `node` looks up a node by its name.
    pub fn observe(&self, node: impl Fn(&str) -> Option<NodeState>) -> Observed {
        let copies = self.placement.copies.iter();
        Observed {
            nodes: copies
                .filter_map(|copy| Some((copy.node.clone(), node(&copy.node)?)))
                .collect_map(),
            reports: self.reports.clone(),
            demand: Demand::Nowhere,
        }
    }
}

impl NodeState {
    /// Reads a Node, and leaves [`Self::copies`] at zero. Returns `None` for a worker's node.
    pub fn of(node: Node<'_>) -> Option<Self> {
        if node.metadata().labels().get(WORKER_ROLE).is_some() {
            return None;
        }
        Some(Self {
            ready: node.is_ready(),
            suspect: node.is_suspect(),
            eligible: is_declared(node.json(), FEATURE_REPLICATED_VOLUMES)
                && !node.spec().unschedulable()
                && !node.has_disk_pressure(),
            leaving: node.metadata().annotations().get(RELEASE_COPIES) == Some("true"),
            copies: 0,
            joined: node.metadata().creation_timestamp(),
        })
    }

    /// Like [`Self::of`], for a stored Node.
    pub fn stored(node: &Object) -> Option<Self> {
        Self::of(Node(&node.fields(NODE)))
    }
}

/// Returns the merge patch of `metadata.annotations` that stores a placement.
pub fn placement_annotations(placement: &Placement) -> Value {
    json!({PLACEMENT: json!(placement).to_string()})
}

/// Returns the merge patch of `metadata.annotations` that stores or withdraws a node's report.
pub fn report_annotations(node: &str, report: Option<&Report>) -> Value {
    // A node's name can be too long for an annotation's key, so the key has a hash of it.
    let digest = blake3::hash(node.as_bytes()).to_hex();
    let key = format!("{REPORT_PREFIX}{}", &digest[..16]);
    let value = report.map(|report| {
        let entry = NodeReport {
            node: node.to_owned(),
            report: report.clone(),
        };
        json!(entry).to_string()
    });
    json!({key: value})
}

/// Resets a replicated volume to an empty one, which no pod can use until its files are imported.
/// This is only for a restored cluster, which has none of the old copies.
pub fn await_import(volume: &mut Value) {
    forget_placement(volume);
    if let Some(source) = volume["spec"]["csi"].as_object_mut() {
        // If the volume was being converted, this ends the conversion. The backup has its files.
        source.remove("volumeAttributes");
    }
    let annotations = &mut volume["metadata"]["annotations"];
    annotations[RESTORE_PENDING] = "true".into();
    if let Some(annotations) = annotations.as_object_mut() {
        for outdated in [DIRECTORY, MOVE, MOVE_FAILED, MOVED_FROM] {
            annotations.remove(outdated);
        }
    }
}

/// Resets the placement of a volume that has never had a writer, in a restored cluster. Returns
/// whether it did so.
///
/// The backup has no files for such a volume. Its old reports could still make a lost copy the
/// first writer, and the volume would then wait for that copy forever.
pub fn reset_if_unwritten(volume: &mut Value) -> bool {
    let replicated = ReplicatedVolume::of(PersistentVolume(volume));
    let is_unwritten = replicated.is_some_and(|it| it.placement.epoch == 0);
    if is_unwritten {
        forget_placement(volume);
    }
    is_unwritten
}

/// Removes the placement and the reports from a PersistentVolume.
fn forget_placement(volume: &mut Value) {
    if let Some(annotations) = volume["metadata"]["annotations"].as_object_mut() {
        annotations.retain(|key, _| key != PLACEMENT && !key.starts_with(REPORT_PREFIX));
    }
}

/// Marks the copies of a node that a recovery is about to rename, so that it can adopt them under
/// its next name. Returns whether the PersistentVolume has any.
///
/// This also removes all reports. They would make the lost copies look healthy for a moment, and
/// the node could be given an empty copy before it has adopted its own.
pub fn release_node_name(volume: &mut Value, node: &str) -> bool {
    let replicated = ReplicatedVolume::of(PersistentVolume(volume));
    let Some(placement) = replicated.and_then(|it| renamed(&it.placement, node, RENAMED_NODE))
    else {
        return false;
    };
    forget_placement(volume);
    volume["metadata"]["annotations"][PLACEMENT] = json!(placement).to_string().into();
    true
}

/// Returns the placement with the node `from` renamed to `to`, or `None` if that node has no copy.
fn renamed(placement: &Placement, from: &str, to: &str) -> Option<Placement> {
    placement.copy_on(from)?;
    let mut next = placement.clone();
    next.generation = next.generation.saturating_add(1);
    for copy in next.copies.iter_mut().filter(|copy| copy.node == from) {
        to.clone_into(&mut copy.node);
    }
    Some(next)
}

#[cfg(test)]
mod tests {
    use coracle_api::storage::REPLICATED_DRIVER;

    use super::*;
    use crate::placement::{CopyId, CopyState, Identity, StoreId};

    fn read(annotations: &Value) -> Option<ReplicatedVolume> {
        let csi = json!({"driver": REPLICATED_DRIVER, "volumeHandle": "v"});
        let volume = json!({"metadata": {"annotations": annotations}, "spec": {"csi": csi}});
        ReplicatedVolume::of(PersistentVolume(&volume))
    }

    #[test]
    fn a_report_is_found_under_the_name_of_its_node_however_long_that_is() {
        let node = "n".repeat(253);
        let identity = Identity {
            copy: CopyId(1),
            store: StoreId(u64::MAX),
        };
        let report = Report::new(identity, CopyState::Created);
        let volume = read(&report_annotations(&node, Some(&report))).unwrap();
        assert_eq!(volume.reports, BTreeMap::from([(node, report)]));
    }

    #[test]
    fn a_volume_with_an_unreadable_placement_is_not_taken_for_a_new_one() {
        assert_eq!(read(&json!({PLACEMENT: "{"})), None);
        assert_eq!(read(&json!({})).unwrap().placement, Placement::default());
    }
}
