//! Enforces LimitRanges on containers, pods and claims. The pod strategy applies their defaults.
//!
//! The messages follow Kubernetes' `LimitRanger` admission plugin.

use coracle_api::cluster::quota::pod_total;
use coracle_api::json::{entries, items, text};
use coracle_api::resources::LIMIT_RANGES;
use coracle_api::typed::PersistentVolumeClaim;
use coracle_api::{Cause, Quantity, Status};
use serde_json::{Value, json};

use crate::context::Context;

const CLAIM: &str = "PersistentVolumeClaim";
/// The maximum number of violations that one rejection lists.
const SHOWN_MAX: usize = 32;

/// Rejects a new or resized pod or claim with 403 if it violates a LimitRange in its namespace.
pub(super) fn admit(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    // An update is checked only if it can change the amounts, so that an object which predates a
    // LimitRange can still be edited.
    let is_pod = context.is_core("pods") && (old.is_none() || context.path.subresource == "resize");
    let is_claim = context.is_core("persistentvolumeclaims")
        && old.is_none_or(|old| {
            PersistentVolumeClaim(old).requested() != PersistentVolumeClaim(object).requested()
        });
    if !is_pod && !is_claim {
        return Ok(());
    }
    let spec = &object["spec"];
    let ranges = context
        .view
        .list(&LIMIT_RANGES, Some(&context.path.namespace));
    for range in ranges.filter_map(|range| context.view.decode::<Value>(range)) {
        let mut messages = Vec::new();
        for item in items(&range["spec"], "limits") {
            match text(item, "type") {
                "Container" if is_pod => {
                    let containers = items(spec, "containers")
                        .iter()
                        .chain(items(spec, "initContainers"));
                    messages.extend(
                        containers
                            .flat_map(|one| violations(item, &one["resources"]))
                            .take(SHOWN_MAX),
                    );
                }
                "Pod" if is_pod => messages.extend(violations(item, &resources_of_pod(spec))),
                CLAIM if is_claim => {
                    // Only the requests of a claim count, so its limits are left out.
                    messages.extend(violations(
                        item,
                        &json!({"requests": spec["resources"]["requests"]}),
                    ));
                }
                _ => {}
            }
        }
        if !messages.is_empty() {
            let causes: Vec<_> = messages
                .into_iter()
                .map(|message| Cause {
                    message,
                    ..Cause::default()
                })
                .collect();
            return Err(Status::forbidden(
                &context.resource.group_resource,
                text(&object["metadata"], "name"),
                Cause::join(&causes),
            ));
        }
    }
    Ok(())
}

fn resources_of_pod(spec: &Value) -> Value {
    let mut resources = json!({});
    for list in ["requests", "limits"] {
        for (name, amount) in pod_total(spec, &Value::Null, list) {
            resources[list][&name] = amount
                .written_like(&spec["containers"][0]["resources"][list][&name])
                .into();
        }
    }
    resources
}

fn violations(item: &Value, resources: &Value) -> Vec<String> {
    let kind = text(item, "type");
    let mut found = Vec::new();
    let stated = |word: &str, name: &str| {
        &resources[if word == "limit" {
            "limits"
        } else {
            "requests"
        }][name]
    };
    for (field, bound_word) in [("min", "minimum"), ("max", "maximum")] {
        // The container or claim must state the first of these two amounts. The second is checked
        // only if it is set.
        let words = if field == "min" || kind == CLAIM {
            ["request", "limit"]
        } else {
            ["limit", "request"]
        };
        for (name, bound) in entries(item, field) {
            let rule = || {
                format!(
                    "{bound_word} {name} usage per {kind} is {}",
                    text(&item[field], name)
                )
            };
            let breaks = |(amount, bound)| {
                if field == "min" {
                    amount < bound
                } else {
                    amount > bound
                }
            };
            let is_outside = |word: &&str| {
                Quantity::of(stated(word, name))
                    .zip(Quantity::of(bound))
                    .is_some_and(breaks)
            };
            if stated(words[0], name).is_null() {
                // The double space matches Kubernetes' message.
                found.push(format!("{}.  No {} is specified", rule(), words[0]));
            } else if let Some(word) = words.into_iter().find(is_outside) {
                found.push(format!(
                    "{}, but {word} is {}",
                    rule(),
                    stated(word, name).as_str().unwrap_or_default()
                ));
            }
        }
    }
    for (name, bound) in entries(item, "maxLimitRequestRatio").filter(|_| kind != CLAIM) {
        let amount = |word: &str| Quantity::of(stated(word, name)).unwrap_or_default().nanos();
        let ratio = amount("limit") as f64 / amount("request") as f64;
        let message = match ["request", "limit"]
            .into_iter()
            .find(|word| amount(word) == 0)
        {
            Some(word) => format!("no {word} is specified or {word} is 0"),
            None if Quantity::of(bound).is_some_and(|bound| ratio > bound.as_f64()) => {
                format!("provided ratio is {ratio:.6}")
            }
            None => continue,
        };
        found.push(format!(
            "{name} max limit to request ratio per {kind} is {}, but {message}",
            bound.as_str().unwrap_or_default()
        ));
    }
    found
}
