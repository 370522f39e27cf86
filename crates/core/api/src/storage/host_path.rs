//! The record of where a workload has written to a `hostPath`.
//!
//! Such a directory is empty on any other machine, and nothing in a new pod says where its
//! predecessor ran. So a controller records the nodes on the workload, and the scheduler reads them.

use std::collections::BTreeSet;

use super::data::{PodData, Source};
use crate::typed::{AnyObject, Pod};
use crate::{Fields, Object};

/// The annotation of a workload with the names of the nodes, separated by commas.
pub const NODES_ANNOTATION: &str = "coracle.dev/host-path-nodes";

/// Rules out most objects without decoding them.
pub fn is_mentioned(object: &Object) -> bool {
    str::from_utf8(object.body()).is_ok_and(|body| body.contains(r#""hostPath":"#))
}

/// Whether a pod keeps data in a `hostPath`. That of a DaemonSet is meant to exist on every node.
pub fn holds_data(pod: &Object) -> bool {
    let owner = pod.metadata().controller();
    if owner.is_none_or(|owner| owner.kind == "DaemonSet") || !is_mentioned(pod) {
        return false;
    }
    let data = PodData::of(Pod(&pod.value(None)), |_| None);
    let mut volumes = data.lasting();
    volumes.any(|volume| matches!(volume.source, Source::HostPath(_)))
}

/// Returns the nodes that are recorded on a workload.
pub fn recorded_nodes(workload: &Object) -> BTreeSet<String> {
    const ANNOTATIONS: Fields = Fields::Only(&[("annotations", Fields::All)]);
    let head = workload.fields(Fields::Only(&[("metadata", ANNOTATIONS)]));
    let annotations = AnyObject(&head).metadata().annotations();
    let names = annotations.get(NODES_ANNOTATION).unwrap_or_default();
    names.split_terminator(',').map(str::to_owned).collect()
}
