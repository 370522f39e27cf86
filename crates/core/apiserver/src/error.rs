//! Builds a `Status` in Kubernetes' wording for every rejection, including those of the store.

use coracle_api::resources::{CUSTOM_RESOURCE_DEFINITIONS, POD_DISRUPTION_BUDGETS};
use coracle_api::{Cause, GroupResource, ObjectKey, Reason, Resource, Status, StatusDetails};
use coracle_store::Refused;

/// 422 for an object of this resource.
pub(crate) fn invalid(resource: &Resource, name: &str, causes: Vec<Cause>) -> Status {
    Status::invalid(
        &resource.group_resource.group,
        &resource.gvk.kind,
        name,
        causes,
    )
}

/// 409: the uid in a precondition does not match the object's.
pub(crate) fn uid_mismatch(key: &ObjectKey, requested: &str, have: &str) -> Status {
    let resource = &key.resource;
    let path = if resource.group.is_empty() {
        resource.resource.to_string()
    } else {
        format!("{}/{}", resource.group, resource.resource)
    };
    // The message imitates an etcd key. Kubernetes stores built-in kinds under their plural alone,
    // whatever their group.
    let path = if is_builtin(resource) {
        resource.resource.to_string()
    } else {
        path
    };
    let scope = if key.namespace.is_empty() {
        String::new()
    } else {
        format!("{}/", key.namespace)
    };
    let message = format!(
        "StorageError: invalid object, Code: 4, Key: /registry/{path}/{scope}{}, ResourceVersion: 0, \
         AdditionalErrorMsg: Precondition failed: UID in precondition: {requested}, UID in object meta: {have}",
        key.name
    );
    Status::conflict(resource, &key.name, message)
}

fn is_builtin(resource: &GroupResource) -> bool {
    !resource.group.contains('.') || resource.group.ends_with(".k8s.io")
}

/// 403: the namespace is terminating.
pub(crate) fn namespace_terminating(
    resource: &GroupResource,
    name: &str,
    namespace: &str,
) -> Status {
    let detail = format!(
        "unable to create new content in namespace {namespace} because it is being terminated"
    );
    let mut status = Status::forbidden(resource, name, detail);
    if let Some(details) = &mut status.details {
        details.causes.push(Cause {
            reason: "NamespaceTerminating".into(),
            message: format!("namespace {namespace} is being terminated"),
            field: "metadata.namespace".into(),
        });
    }
    status
}

/// 504: the requested revision is in the future.
pub(crate) fn too_large(requested: u64, current: u64) -> Status {
    let message = format!("Timeout: Too large resource version: {requested}, current: {current}");
    let cause = Cause {
        reason: "ResourceVersionTooLarge".into(),
        message: "Too large resource version".into(),
        field: String::new(),
    };
    let details = StatusDetails {
        causes: vec![cause],
        retry_after_seconds: 1,
        ..StatusDetails::default()
    };
    Status::failure(504, Some(Reason::Timeout), message).with_details(details)
}

/// 410: the revision is no longer kept.
pub(crate) fn expired(error: &coracle_store::Expired) -> Status {
    Status::failure(410, Some(Reason::Expired), error.to_string())
}

/// 501: the feature is not supported.
pub(crate) fn not_implemented(what: &str) -> Status {
    Status::failure(
        501,
        None,
        format!("{what} is not supported by this server yet"),
    )
}

/// Converts a rejection by the store to a `Status`, once retrying the request has failed or cannot
/// help.
pub(crate) fn refused(resource: &Resource, key: &ObjectKey, refused: Refused) -> Status {
    let group_resource = &resource.published();
    match refused {
        Refused::Exists(existing) if existing == *key => {
            Status::already_exists(group_resource, &key.name)
        }
        Refused::Gone(gone) => Status::not_found(&gone.resource, &gone.name),
        // An eviction also writes the pod's disruption budget. A conflict there is reported as 429,
        // so that the client retries.
        Refused::Modified(budget)
            if budget.resource == POD_DISRUPTION_BUDGETS && budget != *key =>
        {
            budget_busy(&budget.name)
        }
        // A precondition failed, possibly on another object, such as the list of revocations, which
        // did not exist when the request was checked. Report a conflict even then, because clients
        // often take `AlreadyExists` for success.
        Refused::Exists(_) | Refused::Modified(_) => Status::modified(group_resource, &key.name),
        Refused::Terminating(crd) if crd.resource == CUSTOM_RESOURCE_DEFINITIONS => {
            crd_terminating(group_resource, &key.name)
        }
        Refused::Terminating(namespace) => {
            namespace_terminating(group_resource, &key.name, &namespace.name)
        }
        Refused::Exhausted(pool) => {
            let what = if pool.contains("address") {
                "a serviceIP"
            } else {
                "a value"
            };
            Status::internal(format!("failed to allocate {what}: range is full"))
        }
        refused @ (Refused::Taken { .. } | Refused::OutOfRange { .. } | Refused::Malformed(_)) => {
            Status::internal(refused)
        }
        Refused::Term { .. } => Status::failure(
            503,
            Some(Reason::ServiceUnavailable),
            "the leader changed while the request was being processed; please try again",
        ),
    }
}

/// 429 for a budget whose status is about to change. `kubectl drain` retries after 429, but gives
/// up after 409.
pub(crate) fn budget_busy(budget: &str) -> Status {
    budget_violation(budget, "is still being processed by the server.", 1)
}

/// 429: a disruption budget does not allow an eviction.
pub(crate) fn budget_violation(budget: &str, detail: &str, retry_after_seconds: i32) -> Status {
    let cause = Cause {
        reason: "DisruptionBudget".into(),
        message: format!("The disruption budget {budget} {detail}"),
        field: String::new(),
    };
    Status::failure(
        429,
        Some(Reason::TooManyRequests),
        "Cannot evict pod as it would violate the pod's disruption budget.",
    )
    .with_details(StatusDetails {
        causes: vec![cause],
        retry_after_seconds,
        ..StatusDetails::default()
    })
}

/// 403: the CRD is being deleted.
pub(crate) fn crd_terminating(resource: &GroupResource, name: &str) -> Status {
    Status::forbidden(
        resource,
        name,
        "create not allowed while custom resource definition is terminating",
    )
}
