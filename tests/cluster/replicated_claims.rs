//! Claims of the class `replicated`, written by a real guest, with default settings.

use std::time::Duration;

use coracle::api::json::items;
use coracle::api::typed::PersistentVolume;
use coracle::api::{Method, Request, UserInfo};
use coracle::function::Context;
use coracle::{Cluster, ClusterBuilder, ClusterClock, Condition};
use coracle_test_targets::needs_wasm_targets;
use coracle_volume::placement::NodeState;
use coracle_volume::{ReplicatedVolume, placement_annotations};
use serde_json::{Value, json};

use crate::support::component::component;
use crate::support::waiting::eventually;

const IMAGE: &str = "example.com/notes:1";
const PODS: &str = "/api/v1/namespaces/default/pods";
/// A timeout that nothing here should reach. It is far below the six minutes after which the node
/// lifecycle replaces a pod.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The promised time until a replacement serves.
const FAILOVER: Duration = Duration::from_secs(20);
/// How long one request may take. A request to a lost node may never be answered.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

fn claim(size: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"storageClassName": "replicated", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}},
    })
}

fn workload(kind: &str, replicas: u32, version: &str) -> Value {
    let labels = json!({"app": "notes"});
    let pod = json!({
        "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "main", "image": IMAGE, "ports": [{"containerPort": 8080}],
            "env": [{"name": "VERSION", "value": version}],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
    });
    json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "notes"},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
    })
}

fn members(count: u64) -> ClusterBuilder {
    Cluster::builder()
        .name("node")
        .members(count)
        .image(IMAGE, component("notes"))
}

/// Starts a cluster whose workload has written the word `first`.
async fn with_notes(builder: ClusterBuilder, kind: &str) -> Cluster {
    let cluster = builder.start().await.unwrap();
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "notes"},
        "spec": {"selector": {"app": "notes"}, "ports": [{"port": 80, "targetPort": 8080}]},
    });
    for object in [service, claim("4Mi"), workload(kind, 1, "1")] {
        cluster.apply(&object).await.unwrap();
    }
    until_served(&cluster, "", TIMEOUT).await;
    add(&cluster, "first").await;
    cluster
}

async fn get(cluster: &Cluster, path: &str) -> Value {
    let request = Request::new(Method::Get, path, UserInfo::default());
    cluster.request(request).await.value()
}

async fn fetch(cluster: &Cluster, path: &str) -> Option<String> {
    let request = http::Request::get(format!("http://notes/{path}"));
    let request = request.body(String::new()).unwrap();
    let response = cluster.http_client().fetch(request).await.ok()?;
    let text = String::from_utf8_lossy(response.body()).into_owned();
    response.status().is_success().then_some(text)
}

async fn add(cluster: &Cluster, word: &str) {
    let notes = fetch(cluster, &format!("add/{word}")).await;
    assert!(notes.is_some(), "{word} is not acknowledged");
}

async fn until_served(cluster: &Cluster, words: &str, limit: Duration) {
    eventually(&format!("{words:?} is served"), limit, async || {
        let notes = tokio::time::timeout(REQUEST_TIMEOUT, fetch(cluster, "")).await;
        let notes = notes.ok()??;
        notes.lines().eq(words.split_whitespace()).then_some(())
    })
    .await;
}

/// Waits until the only pod runs on a member that `accepts` accepts, and returns that member.
async fn until_runs_on(cluster: &Cluster, accepts: impl Fn(u64) -> bool) -> u64 {
    eventually("the pod runs there", TIMEOUT, async || {
        let pods = get(cluster, PODS).await;
        let [pod] = items(&pods, "items") else {
            return None;
        };
        let node = pod["spec"]["nodeName"].as_str()?;
        let member = node.strip_prefix("node-")?.parse().ok()?;
        (pod["status"]["phase"] == "Running" && accepts(member)).then_some(member)
    })
    .await
}

