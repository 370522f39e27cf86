//! Annotations and patches for Deployments that scale to zero while no client connects to them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Value, json};

use crate::selector::Labels as _;
use crate::typed::StringMap;
use crate::{Object, ObjectKey, Uid};

/// The controller's name in Events, in managed fields and as a user.
pub const COMPONENT: &str = "scale-to-zero";
/// The path at which the leader's driver serves [`IdleTimes`] to its controller. Clients cannot
/// read it.
pub const IDLE_TIMES_PATH: &str = "/coracle/v1/idle-times";
/// The annotation in which the user sets how long a Deployment may go without a connection before
/// it stops. Parsed by [`idle_time`].
pub const ANNOTATION: &str = "coracle.dev/scale-to-zero";
/// Coracle's annotation on a stopped Deployment: the replicas that the next connection restores.
pub const STOPPED_REPLICAS: &str = "coracle.dev/stopped-replicas";

/// The value of [`ANNOTATION`] is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a duration from 1s to 24h, such as 30s or 5m")]
pub struct ParseIdleTimeError;

/// Parses the value of [`ANNOTATION`].
///
/// # Errors
///
/// Fails unless the value is a duration from one second to one day.
pub fn idle_time(text: &str) -> Result<Duration, ParseIdleTimeError> {
    let time = text
        .parse::<jiff::SignedDuration>()
        .ok()
        .and_then(|time| Duration::try_from(time).ok());
    time.filter(|time| (Duration::from_secs(1)..=Duration::from_hours(24)).contains(time))
        .ok_or(ParseIdleTimeError)
}

/// The time since each Service's last connection on any member, keyed by namespace and name.
/// Services that have had no connections are absent.
pub type IdleTimes = BTreeMap<String, BTreeMap<String, Duration>>;

/// A Deployment that has opted in to scaling to zero.
#[derive(Debug)]
pub struct Scaled {
    /// The key that identifies the Deployment in the store.
    pub key: ObjectKey,
    /// The UID, which tells this Deployment from a later one with the same name.
    pub uid: Uid,
    /// How long the Deployment may go without a connection before it stops.
    pub idle_time: Duration,
    /// The value of `spec.replicas`, which is 0 while the Deployment is stopped.
    pub replicas: i64,
    /// The number of replicas to restore on a start. It is at least 1.
    pub stopped_replicas: i32,
    /// Whether the Deployment is stopped, or has more pods that will become ready.
    pub expects_pods: bool,
    generation: i64,
    pod_labels: Value,
}

impl Scaled {
    /// Reads a Deployment. Returns `None` if it is being deleted or is not annotated.
    pub fn of(object: &Object) -> Option<Self> {
        // Search the raw metadata first: few Deployments have the annotation, and connections wait
        // while this function decodes.
        let is_live = object.metadata().deletion_timestamp.is_none();
        str::from_utf8(object.metadata_json())
            .ok()
            .filter(|_| is_live)?
            .find(ANNOTATION)?;
        let value = object.value(None);
        let annotation = |name: &str| value["metadata"]["annotations"][name].as_str();
        let status = |name: &str| value["status"][name].as_i64().unwrap_or(0);
        let replicas = value["spec"]["replicas"].as_i64()?;
        let generation = object.metadata().generation;
        Some(Self {
            idle_time: idle_time(annotation(ANNOTATION)?).ok()?,
            key: object.key().clone(),
            uid: object.metadata().uid.clone()?,
            generation,
            replicas,
            stopped_replicas: annotation(STOPPED_REPLICAS)
                .and_then(|text| text.parse().ok())
                .unwrap_or(1)
                .max(1),
            expects_pods: replicas == 0
                || status("readyReplicas") < replicas
                || status("observedGeneration") < generation,
            pod_labels: value["spec"]["template"]["metadata"]["labels"].clone(),
        })
    }

    /// Whether the object still has this spec and these annotations.
    pub fn is_current(&self, object: &Object) -> bool {
        object.metadata().uid.as_ref() == Some(&self.uid)
            && object.metadata().generation == self.generation
    }

    /// Whether a Service in the same namespace selects the Deployment's pods. A headless Service
    /// does not count, because its clients connect to the pods directly.
    pub fn is_behind(&self, service: &Value) -> bool {
        let selector = StringMap(&service["spec"]["selector"]);
        !selector.is_empty()
            && StringMap(&self.pod_labels).has_all(selector.entries())
            && service["spec"]["clusterIP"]
                .as_str()
                .is_some_and(|address| address.parse::<IpAddr>().is_ok())
    }

    /// Returns the JSON patch that sets the replicas. The patch fails if the spec or the
    /// annotations have changed, but not if only the status has.
    pub fn patch(&self, replicas: i32) -> Value {
        let note = format!(
            "/metadata/annotations/{}",
            STOPPED_REPLICAS.replace('/', "~1")
        );
        let mut patch = vec![
            json!({"op": "test", "path": "/metadata/uid", "value": self.uid.as_str()}),
            json!({"op": "test", "path": "/metadata/generation", "value": self.generation}),
            json!({"op": "add", "path": "/spec/replicas", "value": replicas}),
            // A start removes the annotation, but a JSON patch fails if it removes an absent field.
            // So add the annotation first in either case.
            json!({"op": "add", "path": note, "value": self.replicas.to_string()}),
        ];
        patch.extend((replicas > 0).then(|| json!({"op": "remove", "path": note})));
        patch.into()
    }
}
