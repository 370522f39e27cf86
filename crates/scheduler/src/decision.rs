//! The scheduler's decisions and their reports: events and the pod's condition.

use coracle_api::events::EventType;
use coracle_api::typed::{Condition, Pod};
use coracle_api::{Fields, Object, ObjectKey, Uid};
use coracle_base::Now;
use coracle_store::View;
use serde_json::{Value, json};

use crate::SchedulerEvent;

/// A pod that must go to make room.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// Its key.
    pub pod: ObjectKey,
    /// Its uid: a successor of the same name is no victim.
    pub uid: Uid,
}

/// A decision about a pod. Each must be answered with [`crate::Scheduler::finished`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Bind it. Until that is refused, the scheduler counts it as placed.
    Bind {
        /// The pod.
        pod: ObjectKey,
        /// Its uid.
        uid: Uid,
        /// The node.
        node: String,
    },
    /// Tie its claims to the chosen node. The pod keeps its place there, and is decided on again
    /// when the claims change.
    Reserve {
        /// The pod.
        pod: ObjectKey,
        /// Its uid.
        uid: Uid,
        /// Merge patches of claims and volumes; none while an earlier reservation takes effect.
        patches: Vec<(ObjectKey, Value)>,
    },
    /// It cannot be placed now; the scheduler tries again when something relevant changes.
    Unschedulable {
        /// The pod.
        pod: ObjectKey,
        /// Its uid.
        uid: Uid,
        /// Why, as the condition and the event say it.
        message: String,
        /// The node that is kept for it while the victims go.
        nominated: Option<String>,
        /// Pods to delete so that it fits on that node.
        victims: Vec<Victim>,
    },
}

/// The fields to read of a pod before writing its status.
const STATUS: Fields = Fields::Only(&[("status", Fields::All)]);

impl Decision {
    /// The pod that it is about.
    pub fn pod(&self) -> &ObjectKey {
        match self {
            Self::Bind { pod, .. }
            | Self::Reserve { pod, .. }
            | Self::Unschedulable { pod, .. } => pod,
        }
    }

    fn uid(&self) -> &Uid {
        match self {
            Self::Bind { uid, .. }
            | Self::Reserve { uid, .. }
            | Self::Unschedulable { uid, .. } => uid,
        }
    }

    /// The events to record (as `default-scheduler`) once the decision is carried out.
    pub fn events(&self) -> Vec<SchedulerEvent> {
        let event = |event_type, reason, action, message| SchedulerEvent {
            pod: self.pod().clone(),
            uid: self.uid().clone(),
            related: None,
            event_type,
            reason,
            action,
            message,
        };
        match self {
            Self::Bind { pod, node, .. } => {
                let message = format!(
                    "Successfully assigned {}/{} to {node}",
                    pod.namespace, pod.name
                );
                vec![event(EventType::Normal, "Scheduled", "Binding", message)]
            }
            Self::Reserve { .. } => Vec::new(),
            Self::Unschedulable {
                pod,
                uid,
                message,
                nominated,
                victims,
            } => {
                let failed = event(
                    EventType::Warning,
                    "FailedScheduling",
                    "Scheduling",
                    message.clone(),
                );
                let node = nominated.as_deref().unwrap_or_default();
                let preempted = victims.iter().map(|victim| SchedulerEvent {
                    pod: victim.pod.clone(),
                    uid: victim.uid.clone(),
                    related: Some((pod.clone(), uid.clone())),
                    event_type: EventType::Normal,
                    reason: "Preempted",
                    action: "Preempting",
                    message: format!("Preempted by pod {uid} on node {node}"),
                });
                std::iter::once(failed).chain(preempted).collect()
            }
        }
    }

