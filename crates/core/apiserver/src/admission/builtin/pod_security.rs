//! Pod Security admission: a namespace's `pod-security.kubernetes.io/*` labels restrict its pods.
//!
//! Pods that violate the `enforce` level are rejected. Violations of `audit` go to the audit log
//! and violations of `warn` to the client; both also apply to objects with a pod template. A
//! cluster setting gives the level to enforce in namespaces without an `enforce` label. If it gives
//! none, the rule in `unlabeled` applies.
//!
//! The rules and messages follow `k8s.io/pod-security-admission` 0.36.

mod checks;
mod policy;
mod unlabeled;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::json::items;
use coracle_api::{Cause, ObjectKey, Status, resources};
use serde_json::Value;

use self::checks::Pod;
use self::policy::{Level, LevelVersion, Policy};
use crate::context::Context;
use crate::error;

/// The maximum number of existing pods checked against a namespace's new level. Kubernetes stops at
/// 3,000 pods or after a second. Here the check blocks the request's thread, for about 20
/// microseconds per pod.
const PODS_MAX: usize = 1000;
/// Subresources of pods that do not change a pod's privileges.
const IGNORED: [&str; 8] = [
    "attach",
    "binding",
    "eviction",
    "exec",
    "log",
    "portforward",
    "proxy",
    "status",
];

const ENFORCED: &str = "pod-security.kubernetes.io/enforce-policy";
/// The policy reported for a pod in an unrestricted namespace, whatever version its labels name.
const NOTHING_ENFORCED: &str = "privileged:latest";
const VIOLATIONS: &str = "pod-security.kubernetes.io/audit-violations";
const ERROR: &str = "pod-security.kubernetes.io/error";

/// Applies Pod Security to a valid object.
///
/// # Errors
///
/// Returns 403 if a pod violates the level that its namespace enforces, or if a user without a
/// cluster-wide role lowers a namespace's level. Returns 422 if a namespace's labels hold an
/// invalid level or version.
pub(super) fn admit(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let subresource = context.path.subresource.as_str();
    if context.is_core("namespaces") {
        unlabeled::admit_namespace(context, object, old)?;
        return admit_namespace(context, object, old);
    }
    let Some(template) = context
        .strategy
        .pod_template
        .and_then(|at| object.pointer(at))
    else {
        return Ok(());
    };
    let is_pod = context.is_core("pods");
    let is_ignored = if is_pod {
        IGNORED.contains(&subresource)
    } else {
        !subresource.is_empty()
    };
    if is_ignored {
        return Ok(());
    }
    let namespace = context.view.object(&ObjectKey::new(
        resources::NAMESPACES,
        "",
        &context.path.namespace,
    ));
    let Some(namespace) = namespace else {
        return Ok(());
    };
    unlabeled::admit_template(context, namespace, object, old)?;
    let default = default_level(context, &context.path.namespace);
    let (policy, errors) = Policy::of(default, |label| {
        namespace.metadata().labels.get(label).map(String::as_str)
    });
    if errors.is_empty() && policy.is_unrestricted(is_pod) {
        if is_pod {
            context
                .annotations
                .push((ENFORCED.into(), NOTHING_ENFORCED.to_owned()));
        }
        return Ok(());
    }
    // An existing pod may predate a stricter level. Updates that keep its images must still
    // succeed.
    if is_pod && old.is_some_and(|old| !changes_images(&object["spec"], &old["spec"])) {
        return Ok(());
    }
    if !errors.is_empty() {
        context.annotations.push((
            ERROR.into(),
            format!("Failed to parse policy: {}", Cause::join(&errors)),
        ));
    }
    let pod = Pod::of(template);
    if is_pod {
        context
            .annotations
            .push((ENFORCED.into(), policy.enforce.to_string()));
    }
    // Audit comes before enforcement, so that the annotation is recorded for a rejected pod too.
    let audited = checks::violations(policy.audit, &pod);
    if !audited.is_empty() {
        let text = format!(
            "would violate PodSecurity \"{}\": {}",
            policy.audit,
            checks::details(&audited)
        );
        context.annotations.push((VIOLATIONS.into(), text));
    }
    // Only pods are rejected. An object with a pod template gets audit annotations and warnings.
    if is_pod {
        let found = checks::violations(policy.enforce, &pod);
        if !found.is_empty() {
            let message = format!(
                "violates PodSecurity \"{}\": {}",
                policy.enforce,
                checks::details(&found)
            );
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            return Err(Status::forbidden(
                &context.resource.group_resource,
                name,
                message,
            ));
        }
    }
    let warned = checks::violations(policy.warn, &pod);
    if !warned.is_empty() {
        let text = format!(
            "would violate PodSecurity \"{}\": {}",
            policy.warn,
            checks::details(&warned)
        );
        context.warnings.push(text);
    }
    Ok(())
}

