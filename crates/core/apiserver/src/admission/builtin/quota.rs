//! Admission by ResourceQuotas.
//!
//! A write charges each quota's `status.used` in its own transaction, and the store checks the
//! limit in log order. Concurrent writes therefore never exceed a quota, and do not conflict while
//! it has room. The quota controller releases amounts that are no longer used.

use coracle_api::cluster::quota::{Quota, Usage, check_room};
use coracle_api::json::{entries, items, text};
use coracle_api::resources::RESOURCE_QUOTAS;
use coracle_api::{Quantity, Status};
use coracle_store::DeferredOp;
use serde_json::Value;

use crate::context::Context;

/// Returns the quota charges for a new object, or for its growth since `old`.
///
/// # Errors
///
/// Returns 403 if a quota has no room or no `status.used` yet, or if a container does not specify
/// an amount that a quota limits.
pub(super) fn charges(
    context: &Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<Vec<DeferredOp>, Status> {
    let view = context.view;
    let resource = &context.resource.group_resource;
    let namespace = Some(&*context.path.namespace);
    let mut charges = Vec::new();
    if view.count(&RESOURCE_QUOTAS, namespace) == 0
        || !matches!(&*context.path.subresource, "" | "resize")
    {
        return Ok(charges);
    }
    let usage = Usage::of(resource, object);
    let before = old.map(|old| Usage::of(resource, old));
    let forbidden =
        |message: String| Status::forbidden(resource, text(&object["metadata"], "name"), message);
    for stored in view.list(&RESOURCE_QUOTAS, namespace) {
        let Some(quota) = view
            .decode::<Quota>(stored)
            .filter(|quota| quota.covers(&usage))
        else {
            continue;
        };
        let Some((names, value)) = quota.names.get(resource).zip(view.decode::<Value>(stored))
        else {
            continue;
        };
        let key = stored.key();
        let status = &value["status"];
        let names = names.iter().filter(|name| !status["hard"][name].is_null());
        // Only new pods must specify every limited amount. An existing pod may predate the quota.
        let unspecified: Vec<_> = names
            .clone()
            .filter(|_| old.is_none())
            .filter_map(|name| unspecified(&object["spec"], name))
            .collect();
        if !unspecified.is_empty() {
            return Err(forbidden(format!(
                "failed quota: {}: must specify {}",
                key.name,
                unspecified.join("; ")
            )));
        }
        // If the quota did not cover the old object, the update is charged in full.
        let before = before.as_ref().filter(|before| quota.covers(before));
        let growth = |name: &String| {
            let had = before
                .and_then(|before| before.amounts.get(name))
                .copied()
                .unwrap_or_default();
            let more = usage.amounts.get(name)?.minus(had);
            (more > Quantity::ZERO).then(|| (name.clone(), more))
        };
        let amounts: Vec<_> = names.filter_map(growth).collect();
        // This check uses the current view. The store repeats it when it applies the charge.
        check_room(&key.name, status, &amounts).map_err(|error| forbidden(error.to_string()))?;
        if !amounts.is_empty() {
            let amounts = amounts
                .into_iter()
                .map(|(name, amount)| (name, amount.to_string()))
                .collect();
            charges.push(DeferredOp::Charge {
                key: key.clone(),
                amounts,
            });
        }
    }
    Ok(charges)
}

/// Names the containers that would evade a CPU or memory quota by specifying no amount, as in
/// `limits.cpu for: a,b`.
fn unspecified(spec: &Value, name: &str) -> Option<String> {
    let (list, resource) = name.split_once('.').unwrap_or(("requests", name));
    let states =
        |owner: &Value| entries(&owner["resources"], list).any(|(stated, _)| stated == resource);
    if !matches!((list, resource), ("requests" | "limits", "cpu" | "memory")) || states(spec) {
        return None;
    }
    let containers = items(spec, "containers")
        .iter()
        .chain(items(spec, "initContainers"));
    let mut names: Vec<&str> = containers
        .filter(|one| !states(one))
        .map(|one| text(one, "name"))
        .collect();
    names.sort_unstable();
    (!names.is_empty()).then(|| format!("{name} for: {}", names.join(",")))
}
