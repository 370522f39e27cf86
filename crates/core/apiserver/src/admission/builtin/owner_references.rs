//! Admission of owner references, which decide when the garbage collector deletes an object.
//!
//! The rules and messages follow Kubernetes' `OwnerReferencesPermissionEnforcement` plugin, which
//! OpenShift turns on.

use coracle_api::Status;
use coracle_api::json::{items, text};
use coracle_kind_rules::authorize::{Attributes, Decision, ResourceAttributes};
use serde_json::Value;

use crate::context::Context;

/// Checks that the user may change an object's owners.
///
/// # Errors
///
/// Returns 403 if a user changes the owners of an object that they cannot delete, or sets
/// `blockOwnerDeletion` for an owner whose finalizers they cannot update.
pub(super) fn admit(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let owners = items(&object["metadata"], "ownerReferences");
    let before = items(&old.unwrap_or(&Value::Null)["metadata"], "ownerReferences");
    if owners == before {
        return Ok(());
    }
    let context = &*context;
    let of = &context.resource.group_resource;
    let name = text(&object["metadata"], "name");
    let forbidden = |message: String| Status::forbidden(of, name, message);
    // Changing the owners can get an object deleted, so an update needs permission to delete it.
    // The creator of an object may always give it an owner.
    if old.is_some() {
        let deletion = ResourceAttributes {
            verb: "delete",
            group: &of.group,
            resource: &of.resource,
            subresource: &context.path.subresource,
            namespace: &context.path.namespace,
            name,
            ..Default::default()
        };
        let Decision { allowed, reason } = decide(context, deletion);
        if !allowed {
            return Err(forbidden(format!(
                "cannot set an ownerRef on a resource you can't delete: {reason}, <nil>"
            )));
        }
    }
    let blocks = |owner: &Value| owner["blockOwnerDeletion"] == true;
    let has_blocked = |uid: &Value| {
        before
            .iter()
            .any(|known| known["uid"] == *uid && blocks(known))
    };
    for owner in owners {
        if blocks(owner)
            && !has_blocked(&owner["uid"])
            && let Some(message) = objection_to_blocking(context, owner)
        {
            return Err(forbidden(message));
        }
    }
    Ok(())
}

/// Returns the reason why the user may not delay the deletion of this owner, if there is one.
fn objection_to_blocking(context: &Context<'_>, owner: &Value) -> Option<String> {
    let everywhere = ResourceAttributes {
        verb: "update",
        group: "*",
        resource: "*",
        subresource: "finalizers",
        ..Default::default()
    };
    // A user who may update the finalizers of every resource may block any owner, even one of a
    // kind that the server does not serve.
    if decide(context, everywhere).allowed {
        return None;
    }
    let api_version = text(owner, "apiVersion");
    let kind = text(owner, "kind");
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let Some(resource) = context.registry.by_gvk(group, version, kind) else {
        return Some(format!(
            "cannot set blockOwnerDeletion in this case because cannot find RESTMapping for \
             APIVersion {api_version} Kind {kind}: no matches for kind {kind:?} in version \
             {api_version:?}"
        ));
    };
    let namespace = if resource.namespaced {
        context.path.namespace.as_str()
    } else {
        ""
    };
    let finalizers = ResourceAttributes {
        group,
        resource: &resource.group_resource.resource,
        namespace,
        name: text(owner, "name"),
        ..everywhere
    };
    let Decision { allowed, reason } = decide(context, finalizers);
    (!allowed).then(|| {
        format!(
            "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't \
             set finalizers on: {reason}, <nil>"
        )
    })
}

fn decide(context: &Context<'_>, attributes: ResourceAttributes<'_>) -> Decision {
    let access = context.options.access(context.view);
    access.decide(&context.request.user, &Attributes::Resource(attributes))
}
