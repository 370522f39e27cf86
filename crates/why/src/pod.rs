//! Explains why a pod is not ready. The rules follow the stages of a pod's startup: node, claims,
//! scheduler, volumes, containers.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api::resources::{NODES, PERSISTENT_VOLUME_CLAIMS};
use coracle_api::typed::{
    ContainerStatus, Event, Node, PersistentVolumeClaim, Pod, PodSchedulingGate, StringMap,
};
use coracle_api::{Fields, Object, storage};
use serde_json::Value;

use crate::finding::{Finding, Weight};
use crate::sight::whole;
use crate::value::{Reported, counted, name, pairs, scope, target, word};
use crate::{Sight, Verdict, claim, container, node};

/// The maximum number of unhealthy pods to examine for one workload or Service. Terminating pods
/// and the others are counted separately.
const EXAMINED_MAX: usize = 16;
/// The maximum number of claims to examine for one pod.
const CLAIMS_MAX: usize = 16;

/// Returns whether a pod needs no explanation. This reads no other objects, so it is cheap enough
/// to run on every pod in a cluster.
pub(crate) fn is_well(sight: &Sight<'_>, object: &Object) -> bool {
    let fields = object.fields(Fields::Only(&[("status", Fields::All)]));
    let pod = Pod(&fields);
    pod.status().phase() == "Succeeded"
        || (pod.is_ready()
            && !object.is_terminating()
            && sight.away(object.attribute("spec.nodeName")).is_none()
            && !pod
                .status()
                .init_and_main_statuses()
                .any(|status| container::is_between_crashes(sight, status)))
}

/// Returns the most relevant finding among these pods. Later pods win ties.
pub(crate) fn worst(sight: &Sight<'_>, pods: &[&Arc<Object>]) -> Option<Finding> {
    let troubled = |deleted: bool| {
        let pods = pods
            .iter()
            .rev()
            .filter(move |pod| pod.is_terminating() == deleted);
        pods.filter(|pod| !is_well(sight, pod)).take(EXAMINED_MAX)
    };
    let findings = troubled(false)
        .chain(troubled(true))
        .map(|pod| examine(sight, pod));
    findings.min_by_key(|finding| std::cmp::Reverse(finding.weight))
}

/// Returns the finding for one of these pods whose handler traps. Such a pod [looks
/// healthy](is_well) in its status, and only an Event reveals the problem.
pub(crate) fn with_failing_handler(sight: &Sight<'_>, pods: &[&Arc<Object>]) -> Option<Finding> {
    let failures =
        sight.events_with_reason(&pods.first()?.key().namespace, container::HANDLER_FAILED);
    let recent = failures.filter(|event| container::still_counts(sight, Event(event)));
    let names: BTreeSet<String> = recent
        .map(|event| Event(&event).involved_object().name().to_owned())
        .collect();
    let suspects = pods
        .iter()
        .rev()
        .filter(|pod| !pod.is_terminating() && names.contains(&*pod.key().name));
    suspects
        .take(EXAMINED_MAX)
        .map(|pod| examine(sight, pod))
        .find(|finding| finding.verdict == Verdict::Failing)
}

/// Examines a pod in order to explain its workload or Service.
fn examine(sight: &Sight<'_>, pod: &Object) -> Finding {
    let pod = whole(pod);
    let mut finding = find(sight, Pod(&pod));
    if finding.weight == Weight::Coming
        && container::is_recent(sight, Pod(&pod).metadata().creation_timestamp())
    {
        finding.weight = Weight::Starting;
    }
    finding
        .detail(format!("This is about pod {}.", name(&pod)))
        .involving(pod)
}

