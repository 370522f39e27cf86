//! The objects that a node is told about.

use coracle_api::WatchEvent;
use coracle_api::resources::SERVICES;
use coracle_engine::NodeFeed;
use serde_json::json;

use super::Internals as _;

#[tokio::test]
async fn only_a_real_node_receives_services() {
    let cluster = coracle::Cluster::builder().nodes(0).start().await.unwrap();
    let mut feed = NodeFeed::default();
    let view = cluster.server().replica.view();
    let is_service = |event: &WatchEvent| matches!(event, WatchEvent::Added(new) if new.key().resource == SERVICES);
    assert!(feed.add(&view, "real").iter().any(is_service));
    assert!(!feed.add_fake(&view, "fake").iter().any(is_service));
    let service =
        "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}";
    cluster.apply(service).await.unwrap();
    let (news, _) = feed.poll(&cluster.server().replica.view());
    let told: Vec<_> = news
        .iter()
        .filter(|(_, event)| is_service(event))
        .map(|(node, _)| node.as_str())
        .collect();
    assert_eq!(told, ["real"]);
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_node_receives_the_objects_of_an_ephemeral_container_that_is_added_later() {
    let cluster = coracle::Cluster::builder().nodes(0).start().await.unwrap();
    let objects = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: flags}}
---
{apiVersion: v1, kind: Secret, metadata: {name: password}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {nodeName: real, containers: [{name: web, image: web}]}}
";
    cluster.apply(objects).await.unwrap();
    let mut feed = NodeFeed::default();
    feed.add(&cluster.server().replica.view(), "real");
    let mut changed_names = || {
        let (events, _) = feed.poll(&cluster.server().replica.view());
        let mut names = Vec::new();
        for (_, event) in events {
            if let WatchEvent::Added(object) | WatchEvent::Modified(object) = event {
                names.push(object.key().name.to_string());
            }
        }
        // Controllers write other objects in the meantime.
        names.retain(|name| ["flags", "password", "web"].contains(&name.as_str()));
        names
    };

    let sources = json!([{"configMapRef": {"name": "flags"}}, {"secretRef": {"name": "password"}}]);
    let debugger = json!({"name": "debugger", "image": "tool", "envFrom": sources});
    let patch = json!({"spec": {"ephemeralContainers": [debugger]}});
    let request = http::Request::patch("/api/v1/namespaces/default/pods/web/ephemeralcontainers")
        .header("content-type", "application/merge-patch+json")
        .body(patch.to_string())
        .unwrap();
    let response = cluster.api().send(request).await;
    assert_eq!(response.status(), 200);
    assert_eq!(changed_names(), ["flags", "password", "web"]);

    let changed = "{apiVersion: v1, kind: ConfigMap, metadata: {name: flags}, data: {a: b}}";
    cluster.apply(changed).await.unwrap();
    assert_eq!(changed_names(), ["flags"]);
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_node_drops_a_config_map_and_a_secret_with_the_last_pod_that_uses_them() {
    let cluster = coracle::Cluster::builder().nodes(0).start().await.unwrap();
    let objects = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: flags}}
---
{apiVersion: v1, kind: Secret, metadata: {name: password}}
";
    cluster.apply(objects).await.unwrap();
    let sources = json!([{"configMapRef": {"name": "flags"}}, {"secretRef": {"name": "password"}}]);
    for name in ["first", "last"] {
        let container = json!({"name": "web", "image": "web", "envFrom": sources});
        let spec = json!({"nodeName": "real", "containers": [container]});
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        cluster.apply(pod.to_string().as_str()).await.unwrap();
    }
    let mut feed = NodeFeed::default();
    feed.add(&cluster.server().replica.view(), "real");

    for (pod, expected) in [
        ("first", vec!["first"]),
        ("last", vec!["last", "flags", "password"]),
    ] {
        let path = format!("/api/v1/namespaces/default/pods/{pod}?gracePeriodSeconds=0");
        let request = http::Request::delete(path).body(String::new()).unwrap();
        let response = cluster.api().send(request).await;
        assert_eq!(response.status(), 200);
        let (events, _) = feed.poll(&cluster.server().replica.view());
        let mut deleted = Vec::new();
        for (_, event) in events {
            if let WatchEvent::Deleted(object) = event {
                deleted.push(object.key().name.to_string());
            }
        }
        // The pods may also mount the cluster's CA.
        deleted.retain(|name| name != "kube-root-ca.crt");
        assert_eq!(deleted, expected);
    }
    cluster.shutdown().await.unwrap();
}