async fn patch_node(cluster: &Cluster, member: u64, spec: Value) {
    let path = format!("/api/v1/nodes/node-{member}");
    let request = Request::new(Method::Patch, path, UserInfo::default())
        .json(json!({"spec": spec}))
        .content_type("application/merge-patch+json");
    assert!(cluster.request(request).await.is_success());
}

/// Cordons every node but one and evicts the pod, until the pod runs on that one.
async fn drain_to(cluster: &Cluster, target: u64) {
    for member in cluster.members() {
        patch_node(cluster, member, json!({"unschedulable": member != target})).await;
    }
    let pods = get(cluster, PODS).await;
    let pod = items(&pods, "items")[0]["metadata"]["name"]
        .as_str()
        .unwrap();
    if items(&pods, "items")[0]["spec"]["nodeName"] != format!("node-{target}") {
        cluster.evict_pod(pod).await.unwrap();
    }
    until_runs_on(cluster, |member| member == target).await;
}

async fn survives_the_loss_of_its_member(kind: &str) {
    let directory = tempfile::tempdir().unwrap();
    let cluster = with_notes(members(3).data_dir(directory.path().join("data")), kind).await;
    let lost = until_runs_on(&cluster, |_| true).await;
    cluster.member(lost).kill();
    until_served(&cluster, "first", FAILOVER).await;
    add(&cluster, "second").await;

    cluster.member(lost).start().await.unwrap();
    drain_to(&cluster, lost).await;
    until_served(&cluster, "first second", TIMEOUT).await;
    cluster.shutdown().await;
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn a_deployment_fails_over_and_the_lost_member_catches_up() {
    survives_the_loss_of_its_member("Deployment").await;
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn a_stateful_set_fails_over_and_the_lost_member_catches_up() {
    survives_the_loss_of_its_member("StatefulSet").await;
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn a_writer_that_was_cut_off_returns_to_the_writes_of_its_successor() {
    let cluster = with_notes(members(3), "Deployment").await;
    // The cluster's own requests go to member 1, which must therefore stay with the majority.
    let old = 3;
    let others = [1, 2];
    drain_to(&cluster, old).await;
    for other in others {
        patch_node(&cluster, other, json!({"unschedulable": false})).await;
    }
    until_served(&cluster, "first", TIMEOUT).await;
    for other in &others {
        cluster.partition(old, *other);
    }
    until_runs_on(&cluster, |member| member != old).await;
    until_served(&cluster, "first", TIMEOUT).await;
    add(&cluster, "second").await;
    for other in &others {
        cluster.repair(old, *other);
    }
    drain_to(&cluster, old).await;
    until_served(&cluster, "first second", TIMEOUT).await;
    cluster.shutdown().await;
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn two_replicas_and_their_rolling_update_share_one_node() {
    let cluster = with_notes(members(3), "Deployment").await;
    cluster
        .apply(&workload("Deployment", 2, "2"))
        .await
        .unwrap();
    let rollout = cluster.wait_for("deployment/notes", Condition::RolledOut, TIMEOUT);
    rollout.await.unwrap();
    let pods = get(&cluster, PODS).await;
    let pods = items(&pods, "items");
    let node = &pods[0]["spec"]["nodeName"];
    assert!(pods.iter().all(|pod| pod["spec"]["nodeName"] == *node));
    until_served(&cluster, "first", TIMEOUT).await;
    cluster.shutdown().await;
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn a_single_member_keeps_the_files_through_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let builder = members(1).data_dir(directory.path().join("data"));
    let cluster = with_notes(builder, "StatefulSet").await;
    cluster.member(1).kill();
    cluster.member(1).start().await.unwrap();
    until_served(&cluster, "first", TIMEOUT).await;
    add(&cluster, "second").await;
    cluster.shutdown().await;
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn the_size_is_enforced_and_grows_and_a_new_claim_of_the_same_name_is_empty() {
    let cluster = with_notes(members(1), "Deployment").await;
    assert_eq!(fetch(&cluster, "fill").await.as_deref(), Some("3"));
    cluster.apply(&claim("8Mi")).await.unwrap();
    eventually("the larger size applies", TIMEOUT, async || {
        fetch(&cluster, "fill").await.filter(|fits| fits == "7")
    })
    .await;

    let objects = [workload("Deployment", 1, "1"), claim("8Mi")];
    for object in &objects {
        cluster.delete(object).await.unwrap();
    }
    eventually("the volume is deleted", TIMEOUT, async || {
        let volumes = get(&cluster, "/api/v1/persistentvolumes").await;
        items(&volumes, "items").is_empty().then_some(())
    })
    .await;
    for object in &objects {
        cluster.apply(object).await.unwrap();
    }
    until_served(&cluster, "", TIMEOUT).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_saves_to_a_claim_of_either_class_when_all_members_shut_down() {
    /// Saves only when it is told to stop.
    async fn saver(context: Context) -> std::io::Result<()> {
        let saved = context.read_to_string("/data/state").await;
        context.log(format_args!("found {:?}", saved.unwrap_or_default()));
        context.termination().await;
        context.write("/data/state", "saved").await
    }

    for class in ["local", "replicated"] {
        let directory = tempfile::tempdir().unwrap();
        let mut claim = claim("4Mi");
        claim["spec"]["storageClassName"] = class.into();
        let mut set = workload("StatefulSet", 1, "1");
        set["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 30.into();

        for expected in ["", "saved"] {
            let builder = Cluster::builder().members(3).function(IMAGE, saver);
            let cluster = builder
                .data_dir(directory.path().join("data"))
                .start()
                .await
                .unwrap();
            for object in [&claim, &set] {
                cluster.apply(object).await.unwrap();
            }
            eventually(
                &format!("the pod finds {expected:?} on {class}"),
                TIMEOUT,
                async || {
                    let log = cluster.logs("pod/notes-0").read().await.ok()?;
                    let found = format!("found {expected:?}");
                    log.iter().any(|line| line.text == found).then_some(())
                },
            )
            .await;
            cluster.shutdown().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_claim_among_fake_nodes_says_that_it_cannot_be_replicated() {
    let builder = Cluster::builder().clock(ClusterClock::Virtual);
    let cluster = builder.nodes(0).fake_nodes(1).start().await.unwrap();
    cluster.apply(&claim("1Mi")).await.unwrap();
    eventually("an Event explains it", TIMEOUT, async || {
        let events = get(&cluster, "/api/v1/namespaces/default/events").await;
        events
            .to_string()
            .contains("excludes workers and fake nodes")
            .then_some(())
    })
    .await;
    cluster.shutdown().await;
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn a_claim_is_revived_on_the_node_that_a_recovery_has_renamed() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let cluster = with_notes(members(3).data_dir(&data), "Deployment").await;
    let writer = until_runs_on(&cluster, |_| true).await;
    cluster.shutdown().await;
    let recovered = coracle::recover(&data, Some(writer)).unwrap();
    assert_eq!(recovered.without_majority, ["default/data"]);

    let cluster = members(1).data_dir(&data).start().await.unwrap();
    eventually("the claim is revived", TIMEOUT, async || {
        let volumes = get(&cluster, "/api/v1/persistentvolumes").await;
        let object = items(&volumes, "items").first()?;
        let volume = ReplicatedVolume::of(PersistentVolume(object))?;
        let ready = NodeState {
            ready: true,
            ..NodeState::default()
        };
        let observed = volume.observe(|node| (node == "node").then_some(ready));
        let revived = volume.placement.revive("node", &observed).ok()?;
        let metadata = json!({
            "resourceVersion": object["metadata"]["resourceVersion"],
            "annotations": placement_annotations(&revived),
        });
        let path = format!("/api/v1/persistentvolumes/{}", volume.handle);
        let request = Request::new(Method::Patch, path, UserInfo::default())
            .json(json!({"metadata": metadata}))
            .content_type("application/merge-patch+json");
        cluster.request(request).await.is_success().then_some(())
    })
    .await;
    until_served(&cluster, "first", TIMEOUT).await;
    add(&cluster, "second").await;
    cluster.shutdown().await;
}