/// Returns the level to enforce in a namespace without an `enforce` label. `kube-system` is exempt
/// because cluster add-ons often need access to the node.
fn default_level(context: &Context<'_>, namespace: &str) -> Level {
    if namespace == "kube-system" {
        Level::Privileged
    } else {
        context.view.settings().pod_security
    }
}

/// Whether a pod update changes an image. Images are the only mutable part of a pod that matters
/// here.
fn changes_images(new: &Value, old: &Value) -> bool {
    ["containers", "initContainers", "ephemeralContainers"]
        .into_iter()
        .any(|list| {
            let new = items(new, list);
            let old = items(old, list);
            let is_known = |container: &Value| {
                old.iter().any(|old| {
                    old["name"] == container["name"] && old["image"] == container["image"]
                })
            };
            new.len() != old.len() || !new.iter().all(is_known)
        })
}

fn admit_namespace(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let default = default_level(context, name);
    let of = |object: &Value| {
        Policy::of(default, |label| {
            object["metadata"]["labels"][label].as_str()
        })
    };
    let (policy, errors) = of(object);
    let before = old.map(of);
    // Only a user with a cluster-wide role may lower the level or its version. This check comes
    // before the early return for subresources, because they can change labels too.
    if let Some((Policy { enforce, .. }, _)) = before
        && enforce.level != Level::Privileged
        && (policy.enforce.level < enforce.level || policy.enforce.version < enforce.version)
        && !context.may_update_namespace(name, &context.path.subresource)
    {
        let user = &context.request.user.name;
        let requested = policy.enforce;
        let message = format!(
            "User {user:?} cannot lower PodSecurity from \"{enforce}\" to \"{requested}\": \
             that needs a ClusterRoleBinding to a role that may update namespaces"
        );
        return Err(Status::forbidden(
            &context.resource.group_resource,
            name,
            message,
        ));
    }
    if !context.path.subresource.is_empty() {
        return Ok(());
    }
    // Labels that were already invalid may stay unchanged.
    if !errors.is_empty() && before.as_ref().is_none_or(|(_, before)| *before != errors) {
        return Err(error::invalid(context.resource, name, errors));
    }
    let Some((before, _)) = before else {
        return Ok(());
    };
    // Any change of version counts as stricter, because the checks differ between versions.
    let is_stricter = policy.enforce.version != before.enforce.version
        || policy.enforce.level > before.enforce.level;
    if policy.enforce != before.enforce && policy.enforce.level != Level::Privileged && is_stricter
    {
        let warnings = existing_pods(context, name, policy.enforce);
        context.warnings.extend(warnings);
    }
    Ok(())
}

/// Returns warnings about existing pods that violate a namespace's new level. One pod per
/// controller is checked first, because its siblings are nearly identical.
fn existing_pods(context: &Context<'_>, namespace: &str, standard: LevelVersion) -> Vec<String> {
    let mut first = Vec::new();
    let mut others = Vec::new();
    let mut controllers = BTreeSet::new();
    for pod in context.view.list(&resources::PODS, Some(namespace)) {
        let is_first = pod
            .metadata()
            .controller()
            .is_none_or(|owner| controllers.insert(&owner.uid));
        let list = if is_first { &mut first } else { &mut others };
        list.push(pod);
    }
    first.append(&mut others);
    let count = first.len();
    first.truncate(PODS_MAX);
    let mut found: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pod in &first {
        let violations = checks::violations(standard, &Pod::of(&pod.value(None)));
        if !violations.is_empty() {
            found
                .entry(checks::reasons(&violations))
                .or_default()
                .push(&pod.key().name);
        }
    }
    let mut warnings = Vec::new();
    if first.len() < count {
        let checked = first.len();
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {checked} of {count} existing pods"
        ));
    }
    if !found.is_empty() {
        warnings.push(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{standard}\""
        ));
    }
    let mut lines: Vec<String> = found
        .iter()
        .map(|(reasons, pods)| line(reasons, pods))
        .collect();
    lines.sort();
    warnings.append(&mut lines);
    warnings
}

/// Formats the violations that a group of pods shares, prefixed with the first pod's name.
fn line(reasons: &str, pods: &[&str]) -> String {
    let name = pods.iter().min().copied().unwrap_or_default();
    match pods.len() {
        0 | 1 => format!("{name}: {reasons}"),
        2 => format!("{name} (and 1 other pod): {reasons}"),
        more => format!("{name} (and {} other pods): {reasons}", more - 1),
    }
}
