//! The controllers' view of a Pod. It is kept small, because the leader holds one for every pod.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_api::cluster::quota::Usage;
use coracle_api::resources::PODS;
use coracle_api::typed::READY;
use coracle_api::well_known::MOVING_ANNOTATION;
use coracle_api::workload::pod::is_terminal;
use coracle_api::{DecodeError, Object, Uid};
use coracle_base::Timestamp;
use serde::{Deserialize, Deserializer};

/// The annotation with the cost of deleting a pod, relative to the others in its set.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Pod {
    metadata: PodMetadata,
    pub(crate) spec: PodSpec,
    pub(crate) status: PodStatus,
    #[serde(skip)]
    usage: OnceLock<Arc<Usage>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PodMetadata {
    #[serde(deserialize_with = "nullable")]
    annotations: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) node_name: String,
    pub(crate) hostname: String,
    pub(crate) subdomain: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) containers: Vec<Container>,
    #[serde(deserialize_with = "nullable")]
    pub(crate) init_containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Container {
    pub(crate) restart_policy: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) ports: Vec<ContainerPort>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerPort {
    pub(crate) name: String,
    #[serde(rename = "containerPort")]
    pub(crate) number: i64,
    pub(crate) protocol: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub(crate) phase: String,
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: String,
    /// The `Ready` condition.
    #[serde(rename = "conditions", deserialize_with = "ready")]
    ready: Option<Condition>,
    #[serde(deserialize_with = "nullable")]
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition {
    r#type: String,
    status: String,
    last_transition_time: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    restart_count: i64,
}

/// Null counts as absent, as everywhere in Kubernetes.
fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Deserializes only the `Ready` condition. The others would take up most of a cached pod's memory.
fn ready<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Condition>, D::Error> {
    let conditions: Vec<Condition> = nullable(deserializer)?;
    Ok(conditions
        .into_iter()
        .find(|condition| condition.r#type == READY))
}

impl Pod {
    /// Reads a stored pod.
    pub(crate) fn of(object: &Object) -> Result<Self, DecodeError> {
        Self::of_parts(object).map_or_else(|| object.decode(), Ok)
    }

    /// Decodes only the annotations, spec and status. This skips the managed fields, which are the
    /// largest part.
    fn of_parts(object: &Object) -> Option<Self> {
        let outline = object.outline();
        let text = |name: &str| std::str::from_utf8(outline.text(name)?).ok();
        let spec = text("spec")?;
        let status = text("status")?;
        let metadata = outline.child("metadata");
        let annotations = metadata
            .text("annotations")
            .map_or(Ok(BTreeMap::new()), serde_json::from_slice)
            .ok()?;
        Some(Self {
            metadata: PodMetadata { annotations },
            spec: serde_json::from_str(spec).ok()?,
            status: serde_json::from_str(status).ok()?,
            usage: OnceLock::new(),
        })
    }

    /// Whether the pod is in a terminal phase.
    pub(crate) fn is_terminal(&self) -> bool {
        is_terminal(&self.status.phase)
    }

    /// Whether the `Ready` condition is true.
    pub(crate) fn is_ready(&self) -> bool {
        self.status
            .ready
            .as_ref()
            .is_some_and(|condition| condition.status == "True")
    }

    /// Returns when the pod last became ready, if it is ready.
    pub(crate) fn ready_since(&self) -> Option<Timestamp> {
        let condition = self
            .status
            .ready
            .as_ref()
            .filter(|condition| condition.status == "True")?;
        Timestamp::parse(condition.last_transition_time.as_deref()?).ok()
    }

    /// Returns when the pod counts as available, after being continuously ready for `min_ready`.
    /// Returns `None` while it is not ready.
    pub(crate) fn available_at(&self, min_ready: Duration) -> Option<Timestamp> {
        match self.ready_since() {
            Some(since) => Some(since + min_ready),
            // Without a transition time, the pod is available only if there is nothing to wait for.
            None if self.is_ready() && min_ready.is_zero() => Some(Timestamp::EPOCH),
            None => None,
        }
    }

    /// Returns the highest restart count among the pod's containers.
    pub(crate) fn restarts(&self) -> i64 {
        self.status
            .container_statuses
            .iter()
            .map(|status| status.restart_count)
            .max()
            .unwrap_or(0)
    }

    /// Returns the number in an annotation, if it is between 0 and `i32::MAX`.
    pub(crate) fn annotated_number(&self, name: &str) -> Option<i64> {
        self.metadata
            .annotations
            .get(name)?
            .parse::<i32>()
            .ok()
            .filter(|number| *number >= 0)
            .map(i64::from)
    }

    /// Returns the pod's deletion cost, or zero if the annotation is absent or not a number.
    pub(crate) fn deletion_cost(&self) -> i64 {
        self.metadata
            .annotations
            .get(DELETION_COST)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    }
}

/// A pod: its object and its decoded view.
#[derive(Clone, Debug)]
pub(crate) struct PodEntry {
    pub(crate) object: Arc<Object>,
    pub(crate) pod: Arc<Pod>,
}

/// The purpose of the extra pod that a ReplicaSet creates for a moving pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Move {
    /// The old pod is deleted once the extra one is available.
    Replacement,
    /// The extra pod is deleted again if the old one's node returns.
    StandIn,
}

impl Move {
    /// Reads the [`MOVING_ANNOTATION`] of the pod with this UID.
    pub(crate) fn of_mark(mark: &str, pod: &Uid) -> Option<Self> {
        let suffix = mark.strip_prefix(pod.as_str())?;
        let mut kinds = [Self::Replacement, Self::StandIn].into_iter();
        kinds.find(|kind| kind.suffix() == suffix)
    }

    /// What follows the pod's UID in its [`MOVING_ANNOTATION`].
    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Self::Replacement => "",
            Self::StandIn => "/stand-in",
        }
    }
}

