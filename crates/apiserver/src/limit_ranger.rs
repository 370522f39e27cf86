//! Admission by LimitRanges: default requests and limits for containers, and bounds for containers, pods and claims.
//!
//! Source of the messages: Kubernetes' admission plugin `LimitRanger`.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::quota::pod_total;
use coracle_api::resources::LIMIT_RANGES;
use coracle_api::storage::requested;
use coracle_api::{Cause, Quantity, Status};
use coracle_store::View;
use serde_json::{Value, json};

use crate::context::Context;
use crate::kinds::value::{entries, items, items_mut, text};

const CLAIM: &str = "PersistentVolumeClaim";
/// The most default requests, and default limits, of all ranges of a namespace. Every container gets a copy of them.
const DEFAULTS_MAX: usize = 64;
/// The most violations that one refusal lists.
const SHOWN_MAX: usize = 32;

fn ranges<'a>(view: &'a View, namespace: &str) -> impl Iterator<Item = Arc<Value>> + use<'a> {
    view.list(&LIMIT_RANGES, Some(namespace)).filter_map(|range| view.decode(range))
}

/// Gives the containers of a new pod the requests and limits that they lack. The error says why the pod is forbidden.
pub(crate) fn default_pod(view: &View, pod: &mut Value) -> Result<(), String> {
    let ranges: Vec<_> = ranges(view, text(&pod["metadata"], "namespace")).collect();
    if ranges.is_empty() {
        return Ok(());
    }
    let defaults = [("defaultRequest", "request"), ("default", "limit")].map(|(field, word)| {
        // Reversed, so that the first range wins.
        let limits = ranges.iter().rev().flat_map(|range| items(&range["spec"], "limits"));
        let amounts = limits.filter(|item| item["type"] == "Container").flat_map(|item| entries(item, field));
        (word, amounts.collect::<BTreeMap<_, _>>())
    });
    if defaults.iter().any(|(_, amounts)| amounts.len() > DEFAULTS_MAX) {
        return Err(format!("the LimitRanges of the namespace have defaults for more than {DEFAULTS_MAX} resources"));
    }
    let mut notes = Vec::new();
    for (containers, kind) in [("containers", "container"), ("initContainers", "init container")] {
        for container in items_mut(&mut pod["spec"], containers) {
            for (word, amounts) in defaults.iter().filter(|(_, amounts)| !amounts.is_empty()) {
                let (list, mut added) = (&mut container["resources"][format!("{word}s")], Vec::new());
                for (name, amount) in amounts {
                    if list[name].is_null() {
                        list[name] = Value::clone(amount);
                        added.push(name.as_str());
                    }
                }
                if !added.is_empty() {
                    notes.push(format!("{} {word} for {kind} {}", added.join(", "), text(container, "name")));
                }
            }
        }
    }
    if !notes.is_empty() {
        pod["metadata"]["annotations"]["kubernetes.io/limit-ranger"] =
            format!("LimitRanger plugin set: {}", notes.join("; ")).into();
    }
    Ok(())
}

/// Refuses with 403 a new or resized pod or claim that lies outside a range of its namespace.
pub(crate) fn admit(context: &Context<'_>, object: &Value, old: Option<&Value>) -> Result<(), Status> {
    let is_pod = context.is_core("pods") && (old.is_none() || context.path.subresource == "resize");
    let is_claim =
        context.is_core("persistentvolumeclaims") && old.is_none_or(|old| requested(old) != requested(object));
    if !is_pod && !is_claim {
        return Ok(());
    }
    let spec = &object["spec"];
    for range in ranges(context.view, &context.path.namespace) {
        let mut messages = Vec::new();
        for item in items(&range["spec"], "limits") {
            match text(item, "type") {
                "Container" if is_pod => {
                    let containers = items(spec, "containers").iter().chain(items(spec, "initContainers"));
                    messages.extend(containers.flat_map(|one| violations(item, &one["resources"])).take(SHOWN_MAX));
                }
                "Pod" if is_pod => messages.extend(violations(item, &resources_of_pod(spec))),
                CLAIM if is_claim => {
                    messages.extend(violations(item, &json!({"requests": spec["resources"]["requests"]})));
                }
                _ => {}
            }
        }
        if !messages.is_empty() {
            let causes: Vec<_> = messages.into_iter().map(|message| Cause { message, ..Cause::default() }).collect();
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
            resources[list][&name] = amount.written_like(&spec["containers"][0]["resources"][list][&name]).into();
        }
    }
    resources
}

fn violations(item: &Value, resources: &Value) -> Vec<String> {
    let (kind, mut found) = (text(item, "type"), Vec::new());
    let stated = |word: &str, name: &str| &resources[if word == "limit" { "limits" } else { "requests" }][name];
    for (field, bound_word) in [("min", "minimum"), ("max", "maximum")] {
        // The first of the two must be stated.
        let words = if field == "min" || kind == CLAIM { ["request", "limit"] } else { ["limit", "request"] };
        for (name, bound) in entries(item, field) {
            let rule = || format!("{bound_word} {name} usage per {kind} is {}", text(&item[field], name));
            let breaks = |(amount, bound)| if field == "min" { amount < bound } else { amount > bound };
            let is_outside =
                |word: &&str| Quantity::of(stated(word, name)).zip(Quantity::of(bound)).is_some_and(breaks);
            if stated(words[0], name).is_null() {
                found.push(format!("{}.  No {} is specified", rule(), words[0]));
            } else if let Some(word) = words.into_iter().find(is_outside) {
                found.push(format!("{}, but {word} is {}", rule(), stated(word, name).as_str().unwrap_or_default()));
            }
        }
    }
    for (name, bound) in entries(item, "maxLimitRequestRatio").filter(|_| kind != CLAIM) {
        let amount = |word: &str| Quantity::of(stated(word, name)).unwrap_or_default().nanos();
        let ratio = amount("limit") as f64 / amount("request") as f64;
        let why = match ["request", "limit"].into_iter().find(|word| amount(word) == 0) {
            Some(word) => format!("no {word} is specified or {word} is 0"),
            None if Quantity::of(bound).is_some_and(|bound| ratio > bound.as_f64()) => {
                format!("provided ratio is {ratio:.6}")
            }
            None => continue,
        };
        found.push(format!(
            "{name} max limit to request ratio per {kind} is {}, but {why}",
            bound.as_str().unwrap_or_default()
        ));
    }
    found
}
