//! The scheduler's decisions, and the events and pod conditions that report them.

use coracle_api::events::EventType;
use coracle_api::typed::{Condition, Pod};
use coracle_api::{Fields, Object, ObjectKey, Uid};
use coracle_base::Now;
use coracle_store::View;
use serde_json::{Value, json};

use crate::SchedulerEvent;

/// A pod to preempt in order to make room for another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    pub pod: ObjectKey,
    /// Distinguishes the victim from a later pod with the same name.
    pub uid: Uid,
}

/// A decision about a pod. The outcome of each must be reported to [`crate::Scheduler::finished`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Bind the pod to a node. The scheduler assumes that it is placed there unless the binding is
    /// rejected.
    Bind {
        pod: ObjectKey,
        uid: Uid,
        node: String,
    },
    /// Tie the pod's claims to the chosen node. The pod keeps its place there, and is scheduled
    /// again when the claims change.
    Reserve {
        pod: ObjectKey,
        uid: Uid,
        /// Merge patches for claims and volumes. Empty while an earlier reservation is still taking
        /// effect.
        patches: Vec<(ObjectKey, Value)>,
    },
    /// The pod cannot be placed now. The scheduler retries when something relevant changes.
    Unschedulable {
        pod: ObjectKey,
        uid: Uid,
        /// The reason, as reported in the condition and the event.
        message: String,
        /// The node that is reserved for the pod while the victims terminate.
        nominated: Option<String>,
        /// The pods to delete so that this one fits on the nominated node.
        victims: Vec<Victim>,
    },
}

/// The fields to read of a pod before writing its status.
const STATUS: Fields = Fields::Only(&[("status", Fields::All)]);

impl Decision {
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

    /// Returns the event to record when the API server rejects a write for this decision with the
    /// message `cause`.
    pub fn refusal(&self, cause: &str) -> SchedulerEvent {
        // Events that differ only in their message are merged into one series, so a rejection needs
        // a different action from `Unschedulable`.
        let (action, message) = match self {
            Self::Bind { .. } => (
                "Binding",
                format!("running Bind plugin \"DefaultBinder\": {cause}"),
            ),
            Self::Reserve { .. } => (
                "Binding",
                format!("running PreBind plugin \"VolumeBinding\": {cause}"),
            ),
            Self::Unschedulable { victims, .. } if !victims.is_empty() => {
                ("Preempting", format!("preemption: {cause}"))
            }
            Self::Unschedulable { .. } => {
                ("Updating", format!("updating the pod's status: {cause}"))
            }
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

    /// Returns the merge patch that records the message of [`Self::refusal`] in the pod's `status`,
    /// or `None` if the pod is unschedulable or already bound.
    pub fn error_patch(&self, view: &View, message: &str, now: Now) -> Option<Value> {
        let pod = view
            .object(self.pod())
            .filter(|pod| pod.metadata().uid.as_ref() == Some(self.uid()))?;
        let applies = !matches!(self, Self::Unschedulable { .. })
            && pod.attribute("spec.nodeName").is_empty();
        applies.then(|| Self::unscheduled_patch(pod, "SchedulerError", message, None, now))?
    }

    /// Returns the merge patch that records in the pod's `status` why it is pending. Returns `None`
    /// for other decisions, or if the status is already up to date.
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
        let mut desired = json!({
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
        // A new reason or message is not a transition, so keep the old time.
        if let Some(old) = old.map(|index| conditions.remove(index))
            && Condition(&old).status() == "False"
        {
            desired["lastTransitionTime"] = old["lastTransitionTime"].clone();
        }
        conditions.push(desired);
        let status = Pod(&value).status();
        if status.conditions().json() == conditions
            && status.nominated_node_name() == nominated.unwrap_or_default()
        {
            return None;
        }
        // A merge patch replaces the whole list of conditions. The resource version keeps it from
        // overwriting a concurrent change.
        let version = object.revision().to_string();
        Some(json!({
            "metadata": {"uid": object.metadata().uid.as_ref().map(Uid::as_str), "resourceVersion": version},
            "status": {"conditions": conditions, "nominatedNodeName": nominated},
        }))
    }

    /// Returns the merge patch that marks a victim as a disruption target before it is deleted.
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
