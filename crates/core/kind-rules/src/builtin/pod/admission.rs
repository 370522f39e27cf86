//! Admission of a new pod: service account, priority, runtime class, tolerations, region and zone.
//!
//! Sources: Kubernetes' admission plugins ServiceAccount, Priority, DefaultTolerationSeconds,
//! RuntimeClass and PodTopologyLabels.

use std::fmt::Display;
use std::sync::Arc;

use coracle_api::json::{entries, include, items, items_mut, object_mut, push, set, text};
use coracle_api::well_known::ZONE_LABEL;
use coracle_api::workload::taint::{NOT_READY, UNREACHABLE};
use coracle_api::{GroupResource, ObjectKey, Status, resources};
use coracle_base::Rng;
use coracle_store::View;
use serde_json::{Value, json};

use crate::builtin::priority_class;
use crate::plugins::Plugin;
use crate::strategy::StrategyContext;
use crate::validation::field::same;

/// Where containers find the token, the CA certificate and the namespace.
const TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The name prefix of the volume that is mounted at `TOKEN_PATH`.
const TOKEN_VOLUME: &str = "kube-api-access-";
/// The lifetime of a token in seconds. The extra seven seconds distinguish these tokens from others
/// that last an hour.
const TOKEN_SECONDS: i64 = 3607;
/// The annotation of mirror pods, which represent static pods that a node runs from a local file.
/// Service account admission leaves them unchanged.
const MIRROR: &str = "kubernetes.io/config.mirror";
/// Labels that a pod gets from its node, so that its containers can read them.
const TOPOLOGY: [&str; 2] = ["topology.kubernetes.io/region", ZONE_LABEL];

/// Runs the admission steps for a new pod, modifying it or rejecting it.
pub(super) fn admit(context: &mut StrategyContext<'_>, pod: &mut Value) -> Result<(), Status> {
    object_mut(pod, "spec");
    let components = context.components;
    if components.runs(Plugin::LimitRanger) {
        super::limit_ranges::default_pod(context.view, pod)
            .map_err(|error| forbidden(pod, error))?;
    }
    if components.runs(Plugin::ServiceAccount) {
        admit_service_account(context, pod)?;
    }
    if components.runs(Plugin::Priority) {
        admit_priority(context, pod)?;
    }
    if components.runs(Plugin::DefaultTolerationSeconds) {
        add_default_tolerations(context, pod);
    }
    if components.runs(Plugin::PodTopologyLabels) {
        let node = text(&pod["spec"], "nodeName").to_owned();
        add_topology(context.view, &node, pod);
    }
    if components.runs(Plugin::RuntimeClass) {
        admit_runtime_class(context, pod)?;
    }
    Ok(())
}

/// Copies a node's region and zone labels to an object, unless the object already has them.
pub fn add_topology(view: &View, node: &str, object: &mut Value) {
    let Some(node) = view.object(&ObjectKey::new(resources::NODES, "", node)) else {
        return;
    };
    for name in TOPOLOGY {
        if let Some(value) = node.metadata().labels.get(name)
            && let Some(labels) =
                object_mut(object, "metadata").and_then(|metadata| object_mut(metadata, "labels"))
            && labels.get(name).is_none()
        {
            set(labels, name, value.as_str());
        }
    }
}

fn forbidden(pod: &Value, detail: impl Display) -> Status {
    let meta = &pod["metadata"];
    let name = [text(meta, "name"), text(meta, "generateName"), "Unknown"];
    let name = name
        .into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or_default();
    Status::forbidden(&resources::PODS, name, detail)
}

/// Looks up an object. `namespace` is empty for a cluster-scoped resource.
fn look_up(
    context: &StrategyContext<'_>,
    resource: GroupResource,
    namespace: &str,
    name: &str,
) -> Option<Arc<Value>> {
    context
        .view
        .typed(&ObjectKey::new(resource, namespace, name))
}

/// Returns whether a new pod needs the `default` ServiceAccount and its namespace has none.
pub fn lacks_default_account(view: &View, pod: &Value) -> bool {
    let namespace = text(&pod["metadata"], "namespace");
    matches!(text(&pod["spec"], "serviceAccountName"), "" | "default")
        && pod["metadata"]["annotations"].get(MIRROR).is_none()
        && view
            .object(&ObjectKey::new(
                resources::SERVICE_ACCOUNTS,
                namespace,
                "default",
            ))
            .is_none()
}

fn admit_service_account(context: &mut StrategyContext<'_>, pod: &mut Value) -> Result<(), Status> {
    if pod["metadata"]["annotations"].get(MIRROR).is_some() {
        if text(&pod["spec"], "serviceAccountName").is_empty() {
            return Ok(());
        }
        return Err(forbidden(
            pod,
            "a mirror pod may not reference service accounts",
        ));
    }
    if text(&pod["spec"], "serviceAccountName").is_empty() {
        set(&mut pod["spec"], "serviceAccountName", "default");
    }
    let namespace = text(&pod["metadata"], "namespace").to_owned();
    let name = text(&pod["spec"], "serviceAccountName").to_owned();
    let Some(account) = look_up(context, resources::SERVICE_ACCOUNTS, &namespace, &name) else {
        let detail = format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        );
        return Err(forbidden(pod, detail));
    };
    let spec = &mut pod["spec"];
    let wants = spec["automountServiceAccountToken"].as_bool();
    // The pod's setting overrides the ServiceAccount's.
    if wants
        .or(account["automountServiceAccountToken"].as_bool())
        .unwrap_or(true)
    {
        mount_token(spec, context.rng);
    }
    if items(spec, "imagePullSecrets").is_empty() {
        let secrets = items(&account, "imagePullSecrets").to_vec();
        if !secrets.is_empty() {
            set(spec, "imagePullSecrets", secrets);
        }
    }
    Ok(())
}

