//! Authorization of a policy's references to parameter objects.

use coracle_api::json::text;
use coracle_api::{GroupResource, ObjectKey, Status};
use serde_json::Value;

use crate::authorize::{Attributes, ResourceAttributes};
use crate::policy::{group_and_version, resource_of};
use crate::strategy::StrategyContext;
use crate::validation::field::{Causes, FieldPath};

/// Rejects a policy or binding whose author may not read its parameters, because a validation
/// message could reveal them. `policies` is the resource in which to look up a binding's policy.
pub(super) fn authorize(
    context: &StrategyContext<'_>,
    policies: &GroupResource,
    object: &Value,
    old: &Value,
) -> Result<(), Status> {
    let spec = &object["spec"];
    let Some(field) = ["paramKind", "paramRef"]
        .into_iter()
        .find(|field| !spec[field].is_null())
    else {
        return Ok(());
    };
    // An update that keeps the reference exposes nothing new, so it needs no permission.
    if [field, "policyName"]
        .iter()
        .all(|field| spec[field] == old["spec"][field])
    {
        return Ok(());
    }
    let bound = context.view.typed::<Value>(&ObjectKey::new(
        policies.clone(),
        "",
        text(spec, "policyName"),
    ));
    let kind = &bound.as_deref().unwrap_or(object)["spec"]["paramKind"];
    let registry = context.view.registry();
    let reference = &spec["paramRef"];
    let verb = if reference["selector"].is_null() {
        "get"
    } else {
        "list"
    };
    // If the kind is unknown, it could turn out to be anything, so require access to all resources.
    let attributes = ResourceAttributes {
        verb,
        group: if kind.is_null() {
            "*"
        } else {
            group_and_version(kind).0
        },
        resource: resource_of(&registry, kind)
            .map_or("*", |resource| &resource.group_resource.resource),
        namespace: text(reference, "namespace"),
        name: text(reference, "name"),
        ..ResourceAttributes::default()
    };
    let user = &context.request.user;
    if context
        .access
        .decide(user, &Attributes::Resource(attributes))
        .allowed
    {
        return Ok(());
    }
    let lack = if field == "paramRef" {
        format!("does not have {verb:?} permission on the object referenced by paramRef")
    } else {
        let named = format!(
            "kind={}, apiVersion={}",
            text(kind, "kind"),
            text(kind, "apiVersion")
        );
        format!("must have \"get\" permission on all objects of the referenced paramKind ({named})")
    };
    let mut causes = Causes::new();
    causes.forbidden(
        &FieldPath::new("spec").child(field),
        &format!("user {} {lack}", user.name),
    );
    Err(Status::invalid(
        &policies.group,
        text(object, "kind"),
        text(&object["metadata"], "name"),
        causes.into_vec(),
    ))
}
