//! Builds the metadata and the status of the Node object.

use std::collections::BTreeMap;

use coracle_api::Quantity;
use coracle_api::annotations::interfaces;
use coracle_api::cluster::settings::FEATURE_FAST_FAILOVER;
use coracle_api::storage::{FEATURE_FUSE_VOLUMES, FEATURE_REPLICATED_VOLUMES};
use coracle_api::typed::READY;
use coracle_api::well_known::{
    ARCH_LABEL, CONTAINER_RUNTIME_UNHEALTHY, FUSE_CONDITION, HOST_OS_LABEL, HOSTNAME_LABEL,
    MEMORY_LIMITS_CONDITION, NODE_SLEEPING, NODE_STOPPING, OS_LABEL,
};
use coracle_api::workload::pod::{FEATURE_RESIZE_INIT, FEATURE_RESIZE_POD, FEATURE_RESTART_ALL};
use coracle_base::Timestamp;
use coracle_runtime::{RuntimeError, RuntimeKind};
use serde_json::{Value, json};

use super::{Absence, NodeReport};
use crate::context::Context;
use crate::{NodeConfig, RuntimeFeature, RuntimeInfo, reasons};

/// Returns whether the external runtimes are usable, with a message, or `None` if the node has
/// none.
fn runtime_health(
    runtimes: &BTreeMap<RuntimeKind, Result<String, RuntimeError>>,
) -> Option<(bool, String)> {
    let first = runtimes.values().next()?;
    let problem = runtimes.values().find_map(|health| health.as_ref().err());
    Some(match (problem, first) {
        (Some(error), _) => (false, error.to_string()),
        (None, health) => (
            true,
            format!("{} can be used", health.as_deref().unwrap_or_default()),
        ),
    })
}

/// Returns the labels that a node registers with.
pub(crate) fn labels(config: &NodeConfig) -> BTreeMap<String, String> {
    let mut labels = config.labels.clone();
    labels.insert(HOSTNAME_LABEL.into(), config.name.clone());
    labels.insert(ARCH_LABEL.into(), config.architecture.clone());
    // Helm charts select `linux` to avoid Windows containers. A guest sees the same WASI on every
    // operating system, so every node claims it.
    labels.insert(OS_LABEL.into(), "linux".into());
    if config.operating_system != "linux" {
        labels.insert(HOST_OS_LABEL.into(), config.operating_system.clone());
    }
    labels
}

/// Returns the Node's labels that advertise an interface that this node does not offer.
pub(super) fn stale_labels<'a>(context: &'a Context<'_>) -> impl Iterator<Item = &'a String> {
    let named = context
        .shared
        .node_labels
        .keys()
        .filter(|key| key.starts_with(interfaces::LABEL_PREFIX));
    let config = &context.shared.config;
    named.filter(|key| !config.follows_object && !config.labels.contains_key(*key))
}

pub(super) fn metadata(config: &NodeConfig) -> Value {
    let mut metadata = json!({"name": config.name, "labels": labels(config)});
    if !config.annotations.is_empty() {
        metadata["annotations"] = json!(config.annotations);
    }
    metadata
}