    /// The event about a write of this decision that the API server refused with the message `why`.
    pub fn refusal(&self, why: &str) -> SchedulerEvent {
        // Events that differ only in their message count as one series, so a refusal has another
        // action than `Unschedulable`.
        let (action, message) = match self {
            Self::Bind { .. } => (
                "Binding",
                format!("running Bind plugin \"DefaultBinder\": {why}"),
            ),
            Self::Reserve { .. } => (
                "Binding",
                format!("running PreBind plugin \"VolumeBinding\": {why}"),
            ),
            Self::Unschedulable { victims, .. } if !victims.is_empty() => {
                ("Preempting", format!("preemption: {why}"))
            }
            Self::Unschedulable { .. } => ("Updating", format!("updating the pod's status: {why}")),
        };
        let pod = self.pod().clone();
        let uid = self.uid().clone();
        SchedulerEvent {
            pod,
            uid,
            related: None,
            event_type: EventType::Warning,
            reason: "FailedScheduling",
            action,
            message,
        }
    }

    /// The merge patch of the pod's `status` with the message of [`Self::refusal`]; `None` for a
    /// pod that is unschedulable or bound.
    pub fn error_patch(&self, view: &View, message: &str, now: Now) -> Option<Value> {
        let pod = view
            .object(self.pod())
            .filter(|pod| pod.metadata().uid.as_ref() == Some(self.uid()))?;
        let applies = !matches!(self, Self::Unschedulable { .. })
            && pod.attribute("spec.nodeName").is_empty();
        applies.then(|| Self::unscheduled_patch(pod, "SchedulerError", message, None, now))?
    }

    /// The merge patch of the pod's `status` that says why it waits; `None` for a binding, or when
    /// the status says so already.
    pub fn status_patch(&self, view: &View, now: Now) -> Option<Value> {
        let Self::Unschedulable {
            pod,
            message,
            nominated,
            ..
        } = self
        else {
            return None;
        };
        Self::unscheduled_patch(
            view.object(pod)?,
            "Unschedulable",
            message,
            nominated.as_deref(),
            now,
        )
    }

    fn unscheduled_patch(
        object: &Object,
        reason: &str,
        message: &str,
        nominated: Option<&str>,
        now: Now,
    ) -> Option<Value> {
        let value = object.fields(STATUS);
        let mut conditions = Pod(&value).status().conditions().json().to_vec();
        let mut wanted = json!({
            "type": "PodScheduled",
            "observedGeneration": object.metadata().generation,
            "status": "False",
            "lastProbeTime": null,
            "lastTransitionTime": now.wall.rfc3339(),
            "reason": reason,
            "message": message,
        });
        let old = conditions
            .iter()
            .position(|condition| Condition(condition).r#type() == "PodScheduled");
        if let Some(old) = old.map(|index| conditions.remove(index))
            && Condition(&old).status() == "False"
        {
            wanted["lastTransitionTime"] = old["lastTransitionTime"].clone();
        }
        conditions.push(wanted);
        let status = Pod(&value).status();
        if status.conditions().json() == conditions
            && status.nominated_node_name() == nominated.unwrap_or_default()
        {
            return None;
        }
        let version = object.revision().to_string();
        Some(json!({
            "metadata": {"uid": object.metadata().uid.as_ref().map(Uid::as_str), "resourceVersion": version},
            "status": {"conditions": conditions, "nominatedNodeName": nominated},
        }))
    }

    /// The merge patch of a victim's `status` before it is deleted.
    pub fn victim_patch(view: &View, victim: &Victim, now: Now) -> Option<Value> {
        let object = view.object(&victim.pod)?;
        let value = object.fields(STATUS);
        let mut conditions = Pod(&value).status().conditions().json().to_vec();
        conditions.retain(|condition| Condition(condition).r#type() != "DisruptionTarget");
        conditions.push(json!({
            "type": "DisruptionTarget",
            "status": "True",
            "lastTransitionTime": now.wall.rfc3339(),
            "reason": "PreemptionByScheduler",
            "message": "default-scheduler: preempting to accommodate a higher priority pod",
        }));
        let version = object.revision().to_string();
        let metadata = json!({"uid": victim.uid.as_str(), "resourceVersion": version});
        Some(json!({"metadata": metadata, "status": {"conditions": conditions}}))
    }
}