impl PodEntry {
    /// Returns the pod's quota usage, which is computed on first use.
    pub(crate) fn usage(&self) -> Arc<Usage> {
        Arc::clone(
            self.pod
                .usage
                .get_or_init(|| Arc::new(Usage::of(&PODS, &self.object.value(None)))),
        )
    }

    /// Whether the pod has neither terminated nor been deleted.
    pub(crate) fn is_active(&self) -> bool {
        !self.is_terminating() && !self.pod.is_terminal()
    }

    /// Whether the pod has been ready for at least `min_ready`.
    pub(crate) fn is_available(&self, min_ready: Duration, now: Timestamp) -> bool {
        self.pod.available_at(min_ready).is_some_and(|at| at <= now)
    }

    /// Returns the kind of move that the pod is marked for, or `None` if it has no mark or is no
    /// longer active.
    fn pending_move(&self) -> Option<Move> {
        let mark = self.pod.metadata.annotations.get(MOVING_ANNOTATION)?;
        Move::of_mark(mark, self.uid()?).filter(|_| self.is_active())
    }

    /// Whether the pod is active, and gets a replacement or a stand-in on another node.
    pub(crate) fn is_moving(&self) -> bool {
        self.pending_move().is_some()
    }

    /// Whether the pod is active, and another one stands in for it or is about to.
    pub(crate) fn has_stand_in(&self) -> bool {
        self.pending_move() == Some(Move::StandIn)
    }

    /// Whether the pod is being deleted.
    pub(crate) fn is_terminating(&self) -> bool {
        self.object.is_terminating()
    }

    pub(crate) fn uid(&self) -> Option<&Uid> {
        self.object.metadata().uid.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::{Attributes, Revision};
    use serde_json::json;

    use super::*;
    use crate::testing::key_of;

    #[test]
    fn a_pod_reads_the_same_in_parts_as_in_full() {
        for volume in [
            json!({}),
            json!({"metadata": {}, "spec": {"nodeName": "other"}}),
        ] {
            let value = json!({
                "metadata": {"name": "p", "annotations": {"a": "1"}, "labels": {"annotations": "b"}},
                "spec": {"nodeName": "n", "volumes": [volume]},
                "status": {"conditions": [{"type": "Ready", "status": "True"}], "message": r#","status":{"#},
            });
            let object = Object::new(key_of("pod/p"), Revision(1), value, Attributes::new());
            assert!(Pod::of_parts(&object).is_some());
            assert_eq!(
                format!("{:?}", Pod::of(&object)),
                format!("{:?}", object.decode::<Pod>())
            );
        }
    }
}
