//! The parameters of policies: which objects a binding names, and which users may name them.

use std::sync::Arc;

use coracle_api::{GroupResource, LabelSelector, Object, ObjectKey, Registry, Resource, Status};
use serde_json::Value;

use super::Misconfigured;
use crate::authorize::{Access, Attributes, ResourceAttributes};
use crate::context::Context;
use crate::custom::Custom;
use crate::kinds::value::text;
use crate::strategy::StrategyContext;
use crate::validation::field::{Causes, FieldPath};

/// The group and the version of a `ParamKind`.
fn group_and_version(kind: &Value) -> (&str, &str) {
    let api_version = text(kind, "apiVersion");
    api_version.split_once('/').unwrap_or(("", api_version))
}

pub(super) fn resource_of<'r>(registry: &'r Registry, kind: &Value) -> Option<&'r Resource> {
    let (group, version) = group_and_version(kind);
    registry.by_gvk(group, version, text(kind, "kind"))
}

/// The stored parameters for a request in `namespace`. A policy or a binding without parameters gets one `None`.
pub(super) fn collect(
    context: &Context<'_>,
    kind: &Value,
    reference: &Value,
    namespace: &str,
) -> Result<Vec<Option<Arc<Object>>>, Misconfigured> {
    let fail = |why: &str| Err(Misconfigured::Binding(format!("failed to configure binding: {why}")));
    let resource = resource_of(context.registry, kind);
    if resource.is_none() && !kind.is_null() {
        let ((group, version), kind) = (group_and_version(kind), text(kind, "kind"));
        let why = "failed to configure policy: failed to find resource referenced by paramKind";
        return Err(Misconfigured::Policy(format!("{why}: '{group}/{version}, Kind={kind}'")));
    }
    let Some(resource) = resource.filter(|_| !reference.is_null()) else { return Ok(vec![None]) };
    let namespace = match (resource.namespaced, text(reference, "namespace"), namespace) {
        (true, "", "") => {
            return fail("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources");
        }
        (true, "", namespace) | (true, namespace, _) => Some(namespace),
        (false, "", _) => None,
        (false, ..) => return fail("paramRef.namespace must not be provided for a cluster-scoped `paramKind`"),
    };
    let (view, stored) = (context.view, &resource.group_resource);
    let found: Vec<_> = match text(reference, "name") {
        "" => {
            let selector =
                LabelSelector::from_value(&reference["selector"]).unwrap_or_else(|_| LabelSelector::nothing());
            view.list(stored, namespace).filter(|object| selector.matches(&object.metadata().labels)).collect()
        }
        name => view.object(&ObjectKey::new(stored.clone(), namespace.unwrap_or_default(), name)).into_iter().collect(),
    };
    if found.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
        return fail("no params found for policy binding with `Deny` parameterNotFoundAction");
    }
    Ok(found.into_iter().cloned().map(Some).collect())
}

/// The value of `params`: a stored parameter in the version of the policy's `paramKind`.
pub(super) fn read(context: &mut Context<'_>, kind: &Value, param: Option<&Arc<Object>>) -> Result<Value, Status> {
    let Some((mut param, resource)) = param.cloned().zip(resource_of(context.registry, kind)) else {
        return Ok(Value::Null);
    };
    if let Some(custom) = Custom::of(context.registry, resource) {
        custom.present(context.calls, &mut [&mut param])?;
    }
    let mut value = param.value(Some(&resource.gvk));
    resource.from_stored(&mut value);
    Ok(value)
}

/// Refuses a policy or a binding whose writer may not read its parameters, because a message could show them to the writer.
/// `policies` is the resource in which a binding finds its policy.
pub(crate) fn authorize(
    context: &StrategyContext<'_>,
    policies: &GroupResource,
    object: &Value,
    old: &Value,
) -> Result<(), Status> {
    let spec = &object["spec"];
    let Some(field) = ["paramKind", "paramRef"].into_iter().find(|field| !spec[field].is_null()) else { return Ok(()) };
    if [field, "policyName"].iter().all(|field| spec[field] == old["spec"][field]) {
        return Ok(());
    }
    let bound = context.view.typed::<Value>(&ObjectKey::new(policies.clone(), "", text(spec, "policyName")));
    let kind = &bound.as_deref().unwrap_or(object)["spec"]["paramKind"];
    let (registry, reference) = (context.view.registry(), &spec["paramRef"]);
    let verb = if reference["selector"].is_null() { "get" } else { "list" };
    let asked = ResourceAttributes {
        verb,
        group: if kind.is_null() { "*" } else { group_and_version(kind).0 },
        resource: resource_of(&registry, kind).map_or("*", |resource| &resource.group_resource.resource),
        namespace: text(reference, "namespace"),
        name: text(reference, "name"),
        ..ResourceAttributes::default()
    };
    let user = &context.request.user;
    if Access::of(context.options, context.view).decide(user, &Attributes::Resource(asked)).allowed {
        return Ok(());
    }
    let lack = if field == "paramRef" {
        format!("does not have {verb:?} permission on the object referenced by paramRef")
    } else {
        let named = format!("kind={}, apiVersion={}", text(kind, "kind"), text(kind, "apiVersion"));
        format!("must have \"get\" permission on all objects of the referenced paramKind ({named})")
    };
    let mut causes = Causes::new();
    causes.forbidden(&FieldPath::new("spec").child(field), &format!("user {} {lack}", user.name));
    Err(Status::invalid(&policies.group, text(object, "kind"), text(&object["metadata"], "name"), causes.into_vec()))
}
