//! Replaces a Job whose manifest has changed.
//!
//! A Job's template cannot change, so a file with a migration could be released only once. No other
//! kind is replaced, because deleting it may lose data or interrupt a service.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{JOBS, PERSISTENT_VOLUME_CLAIMS, PODS};
use coracle_api::typed::AnyObject;
use coracle_api::{Object, ObjectKey, Reason, Status};
use coracle_store::View;
use http::Method;
use serde_json::{Value, json};

use super::Pass;
use crate::caller::CallResponse;
use crate::item::Item;
use crate::report::ApplyOutcome;
use crate::served::Served;

/// How long the old Job's pods may take to stop.
const DELETION_WAIT: Duration = Duration::from_mins(5);

impl Pass<'_> {
    /// Succeeds if an update was rejected only because the Job exists, and otherwise returns the
    /// rejection to report. The API server checks a new object before it looks at its name, so a
    /// conflict shows that all else is in order.
    pub(super) async fn check_replacing_helps(
        &self,
        item: &Item<'_>,
        served: &Served,
        rejection: &Status,
    ) -> Result<(), Status> {
        if served.stored != Some(JOBS) || rejection.code != 422 {
            return Err(rejection.clone());
        }
        let body = self.configuration(item.entry, &Ok(None))?;
        let collection = served.path(item.applied.namespace.as_deref(), "");
        let query = "dryRun=All&fieldValidation=Strict";
        let created = self.caller.send(Method::POST, &collection, query, body);
        match created.await {
            Err(status) if status.reason == Some(Reason::AlreadyExists) => Ok(()),
            // This is what a new Job would run into, without the dump of the immutable template.
            Err(status) if status.code == 422 || self.options.replace => Err(status),
            _ => Err(rejection.clone()),
        }
    }

    /// Refuses to replace a Job if the garbage collector would delete a claim with it.
    fn check_owns_no_claim(&self, key: &ObjectKey) -> Result<(), Status> {
        let view = self.caller.view();
        let uid = view.object(key).and_then(|job| job.metadata().uid.as_ref());
        let mut dependents = uid.into_iter().flat_map(|uid| view.owned_by(uid));
        let Some(claim) = dependents.find(|it| it.key().resource == PERSISTENT_VOLUME_CLAIMS)
        else {
            return Ok(());
        };
        let message = format!(
            "the Job owns the claim {}, which would be deleted with it; remove the claim's owner reference first",
            claim.key().name
        );
        Err(Status::failure(422, Some(Reason::Invalid), message))
    }

    /// Deletes the `old` Job, and applies the new one with `query` once the old pods are gone, so
    /// that two migrations never run at once.
    pub(super) async fn replace(
        &self,
        item: &mut Item<'_>,
        served: &Served,
        old: &Value,
        query: &str,
    ) -> Result<CallResponse, Status> {
        let name = &item.entry.name;
        let namespace = item.applied.namespace.as_deref();
        let path = served.path(namespace, name);
        let key = ObjectKey::new(JOBS, namespace.unwrap_or_default(), name);
        self.check_owns_no_claim(&key)?;
        let view = self.caller.view();
        if let Some(job) = view.object(&key) {
            check_can_stop(&view, job)?;
        }
        drop(view);
        let uid = AnyObject(old).metadata().uid();
        let mut options = json!({"propagationPolicy": "Foreground", "preconditions": {"uid": uid}});
        if self.is_check {
            options["dryRun"] = json!(["All"]);
        }
        let options = options.to_string().into();
        let deletion = self.deletion_query();
        let mut response = self
            .caller
            .send(Method::DELETE, &path, &deletion, options)
            .await?;
        if self.is_check {
            response.body = item.entry.json.clone();
        } else {
            self.until_gone(&key, uid).await?;
            let body = self.configuration(item.entry, &Ok(None))?;
            response = self.caller.send(Method::PATCH, &path, query, body).await?;
        }
        item.applied.outcome = ApplyOutcome::Replaced;
        Ok(response)
    }

    async fn until_gone(&self, key: &ObjectKey, uid: &str) -> Result<(), Status> {
        let outcome = |view: &View| {
            let is_old = |job: &&Arc<Object>| job.metadata().uid.as_ref() == Some(&uid.into());
            match view.object(key).filter(is_old) {
                None => Some(Ok(())),
                Some(job) => check_can_stop(view, job).err().map(Err),
            }
        };
        let waited = self.caller.observer.until(DELETION_WAIT, outcome).await;
        let message = "the old Job is being deleted; apply the file again when it is gone";
        waited.map_err(|_| Status::failure(504, Some(Reason::Timeout), message))?
    }
}

/// Fails if nobody can tell when a pod of the Job has stopped.
fn check_can_stop(view: &View, job: &Object) -> Result<(), Status> {
    let dependents = job.metadata().uid.iter().flat_map(|uid| view.owned_by(uid));
    let mut pods = dependents.filter(|it| it.key().resource == PODS);
    let Some(pod) = pods.find(|pod| view.end_of(pod).is_unknown()) else {
        return Ok(());
    };
    let node = pod.attribute("spec.nodeName");
    let message = format!(
        "the old Job's pod {} may still be running on the machine {node}, which does not respond; \
         start that machine, or run `coracle members remove {node}` if it is gone for good",
        pod.key().name
    );
    Err(Status::failure(409, Some(Reason::Conflict), message))
}

/// Rewords the rejection of a change to a Job. Kubernetes' message prints the whole template.
pub(super) fn with_remedy(mut rejection: Status) -> Status {
    let causes = rejection.details.iter().flat_map(|details| &details.causes);
    let mut fields: Vec<&str> = causes.map(|cause| cause.field.as_str()).collect();
    fields.retain(|field| !field.is_empty());
    fields.dedup();
    rejection.message = format!(
        "{} of an existing Job is immutable; to delete the Job and run it again, \
         pass --replace (replace=true in a POST), or give it another name",
        fields.join(", ")
    );
    rejection
}
