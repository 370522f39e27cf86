//! The mutable and immutable fields of a pod.

use coracle_api::json::{items, items_mut, restore, set, text};
use coracle_api::workload::pod;
use serde_json::Value;

use crate::strategy::restore_metadata;
use crate::validation::container;
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::name::{dns_subdomain, qualified_name};

const UPDATABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,\
    `spec.tolerations` (only additions to existing tolerations),\
    `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Validates a change to a pod's spec. The new spec is validated on its own elsewhere.
pub(super) fn check_spec(new: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    for list in ["containers", "initContainers"] {
        if !check_containers(
            items(new, list),
            items(old, list),
            &path.child(list),
            causes,
        ) {
            return;
        }
    }
    if !check_deadline(new, old, &path.child("activeDeadlineSeconds"), causes) {
        return;
    }
    check_tolerations(
        items(new, "tolerations"),
        items(old, "tolerations"),
        &path.child("tolerations"),
        causes,
    );
    let had = |name: &str| {
        items(old, "schedulingGates")
            .iter()
            .any(|gate| text(gate, "name") == name)
    };
    for (gate, at) in path.items(new, "schedulingGates") {
        let name = text(gate, "name");
        if !had(name) {
            let detail =
                format!("only deletion is allowed, but found new scheduling gate '{name}'");
            causes.forbidden(&at.child("name"), &detail);
        }
    }
    check_immutable_fields(new, old, path, causes);
}

/// Checks that ephemeral containers are only added, never changed or removed.
pub(super) fn check_ephemeral(new: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let path = path.child("ephemeralContainers");
    container::check_ephemeral_containers(new, &path, causes);
    for old in items(old, "ephemeralContainers") {
        let name = text(old, "name");
        match items(new, "ephemeralContainers")
            .iter()
            .find(|new| text(new, "name") == name)
        {
            None => causes.forbidden(
                &path,
                &format!("existing ephemeral containers \"{name}\" may not be removed\n"),
            ),
            Some(new) if new != old => {
                causes.forbidden(
                    &path,
                    &format!("existing ephemeral containers \"{name}\" may not be changed\n"),
                );
            }
            Some(_) => {}
        }
    }
}

/// Checks an update to a list of containers. Returns `false` if validation should stop.
fn check_containers(new: &[Value], old: &[Value], path: &FieldPath, causes: &mut Causes) -> bool {
    if new.len() != old.len() {
        causes.forbidden(path, "pod updates may not add or remove containers");
        return false;
    }
    for (index, container) in new.iter().enumerate() {
        let image = text(container, "image");
        let at = path.index(index).child("image");
        if image.is_empty() {
            causes.required(&at, "");
        }
        if image.trim() != image {
            causes.invalid(&at, image, "must not have leading or trailing whitespace");
        }
    }
    true
}

fn check_deadline(new: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) -> bool {
    let new = new["activeDeadlineSeconds"].as_i64();
    let old = old["activeDeadlineSeconds"].as_i64();
    match (new, old) {
        (Some(new), _) if !(0..=i64::from(i32::MAX)).contains(&new) => {
            causes.invalid(path, new, "must be between 0 and 2147483647, inclusive");
            false
        }
        (Some(new), Some(old)) if old < new => {
            causes.invalid(path, new, "must be less than or equal to previous value");
            false
        }
        (None, Some(_)) => {
            causes.invalid(
                path,
                Value::Null,
                "must not update from a positive integer to nil value",
            );
            true
        }
        _ => true,
    }
}

/// Checks that existing tolerations are kept. Only their `tolerationSeconds` may change.
fn check_tolerations(new: &[Value], old: &[Value], path: &FieldPath, causes: &mut Causes) {
    let bare = |toleration: &Value| {
        let mut bare = toleration.clone();
        set(&mut bare, "tolerationSeconds", Value::Null);
        bare
    };
    if old
        .iter()
        .any(|old| !new.iter().any(|new| bare(new) == bare(old)))
    {
        causes.forbidden(
            path,
            "existing toleration can not be modified except its tolerationSeconds",
        );
    }
}

/// Resets every mutable field in a copy of the spec, and forbids any remaining difference.
fn check_immutable_fields(new: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let mut retained = new.clone();
    for list in ["containers", "initContainers"] {
        for (container, old) in items_mut(&mut retained, list)
            .iter_mut()
            .zip(items(old, list))
        {
            restore(container, old, "image");
        }
    }
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        restore(&mut retained, old, field);
    }
    let grace = "terminationGracePeriodSeconds";
    if old[grace].as_i64().is_some_and(|seconds| seconds < 0) && retained[grace] == 1 {
        restore(&mut retained, old, grace);
    }
    if !items(old, "schedulingGates").is_empty() {
        relax_gated(&mut retained, old, path, causes);
    }
    if !equal(&retained, old) {
        let detail = format!(
            "pod updates may not change fields other than {UPDATABLE}\n{}",
            unified_diff(old, &retained)
        );
        causes.forbidden(path, &detail);
    }
}

/// Allows additions to the `nodeSelector` of a pod that still has scheduling gates.
fn relax_gated(retained: &mut Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let new_labels = &retained["nodeSelector"];
    let old_labels = &old["nodeSelector"];
    if !same(new_labels, old_labels) {
        let retains_all = old_labels
            .as_object()
            .is_none_or(|map| map.iter().all(|(k, v)| new_labels.get(k) == Some(v)));
        if !retains_all {
            let detail =
                "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
            causes.invalid(&path.child("nodeSelector"), new_labels.clone(), detail);
        }
        restore(retained, old, "nodeSelector");
    }
}

pub(super) fn check_status(new: &Value, old: &Value, causes: &mut Causes) {
    let status = &new["status"];
    let was = &old["status"];
    let path = FieldPath::new("status");
    for (index, condition) in items(status, "conditions").iter().enumerate() {
        let kind = text(condition, "type");
        let at = path.child("conditions").index(index);
        if let Some(generation) = condition["observedGeneration"]
            .as_i64()
            .filter(|generation| *generation < 0)
        {
            causes.invalid(
                &at.child("observedGeneration"),
                generation,
                "must be a non-negative integer",
            );
        }
        causes.invalid_each(&at.child("Type"), kind, qualified_name(kind));
    }
    let nominated = text(status, "nominatedNodeName");
    if !nominated.is_empty() && nominated != text(was, "nominatedNodeName") {
        causes.invalid_each(
            &path.child("nominatedNodeName"),
            nominated,
            dns_subdomain(nominated),
        );
    }
    causes.immutable(
        &path.child("qosClass"),
        &status["qosClass"],
        &was["qosClass"],
    );
    check_restarts(new, old, &path.child("containerStatuses"), causes);
}

/// Returns whether `check_status` needs the old pod's spec, which is the case once a container has
/// terminated.
pub fn status_check_reads_spec(old: &Value) -> bool {
    items(&old["status"], "containerStatuses")
        .iter()
        .any(is_terminated)
}

fn is_terminated(container: &Value) -> bool {
    !container["state"]["terminated"].is_null()
}

/// Checks that a terminated container stays terminated if its restart policy forbids a restart.
fn check_restarts(new: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    if !status_check_reads_spec(old) || pod::may_restart_all(&old["spec"]) {
        return;
    }
    for (index, was) in items(&old["status"], "containerStatuses")
        .iter()
        .enumerate()
    {
        let name = text(was, "name");
        let find = |list: &[Value]| {
            list.iter()
                .find(|container| text(container, "name") == name)
                .cloned()
        };
        let Some(is) = find(items(&new["status"], "containerStatuses")) else {
            continue;
        };
        if !is_terminated(was) || is_terminated(&is) {
            continue;
        }
        let own = find(items(&old["spec"], "containers")).unwrap_or_default();
        let policy = own["restartPolicy"]
            .as_str()
            .unwrap_or_else(|| text(&old["spec"], "restartPolicy"));
        let code = was["state"]["terminated"]["exitCode"].as_i64().unwrap_or(0);
        let stays = policy == "Never" || (policy == "OnFailure" && code == 0);
        if stays && pod::restart_action(&own["restartPolicyRules"], code).is_none() {
            causes.forbidden(
                &path.index(index).child("state"),
                "may not be transitioned to non-terminated state",
            );
        }
    }
}

/// Discards the client's changes, so that a subresource can apply only its own fields.
pub(super) fn restore_all(object: &mut Value, old: &Value) {
    restore(object, old, "spec");
    restore(object, old, "status");
    restore_metadata(object, old);
}

/// Compares two specs, treating an absent field as equal to an empty or `false` one.
fn equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(left), Value::Object(right)) => left
            .keys()
            .chain(right.keys())
            .all(|key| equal(&a[key.as_str()], &b[key.as_str()])),
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(a, b)| equal(a, b))
        }
        (Value::Null, Value::Object(map)) | (Value::Object(map), Value::Null) => {
            map.values().all(|value| equal(value, &Value::Null))
        }
        (Value::Null, Value::Bool(false)) | (Value::Bool(false), Value::Null) => true,
        _ => same(a, b),
    }
}

/// Formats the differing lines as one hunk of a unified diff, with three lines of context.
fn unified_diff(old: &Value, new: &Value) -> String {
    const CONTEXT_LINES: usize = 3;
    let pretty = |value: &Value| serde_json::to_string_pretty(value).unwrap_or_default();
    let old = pretty(old);
    let new = pretty(new);
    let old: Vec<&str> = old.lines().collect();
    let new: Vec<&str> = new.lines().collect();
    let head = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
    let shortest = old.len().min(new.len()) - head;
    let tail = old
        .iter()
        .rev()
        .zip(new.iter().rev())
        .take(shortest)
        .take_while(|(a, b)| a == b)
        .count();
    let start = head.saturating_sub(CONTEXT_LINES);
    let old_end = old.len() - tail;
    let new_end = new.len() - tail;
    let end = (old_end + CONTEXT_LINES).min(old.len());
    let old_count = end - start;
    let new_count = new_end + (end - old_end) - start;
    let line = start + 1;
    let mut text = format!("@@ -{line},{old_count} +{line},{new_count} @@\n");
    let lines = old[start..head].iter().map(|line| (' ', line));
    let lines = lines.chain(old[head..old_end].iter().map(|line| ('-', line)));
    let lines = lines.chain(new[head..new_end].iter().map(|line| ('+', line)));
    for (mark, line) in lines.chain(old[old_end..end].iter().map(|line| (' ', line))) {
        text.push(mark);
        text.push_str(line);
        text.push('\n');
    }
    text
}
