//! What `status` predicts for the loss of a member, compared with what then happens.

use std::time::Duration;

use coracle::Cluster;
use coracle_why::{Explanation, Overview, Verdict};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use super::{
    CLAIM, apply_and_settle, fetch_json, object, pod, spec, with_guests, with_scripts, workload,
};
use crate::support::members::members_of;

const IDLE: &str = "image: 'idle:1'";
/// Each node has room for one such container.
const LARGE: &str = "image: 'idle:1', resources: {limits: {example.com/slot: 1}}";

fn deployment(name: &str, container: &str, more: &str) -> String {
    workload("Deployment", &spec(container, more), "").replace("web", name)
}

async fn status(cluster: &Cluster) -> Overview {
    fetch_json(cluster, None, "status").await.unwrap()
}

/// Starts three members, with the pods of one manifest on each.
async fn three_with(manifests: [&str; 3]) -> Cluster {
    let cluster = with_guests().members(3).start().await.unwrap();
    let class = object("scheduling.k8s.io/v1/PriorityClass", "value: 9");
    apply_and_settle(&cluster, &class.replace("web", "high")).await;
    let nodes = Api::<Node>::all(cluster.client());
    let members = members_of(&cluster).await.items;
    let slot = json!({"example.com/slot": "1"});
    let room = Patch::Merge(json!({"status": {"capacity": slot, "allocatable": slot}}));
    for member in &members {
        nodes
            .patch_status(&member.name, &PatchParams::default(), &room)
            .await
            .unwrap();
        nodes.cordon(&member.name).await.unwrap();
    }
    for (member, manifest) in members.iter().zip(manifests) {
        nodes.uncordon(&member.name).await.unwrap();
        apply_and_settle(&cluster, &manifest.replace("NODE", &member.name)).await;
        nodes.cordon(&member.name).await.unwrap();
    }
    for member in &members {
        nodes.uncordon(&member.name).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(20)).await;
    cluster
}

/// Returns a line for each risk of losing a member.
async fn prediction(cluster: &Cluster, member: usize) -> Vec<String> {
    let node = members_of(cluster).await.items[member - 1].name.clone();
    let risks = status(cluster).await.workload_risks.into_iter();
    let mut lines: Vec<String> = risks
        .filter(|risk| risk.node == node)
        .map(|risk| format!("{}: {}", risk.subjects.join(", "), risk.cause))
        .collect();
    lines.sort();
    lines
}

async fn lose_the_third(cluster: &Cluster) {
    let pods = status(cluster).await.pods.unwrap();
    assert_eq!(pods.healthy, pods.total, "{pods:#?}");
    cluster.member(3).kill();
    tokio::time::sleep(Duration::from_mins(8)).await;
}

async fn is_healthy(cluster: &Cluster, name: &str) -> bool {
    let path = format!("why?name={name}");
    let found: Explanation = fetch_json(cluster, None, &path).await.unwrap();
    found.verdict == Verdict::Healthy
}

#[tokio::test(start_paused = true)]
async fn the_predicted_workloads_fail_with_their_machine_and_the_others_become_healthy() {
    let pinned = "nodeSelector: {kubernetes.io/hostname: NODE}";
    let claim = "volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]";
    let beside = "affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: \
        [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: free}}}]}}";
    let third = [
        deployment("free", IDLE, ""),
        deployment("beside", IDLE, beside),
        object("PersistentVolumeClaim", &format!("spec: {{{CLAIM}}}")).replace("web", "data"),
        deployment("local", IDLE, claim),
        deployment("named", IDLE, "nodeName: NODE"),
        deployment("pinned", IDLE, pinned),
        deployment(
            "tolerant",
            IDLE,
            "tolerations: [{operator: Exists, effect: NoExecute}]",
        ),
        deployment("large", LARGE, ""),
        workload("StatefulSet", &spec(IDLE, ""), "").replace("web", "set"),
        pod(IDLE, ""),
    ];
    let [first, second] = ["first", "second"].map(|name| deployment(name, LARGE, ""));
    let cluster = three_with([&first, &second, &third.concat()]).await;
    assert_eq!(
        prediction(&cluster, 3).await,
        [
            "deployment/large: It fits nowhere else: 0/2 nodes are available: 2 Insufficient example.com/slot.",
            "deployment/local: Its claim data is local to that machine.",
            "deployment/named: The pod's template names its node.",
            "deployment/pinned: It fits nowhere else: 0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector.",
            "deployment/tolerant: The pod tolerates a lost node without a time limit.",
            "pod/web: The pod has no controller.",
            "statefulset/set: The pod's controller replaces it only after it has stopped.",
        ]
    );
    let summary = status(&cluster).await.members.unwrap().summary;
    assert!(summary.ends_with("but some workloads do not."), "{summary}");

    lose_the_third(&cluster).await;
    for name in ["free", "beside", "first", "second"] {
        assert!(is_healthy(&cluster, name).await, "{name}");
    }
    for name in [
        "large", "local", "named", "pinned", "tolerant", "web", "set",
    ] {
        assert!(!is_healthy(&cluster, name).await, "{name}");
    }
    assert!(prediction(&cluster, 2).await[0].contains("The cluster would have no majority"));
}

#[tokio::test(start_paused = true)]
async fn a_workload_that_a_replacement_would_preempt_is_at_risk() {
    let [first, third] =
        ["first", "third"].map(|name| deployment(name, LARGE, "priorityClassName: high"));
    let cluster = three_with([&first, &deployment("low", LARGE, ""), &third]).await;
    assert_eq!(
        prediction(&cluster, 3).await,
        ["deployment/low: A pod of higher priority would take its place."]
    );
    lose_the_third(&cluster).await;
    assert!(is_healthy(&cluster, "third").await);
    assert!(!is_healthy(&cluster, "low").await);
}

#[tokio::test(start_paused = true)]
async fn a_path_of_the_machine_is_a_risk_if_the_pod_writes_to_it_or_is_pinned() {
    let mounting = |name: &str, option: &str, more: &str| {
        let container = format!("{IDLE}, volumeMounts: [{{name: v, mountPath: /v, {option}}}]");
        let volumes =
            format!("volumes: [{{name: v, hostPath: {{path: /photos, type: Directory}}}}], {more}");
        deployment(name, &container, &volumes)
    };
    let cluster = three_with([
        &mounting("reader", "readOnly: true", ""),
        &mounting("writer", "", ""),
        &mounting(
            "pinned",
            "readOnly: true",
            "nodeSelector: {kubernetes.io/hostname: NODE}",
        ),
    ])
    .await;
    assert!(prediction(&cluster, 1).await.is_empty());
    assert_eq!(
        prediction(&cluster, 2).await,
        ["deployment/writer: It mounts /photos from that machine."]
    );
    assert_eq!(
        prediction(&cluster, 3).await,
        ["deployment/pinned: It mounts /photos from that machine."]
    );
}

#[tokio::test(start_paused = true)]
async fn waiting_pods_need_no_attention_and_do_not_hide_one_that_does() {
    let cluster = with_scripts().start().await.unwrap();
    let gated = spec("image: runs", "schedulingGates: [{name: later}]");
    let waiting = workload("Deployment", &gated, "replicas: 12").replace("web", "early");
    apply_and_settle(&cluster, &waiting).await;
    assert!(!status(&cluster).await.pods.unwrap().needs_attention);

    apply_and_settle(&cluster, &pod("image: fails", "")).await;
    let pods = status(&cluster).await.pods.unwrap();
    assert!(pods.needs_attention);
    assert_eq!(pods.unhealthy[0].subject, "pod/web");
}