pub(crate) fn find(sight: &Sight<'_>, pod: Pod<'_>) -> Finding {
    let status = pod.status();
    let node = pod.spec().node_name();
    let has_ended = pod.is_terminal();
    // Check the node first, because a pod's status is stale once its node is lost.
    if !has_ended && let Some(finding) = without_node(sight, node) {
        // A pod with a local volume cannot move to another node, so the claim's advice is more
        // useful.
        return without_claim(sight, pod, &[]).unwrap_or(finding);
    }
    let events = sight.events(pod.json());
    if pod.metadata().deletion_timestamp().is_some() {
        return deletion(pod, &events);
    }
    if status.phase() == "Succeeded" {
        return Finding::healthy("The pod has completed.");
    }
    if has_ended && !status.reason().is_empty() {
        let reason = status.reason();
        return Finding::failing(format!(
            "The node ended the pod ({reason}): {}.",
            status.said()
        ))
        .run(
            "Remove the cause, then delete the pod: it never starts again.",
            format!("kubectl delete {}", target(pod.json())),
        );
    }
    if status.phase() == "Pending"
        && let Some(finding) = without_claim(sight, pod, &events)
    {
        return finding;
    }
    if node.is_empty() {
        return without_room(sight, pod).unwrap_or_else(|| unscheduled(pod));
    }
    if let Some(finding) = container::worst(sight, pod, &events) {
        return finding;
    }
    let ready = pod.status().ready();
    if ready.is_true() {
        let finding = Finding::healthy(format!("The pod is ready on node {node}."));
        let Some(restarted) = pod
            .status()
            .init_and_main_statuses()
            .find(|status| status.restart_count() > 0)
        else {
            return finding;
        };
        let times = counted(restarted.restart_count(), "time");
        return finding.detail(format!(
            "Container {} has restarted {times}.",
            restarted.name()
        ));
    }
    if ready.reason() == "ReadinessGatesNotReady" {
        return Finding::waiting(format!("A readiness gate holds the pod: {}.", ready.said()))
            .advise("Check the controller that sets this condition.");
    }
    if !ready.exists() && !has_ended {
        return Finding::waiting(format!("Node {node} has not reported on the pod yet."));
    }
    Finding::unknown("the pod is not ready, and no container reports a fault").run(
        "Read the pod's whole status.",
        format!("kubectl get {} -o yaml", target(pod.json())),
    )
}

fn without_node(sight: &Sight<'_>, name: &str) -> Option<Finding> {
    match sight.object(NODES, "", name) {
        _ if name.is_empty() => None,
        Ok(Some(node)) => Some(node::outage(sight, name, Node(&node))?.involving(node)),
        Ok(None) => Some(
            Finding::failing(format!(
                "The pod is bound to node {name}, which does not exist."
            ))
            .run(
                "Name another node in spec.nodeName, or none.",
                "kubectl get nodes",
            ),
        ),
        Err(_) => node::outage(sight, name, Node(&Value::Null)),
    }
}

fn deletion(pod: Pod<'_>, events: &[Value]) -> Finding {
    let mut running = pod
        .status()
        .init_and_main_statuses()
        .filter(|status| status.state().running().exists())
        .peekable();
    if running.peek().is_none()
        && let Some(finding) = Finding::of_finalizers(pod.json())
    {
        return finding;
    }
    let grace = pod.metadata().deletion_grace_period_seconds().unwrap_or(0);
    let lingers = |status: &ContainerStatus<'_>| {
        container::events_of(*status, events).any(|event| event.reason() == "StillRunning")
    };
    let Some(status) = running.find(lingers) else {
        return Finding::waiting(format!(
            "The pod is stopping, with a grace period of {grace}s."
        ))
        .weighs(Weight::Leaving);
    };
    let name = status.name();
    Finding::waiting(format!(
        "Container {name} still runs after SIGTERM, so the node waits out its grace period of {grace}s."
    ))
    .detail(
        "The first process of a container ignores SIGTERM unless it has a handler, and a shell does not pass it on.",
    )
    .advise("Make the program end on SIGTERM, or lower terminationGracePeriodSeconds.")
    .run("Kill this pod now.", format!("kubectl delete {} --now", target(pod.json())))
    .weighs(Weight::Lingering)
}

fn without_claim(sight: &Sight<'_>, pod: Pod<'_>, events: &[Value]) -> Option<Finding> {
    let claims = pod
        .spec()
        .volumes()
        .filter_map(|volume| Some((storage::claim_name(pod.metadata().name(), volume)?, volume)));
    claims.take(CLAIMS_MAX).find_map(|(name, volume)| {
        let Some(claim) = sight
            .object(PERSISTENT_VOLUME_CLAIMS, pod.metadata().namespace(), &name)
            .ok()?
        else {
            if volume.ephemeral().exists() {
                return Some(without_ephemeral_claim(&name, events));
            }
            return Some(
                Finding::failing(format!(
                    "The pod needs the PersistentVolumeClaim {name}, which does not exist."
                ))
                .run(
                    "Create the claim, or name an existing one.",
                    format!("kubectl get pvc{}", scope(pod.json())),
                ),
            );
        };
        Some(claim::find(sight, PersistentVolumeClaim(&claim)).involving(claim))
            .filter(|finding| finding.verdict == Verdict::Failing)
    })
}

