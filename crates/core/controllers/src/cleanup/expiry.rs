//! Deletes expired objects: finished Jobs after `ttlSecondsAfterFinished`, old Events and old
//! CertificateSigningRequests.

use std::time::Duration;

use coracle_api::events::incident;
use coracle_api::resources::{CERTIFICATE_SIGNING_REQUESTS, EVENTS, JOBS};
use coracle_api::typed::{
    CertificateSigningRequest, Condition, Event, Job, ManagedFieldsEntry, seconds,
};
use coracle_api::{Fields, GroupResource, ObjectKey};
use coracle_base::Timestamp;
use serde_json::Value;

use crate::object::delete_unchanged;
use crate::{Context, Controller, Outcome, Watch};

/// How long an Event stays after its last write: the default of kube-apiserver's `--event-ttl`.
const EVENT_TTL: Duration = Duration::from_hours(1);

/// A controller that deletes each object of a resource at a time computed from the object.
#[derive(Debug)]
pub(crate) struct ExpiryController {
    name: &'static str,
    resource: GroupResource,
    propagation: &'static str,
    /// The fields that `expires` reads.
    fields: Fields,
    expires: fn(&Value) -> Option<Timestamp>,
}

impl ExpiryController {
    /// Deletes a finished Job, with its pods, when its `spec.ttlSecondsAfterFinished` has passed.
    pub(crate) fn of_jobs() -> Self {
        let expires = |job: &Value| {
            let ttl = seconds(Job(job).spec().ttl_seconds_after_finished()?);
            Some(Job(job).finished()?.last_transition_time()? + ttl)
        };
        Self {
            name: "ttl-after-finished-controller",
            resource: JOBS,
            propagation: "Foreground",
            fields: Fields::All,
            expires,
        }
    }

    /// Deletes an Event an hour after its last write, or an incident after a day. That time comes
    /// from the managed fields, which use the server's clock.
    pub(crate) fn of_events() -> Self {
        const TIMES: Fields = Fields::Only(&[
            ("creationTimestamp", Fields::All),
            ("labels", Fields::All),
            ("managedFields", Fields::Only(&[("time", Fields::All)])),
        ]);
        let expires = |event: &Value| {
            let metadata = Event(event).metadata();
            let writes = metadata.managed_fields().map(ManagedFieldsEntry::time);
            let lifetime = match metadata.labels().get(incident::LABEL) {
                Some(_) => incident::LIFETIME,
                None => EVENT_TTL,
            };
            Some(
                writes
                    .chain([metadata.creation_timestamp()])
                    .flatten()
                    .max()?
                    + lifetime,
            )
        };
        let fields = Fields::Only(&[("metadata", TIMES)]);
        Self {
            name: "event-cleaner",
            resource: EVENTS,
            propagation: "Background",
            fields,
            expires,
        }
    }

    /// Deletes an issued, denied or failed CertificateSigningRequest an hour after the decision,
    /// and any other after a day.
    pub(crate) fn of_signing_requests() -> Self {
        let expires = |request: &Value| {
            let is_issued = !CertificateSigningRequest(request)
                .status()
                .certificate()
                .is_empty();
            let is_final = |one: &Condition<'_>| {
                matches!(one.r#type(), "Denied" | "Failed")
                    || (is_issued && one.r#type() == "Approved")
            };
            Some(
                match CertificateSigningRequest(request)
                    .status()
                    .conditions()
                    .find(is_final)
                {
                    Some(condition) => condition.last_update_time()? + Duration::from_hours(1),
                    None => {
                        CertificateSigningRequest(request)
                            .metadata()
                            .creation_timestamp()?
                            + Duration::from_hours(24)
                    }
                },
            )
        };
        Self {
            name: "certificate-cleaner",
            resource: CERTIFICATE_SIGNING_REQUESTS,
            propagation: "Background",
            fields: Fields::All,
            expires,
        }
    }
}

impl Controller for ExpiryController {
    fn name(&self) -> &'static str {
        self.name
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::own(self.resource.clone())]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some(object) = context.view.object(key) else {
            return Outcome::default();
        };
        let value = object.fields(self.fields);
        let Some(at) = (self.expires)(&value).filter(|_| !object.is_terminating()) else {
            return Outcome::default();
        };
        if at > context.now.wall {
            return Outcome {
                requeue_after: Some(at.saturating_since(context.now.wall)),
                ..Outcome::default()
            };
        }
        // The revision precondition protects an object whose TTL a client is extending
        // concurrently.
        vec![delete_unchanged(object, Some(self.propagation))].into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Harness;

    #[test]
    fn a_denied_request_expires_after_an_hour_and_a_pending_one_after_a_day() {
        let mut h = Harness::new(
            vec![Box::new(ExpiryController::of_signing_requests())],
            "csr/pending",
        );
        h.apply(r#"csr/denied status.conditions=[{"type":"Denied","lastUpdateTime":"2026-11-22T10:00:00Z"}]"#);
        for (minutes, left) in [
            (59, "denied pending"),
            (1, "pending"),
            (23 * 60 - 1, "pending"),
            (1, ""),
        ] {
            h.advance(Duration::from_mins(minutes));
            assert_eq!(h.world.names(&CERTIFICATE_SIGNING_REQUESTS).join(" "), left);
        }
    }
}