pub(super) fn status(
    config: &NodeConfig,
    ready: bool,
    report: &NodeReport,
    now: Timestamp,
) -> Value {
    let kibibytes = |bytes: u64| format!("{}Ki", bytes / 1024);
    let mut capacity = json!({
        "cpu": Quantity::from_millis(config.capacity.cpu_millis as i64).to_string(),
        "memory": kibibytes(config.capacity.memory),
        "pods": config.capacity.pods.to_string(),
    });
    for (name, amount) in &config.extended {
        capacity[name] = json!(amount.to_string());
    }
    let mut allocatable = capacity.clone();
    allocatable["memory"] = json!(kibibytes(config.allocatable("memory")));
    for name in config.extended.keys() {
        allocatable[name] = json!(config.allocatable(name).to_string());
    }
    for (name, amount) in report
        .advertised
        .iter()
        .filter(|(name, _)| !config.extended.contains_key(*name))
    {
        allocatable[name] = amount.clone();
    }
    let condition = |kind: &str, status: &str, reason: &str, message: &str| {
        // `lastTransitionTime` must only change when the status does.
        let same = report
            .observed
            .get(kind)
            .filter(|(known, _)| known == status);
        json!({
            "type": kind,
            "status": status,
            "lastHeartbeatTime": now.rfc3339(),
            "lastTransitionTime": same.map_or(now, |(_, since)| *since).rfc3339(),
            "reason": reason,
            "message": message,
        })
    };
    let mut conditions: Vec<Value> = report
        .pressures()
        .map(
            |(kind, status, [reason, message, _])| match report.pressure.get(kind) {
                Some(cause) => condition(kind, status, reason, &format!("{message} ({cause})")),
                None => condition(kind, status, reason, message),
            },
        )
        .collect();
    if let Some((healthy, message)) = runtime_health(&report.runtimes) {
        let (status, reason) = if healthy {
            ("False", reasons::CONTAINER_RUNTIME_IS_HEALTHY)
        } else {
            ("True", reasons::CONTAINER_RUNTIME_UNHEALTHY)
        };
        conditions.push(condition(
            CONTAINER_RUNTIME_UNHEALTHY,
            status,
            reason,
            &message,
        ));
    } else if report.has_obsolete_failure {
        let kind = CONTAINER_RUNTIME_UNHEALTHY;
        conditions.push(condition(kind, "True", "Disabled", "containers are off"));
    }
    let (reason, message) = match report.absence {
        Some(Absence::Stop) => (NODE_STOPPING, "node is shutting down"),
        Some(Absence::Sleep) => (NODE_SLEEPING, "node is going to sleep"),
        None => ("KubeletReady", "kubelet is posting ready status"),
    };
    conditions.extend(report.fuse.as_ref().map(|result| match result {
        Ok(()) => condition(
            FUSE_CONDITION,
            "True",
            "Available",
            "containers can mount replicated claims",
        ),
        Err(error) => condition(FUSE_CONDITION, "False", "Unavailable", error.message()),
    }));
    conditions.extend(report.limits_memory.map(|are_enforced| {
        let kind = MEMORY_LIMITS_CONDITION;
        if are_enforced {
            condition(kind, "True", "Enforced", "containers have their memory limits")
        } else {
            let message = "the memory limits of containers are not enforced, because Docker Engine has no memory cgroup";
            condition(kind, "False", "NotEnforced", message)
        }
    }));
    if !ready {
        let message = "[container runtime status check may not have completed yet]";
        conditions.push(condition(READY, "False", "KubeletNotReady", message));
    } else if !report.is_observed(READY, "True") {
        conditions.push(condition(READY, "True", reason, message));
    } else if report.observed_absence != report.absence {
        // Leave out the status. Repeating `True` could overwrite an `Unknown` that the watch has
        // not delivered yet.
        conditions.push(json!({"type": READY, "reason": reason, "message": message}));
    }
    let mut status = json!({
        "capacity": capacity,
        "allocatable": allocatable,
        "declaredFeatures": declared_features(config),
        "conditions": conditions,
        "addresses": [
            {"type": "InternalIP", "address": config.address.to_string()},
            {"type": "Hostname", "address": config.name},
        ],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": config.port}},
        "nodeInfo": {
            "machineID": config.machine_id,
            "systemUUID": config.machine_id,
            "bootID": config.boot_id,
            "kernelVersion": config.kernel_version,
            "osImage": config.os_image,
            "containerRuntimeVersion": config.container_runtime_version,
            "kubeletVersion": config.kubelet_version,
            "kubeProxyVersion": "",
            "operatingSystem": config.operating_system,
            "architecture": config.architecture,
        },
    });
    // A fake runtime accepts every handler, so its node lists none.
    if config.runtimes.values().all(|info| info.handlers.is_some()) {
        let usable = config
            .runtimes
            .iter()
            .filter(|(kind, _)| report.runtimes.get(kind).is_none_or(Result::is_ok));
        let handlers = usable.flat_map(|(_, info)| info.handlers.iter().flatten());
        status["runtimeHandlers"] = handlers.map(|name| json!({"name": name})).collect();
    }
    status
}

/// Returns `status.declaredFeatures`, which Kubernetes keeps sorted.
fn declared_features(config: &NodeConfig) -> Vec<&'static str> {
    let mounts = |info: &RuntimeInfo| info.features.contains(&RuntimeFeature::ReplicatedVolumes);
    let containers = config.runtimes.get(&RuntimeKind::Container);
    let mut features = Vec::new();
    if config.fast_failover {
        features.push(FEATURE_FAST_FAILOVER);
    }
    if containers.is_some_and(mounts) {
        features.push(FEATURE_FUSE_VOLUMES);
    }
    if config.runtimes.values().any(mounts) {
        features.push(FEATURE_REPLICATED_VOLUMES);
    }
    features.extend([FEATURE_RESIZE_POD, FEATURE_RESIZE_INIT, FEATURE_RESTART_ALL]);
    features
}