/// Explains a missing ephemeral claim. A controller must create it, because the pod would reject
/// one that the user created.
fn without_ephemeral_claim(name: &str, events: &[Value]) -> Finding {
    let Some(refusal) = events
        .iter()
        .map(Event)
        .find(|event| event.reason() == "FailedBinding")
    else {
        return Finding::waiting(format!(
            "The controller has not created the ephemeral claim {name} yet."
        ));
    };
    Finding::failing(format!(
        "The API server refuses the claim {name}: {}.",
        refusal.said()
    ))
    .advise("Correct the volumeClaimTemplate, or the object that this message names.")
}

/// Phrases in the scheduler's message, each with its meaning and remedy. The scheduler runs these
/// checks from the last row to the first, so the first matching row describes the node that came
/// closest to fitting.
const REFUSALS: [(&str, &str, &str); 8] = [
    (
        "affinity rules",
        "No node meets the pod's affinity to other pods",
        "Relax spec.affinity, or add a node.",
    ),
    (
        "topology spread",
        "No node meets the pod's topology spread constraints",
        "Relax the constraints, or add a node.",
    ),
    (
        "Too many pods",
        "Every suitable node runs its maximum of pods",
        "Raise --max-pods, or add a node.",
    ),
    (
        "free ports",
        "The pod's hostPort is taken on every suitable node",
        "Use a Service, or another hostPort.",
    ),
    (
        "node affinity/selector",
        "No available node has the labels that the pod selects",
        "Label a node, or correct nodeSelector and node affinity.",
    ),
    (
        "untolerated taint",
        "Every available node has a taint that the pod does not tolerate",
        "Add a toleration, or remove the taint.",
    ),
    (
        "were unschedulable",
        "Every node is cordoned",
        "Open a node with `kubectl uncordon`.",
    ),
    (
        "no nodes available",
        "The cluster has no node",
        "Start a member without `--nodes 0`.",
    ),
];

/// Reports a node's pressure condition if taints are all that keeps the pod off the nodes. A
/// toleration would be the wrong remedy in that case.
fn without_room(sight: &Sight<'_>, pod: Pod<'_>) -> Option<Finding> {
    let scheduled = pod.status().conditions().of_type("PodScheduled");
    let said = scheduled
        .said()
        .split(". preemption:")
        .next()
        .unwrap_or_default();
    let (part, ..) = REFUSALS.iter().find(|(part, ..)| said.contains(part))?;
    if *part != "untolerated taint" || said.contains("Insufficient ") {
        return None;
    }
    let nodes = sight.list(NODES, "").ok()?;
    let finding = nodes
        .iter()
        .take(EXAMINED_MAX)
        .find_map(|node| node::fault(Node(&whole(node))))?;
    Some(
        finding
            .detail(format!("The scheduler says: {said}."))
            .weighs(Weight::Crowded),
    )
}

fn unscheduled(pod: Pod<'_>) -> Finding {
    let spec = pod.spec();
    let scheduled = pod.status().conditions().of_type("PodScheduled");
    if let Some(gate) = spec.scheduling_gates().next().map(PodSchedulingGate::name) {
        return Finding::waiting(format!("The scheduling gate {gate} holds the pod."));
    }
    if !scheduled.exists() {
        return Finding::waiting(format!(
            "The scheduler {} has not placed the pod yet.",
            spec.scheduler_name()
        ));
    }
    let said = scheduled
        .said()
        .split(". preemption:")
        .next()
        .unwrap_or_default();
    let finding =
        if let Some((_, rest)) = said.split_once("Insufficient ") {
            let resource = word(
                rest.split([',', ' '])
                    .next()
                    .unwrap_or_default()
                    .trim_end_matches('.'),
            );
            let containers = spec.containers();
            let asked: Vec<&str> = containers
                .filter_map(|one| StringMap(one.resources().requests().json()).get(resource))
                .collect();
            let asked = if asked.is_empty() {
                String::new()
            } else {
                format!(", whose containers request {}", asked.join(" + "))
            };
            Finding::failing(format!("No node has enough free {resource} for the pod{asked}.")).run(
            "Lower the request, stop other pods, or add a node. A limit alone counts as a request.",
            "kubectl describe nodes",
        )
        } else if let Some((part, cause, remedy)) =
            REFUSALS.iter().find(|(part, ..)| said.contains(part))
        {
            let selector = pairs(spec.node_selector());
            let selector = if part.ends_with("selector") && !selector.is_empty() {
                format!(" ({selector})")
            } else {
                String::new()
            };
            Finding::failing(format!("{cause}{selector}.")).run(remedy, "kubectl describe nodes")
        } else {
            return Finding::failing(format!("The scheduler cannot place the pod: {said}."));
        };
    finding
        .detail(format!("The scheduler says: {said}."))
        .weighs(Weight::Crowded)
}
