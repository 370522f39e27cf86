//! The objects that a node is told about.

use coracle_api::WatchEvent;
use coracle_api::resources::SERVICES;
use coracle_engine::NodeFeed;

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
    cluster.shutdown().await;
}