/// Mounts the ServiceAccount's token into every container that has no other mount at that path.
fn mount_token(spec: &mut Value, rng: &mut Rng) {
    let existing = items(spec, "volumes")
        .iter()
        .map(|volume| text(volume, "name"));
    let existing = existing
        .into_iter()
        .find(|name| name.starts_with(TOKEN_VOLUME))
        .map(str::to_owned);
    let name = existing
        .clone()
        .unwrap_or_else(|| format!("{TOKEN_VOLUME}{}", rng.name_suffix(5)));
    let mount = || json!({"name": name, "readOnly": true, "mountPath": TOKEN_PATH});
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        for container in items_mut(spec, list) {
            if items(container, "volumeMounts")
                .iter()
                .all(|mount| mount["mountPath"] != TOKEN_PATH)
            {
                push(container, "volumeMounts", mount());
                mounted = true;
            }
        }
    }
    if mounted && existing.is_none() {
        // Assigned separately, because `json!` would copy the source.
        let mut volume = json!({"name": name});
        volume["projected"] = token_source();
        push(spec, "volumes", volume);
    }
}

fn token_source() -> Value {
    json!({"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace",
            "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]})
}

fn admit_priority(context: &StrategyContext<'_>, pod: &mut Value) -> Result<(), Status> {
    let name = text(&pod["spec"], "priorityClassName");
    let class = if name.is_empty() {
        priority_class::default_class(context.view)
    } else {
        let class = look_up(context, resources::PRIORITY_CLASSES, "", name)
            .or_else(|| priority_class::built_in(name).map(Arc::new));
        Some(class.ok_or_else(|| {
            forbidden(pod, format!("no PriorityClass with name {name} was found"))
        })?)
    };
    let (class_name, priority, policy) = match &class {
        Some(class) => {
            let policy = text(class, "preemptionPolicy");
            (
                text(&class["metadata"], "name"),
                class["value"].as_i64().unwrap_or(0),
                policy,
            )
        }
        None => ("", 0, "PreemptLowerPriority"),
    };
    let spec = &pod["spec"];
    if let Some(given) = spec["priority"].as_i64().filter(|given| *given != priority) {
        let detail = format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller \
             computed {priority} from the given PriorityClass name"
        );
        return Err(forbidden(pod, detail));
    }
    if let Some(given) = spec["preemptionPolicy"]
        .as_str()
        .filter(|given| !policy.is_empty() && *given != policy)
    {
        let detail = format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission \
             controller computed {policy} from the given PriorityClass name"
        );
        return Err(forbidden(pod, detail));
    }
    let spec = &mut pod["spec"];
    if !class_name.is_empty() {
        set(spec, "priorityClassName", class_name);
    }
    set(spec, "priority", priority);
    if !policy.is_empty() {
        set(spec, "preemptionPolicy", policy);
    }
    Ok(())
}

/// Makes a pod tolerate a not-ready or unreachable node for a while, unless it has its own
/// toleration. This runs on creation and on updates.
pub(super) fn add_default_tolerations(context: &StrategyContext<'_>, pod: &mut Value) {
    let seconds = context.view.settings().pod_toleration().as_secs();
    let spec = &mut pod["spec"];
    for key in [NOT_READY, UNREACHABLE] {
        let tolerates = |toleration: &Value| {
            let taint = text(toleration, "key");
            let effect = text(toleration, "effect");
            (taint == key || taint.is_empty()) && (effect == "NoExecute" || effect.is_empty())
        };
        if !items(spec, "tolerations").iter().any(tolerates) {
            let toleration = json!({"key": key, "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": seconds});
            push(spec, "tolerations", toleration);
        }
    }
}

fn admit_runtime_class(context: &StrategyContext<'_>, pod: &mut Value) -> Result<(), Status> {
    let class = match pod["spec"]["runtimeClassName"].as_str() {
        // Continue with an empty class, so that an overhead without a RuntimeClass is still
        // rejected.
        None => Arc::default(),
        Some(name) => match look_up(context, resources::RUNTIME_CLASSES, "", name) {
            Some(class) => class,
            None => {
                return Err(forbidden(
                    pod,
                    format!("pod rejected: RuntimeClass {name:?} not found"),
                ));
            }
        },
    };
    admit_overhead(&class["overhead"]["podFixed"], pod)?;
    for (key, value) in entries(&class["scheduling"], "nodeSelector") {
        let expected = value.as_str().unwrap_or_default();
        if let Some(given) = pod["spec"]["nodeSelector"][key.as_str()]
            .as_str()
            .filter(|given| *given != expected)
        {
            let detail = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {expected}; pod.spec.nodeSelector[{key}] = {given}"
            );
            return Err(forbidden(pod, detail));
        }
        if let Some(selector) = object_mut(&mut pod["spec"], "nodeSelector") {
            set(selector, key, expected);
        }
    }
    for toleration in items(&class["scheduling"], "tolerations") {
        include(&mut pod["spec"], "tolerations", toleration.clone());
    }
    Ok(())
}

fn admit_overhead(fixed: &Value, pod: &mut Value) -> Result<(), Status> {
    let given = &pod["spec"]["overhead"];
    let none_given = same(given, &Value::Null);
    if fixed.is_null() {
        if none_given {
            return Ok(());
        }
        let detail =
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
        return Err(forbidden(pod, detail));
    }
    if !none_given && given != fixed {
        return Err(forbidden(
            pod,
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead",
        ));
    }
    set(&mut pod["spec"], "overhead", fixed.clone());
    Ok(())
}
