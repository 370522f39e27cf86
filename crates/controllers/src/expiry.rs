//! Deletes objects whose time is over: finished Jobs after `ttlSecondsAfterFinished`, and old CertificateSigningRequests.

use std::time::Duration;

use coracle_api::resources::{CERTIFICATE_SIGNING_REQUESTS, JOBS};
use coracle_api::{GroupResource, ObjectKey};
use coracle_base::Timestamp;
use serde_json::Value;

use crate::object::{list, read, time};
use crate::{Action, Context, Controller, Outcome, Watch};

/// A controller that deletes each object of a resource at a time that follows from the object.
#[derive(Debug)]
pub struct ExpiryController {
    name: &'static str,
    resource: GroupResource,
    propagation: &'static str,
    expires: fn(&Value) -> Option<Timestamp>,
}

impl ExpiryController {
    /// Deletes a finished Job, with its pods, when its `spec.ttlSecondsAfterFinished` has passed.
    pub fn of_jobs() -> Self {
        let expires = |job: &Value| {
            let ttl = Duration::from_secs(job["spec"]["ttlSecondsAfterFinished"].as_u64()?);
            Some(time(&crate::job::finished(job)?["lastTransitionTime"])? + ttl)
        };
        Self { name: "ttl-after-finished-controller", resource: JOBS, propagation: "Foreground", expires }
    }

    /// Deletes an issued, denied or failed CertificateSigningRequest an hour after the decision, and any other after a day.
    pub fn of_signing_requests() -> Self {
        let expires = |request: &Value| {
            let is_issued = request["status"]["certificate"].is_string();
            let is_final = |one: &&Value| {
                one["type"] == "Denied" || one["type"] == "Failed" || (is_issued && one["type"] == "Approved")
            };
            Some(match list(&request["status"]["conditions"]).iter().find(is_final) {
                Some(condition) => time(&condition["lastUpdateTime"])? + Duration::from_hours(1),
                None => time(&request["metadata"]["creationTimestamp"])? + Duration::from_hours(24),
            })
        };
        Self { name: "certificate-cleaner", resource: CERTIFICATE_SIGNING_REQUESTS, propagation: "Background", expires }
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
        let Some((object, value)) = read(context.view, key) else { return Outcome::default() };
        let Some(at) = (self.expires)(&value).filter(|_| object.metadata().deletion_timestamp.is_none()) else {
            return Outcome::default();
        };
        if at > context.now.wall {
            return Outcome { requeue_after: Some(at.saturating_since(context.now.wall)), ..Outcome::default() };
        }
        // The revision protects an object whose time a client extends at this moment.
        let (uid, revision) = (object.metadata().uid.clone(), Some(object.revision()));
        vec![Action::Delete {
            key: key.clone(),
            uid,
            revision,
            propagation: Some(self.propagation),
            grace_period: None,
        }]
        .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Harness;

    #[test]
    fn a_denied_request_goes_after_an_hour_and_a_pending_one_after_a_day() {
        let mut h = Harness::new(vec![Box::new(ExpiryController::of_signing_requests())], "csr/pending");
        h.apply(r#"csr/denied status.conditions=[{"type":"Denied","lastUpdateTime":"2026-11-22T10:00:00Z"}]"#);
        for (minutes, left) in [(59, "denied pending"), (1, "pending"), (23 * 60 - 1, "pending"), (1, "")] {
            h.advance(Duration::from_mins(minutes));
            assert_eq!(h.world.names(&CERTIFICATE_SIGNING_REQUESTS).join(" "), left);
        }
    }
}
