//! The default requests and limits that the LimitRanges of a namespace give to containers.
//!
//! Source of the messages: Kubernetes' admission plugin `LimitRanger`.

use std::sync::Arc;

use coracle_api::json::{entries, items, items_mut, text};
use coracle_api::resources::LIMIT_RANGES;
use coracle_base::Collect as _;
use coracle_store::View;
use serde_json::Value;

/// The maximum number of default requests, and of default limits, across a namespace's LimitRanges.
/// Every container gets a copy of them.
const DEFAULTS_MAX: usize = 64;

/// The LimitRanges of a namespace exceed [`DEFAULTS_MAX`].
#[derive(Debug, thiserror::Error)]
#[error("the LimitRanges of the namespace have defaults for more than {DEFAULTS_MAX} resources")]
pub(super) struct TooManyDefaults;

/// Fills in the missing requests and limits of a new pod's containers.
pub(super) fn default_pod(view: &View, pod: &mut Value) -> Result<(), TooManyDefaults> {
    let stored = view.list(&LIMIT_RANGES, Some(text(&pod["metadata"], "namespace")));
    let ranges: Vec<Arc<Value>> = stored.filter_map(|range| view.decode(range)).collect();
    if ranges.is_empty() {
        return Ok(());
    }
    let defaults = [("defaultRequest", "request"), ("default", "limit")].map(|(field, word)| {
        // Reversed, so that the first range wins.
        let limits = ranges
            .iter()
            .rev()
            .flat_map(|range| items(&range["spec"], "limits"));
        let amounts = limits
            .filter(|item| item["type"] == "Container")
            .flat_map(|item| entries(item, field));
        (word, amounts.collect_map())
    });
    if defaults
        .iter()
        .any(|(_, amounts)| amounts.len() > DEFAULTS_MAX)
    {
        return Err(TooManyDefaults);
    }
    let mut notes = Vec::new();
    for (containers, kind) in [
        ("containers", "container"),
        ("initContainers", "init container"),
    ] {
        for container in items_mut(&mut pod["spec"], containers) {
            for (word, amounts) in defaults.iter().filter(|(_, amounts)| !amounts.is_empty()) {
                let list = &mut container["resources"][format!("{word}s")];
                let mut added = Vec::new();
                for (name, amount) in amounts {
                    if list[name].is_null() {
                        list[name] = Value::clone(amount);
                        added.push(name.as_str());
                    }
                }
                if !added.is_empty() {
                    notes.push(format!(
                        "{} {word} for {kind} {}",
                        added.join(", "),
                        text(container, "name")
                    ));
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
