//! A full namespace and a full store: which writes are rejected, and which still succeed.

use std::sync::Arc;

use coracle_api::cluster::settings::ClusterSettings;
use coracle_api::{Method, UserInfo};
use serde_json::{Value, json};

use crate::harness::{MAPS, Server, config_map, request};

const PODS: &str = "/api/v1/namespaces/default/pods";

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

fn data(bytes: usize) -> Value {
    json!({"data": {"large": "x".repeat(bytes)}})
}

/// Lowers the member's memory until the store uses `percent` of its quota. Most of the store
/// consists of cluster-scoped objects.
fn fill_store(server: &mut Server, percent: u64) {
    let annotations = json!({"large": "x".repeat(200_000)});
    server.ok(
        Method::Post,
        "/api/v1/namespaces",
        json!({"metadata": {"generateName": "n", "annotations": annotations}}),
    );
    Arc::make_mut(&mut server.options).memory =
        Some(server.view().size(None) as u64 * 8 * 100 / percent);
}

#[test]
fn a_full_namespace_takes_no_more_of_any_kind_until_objects_shrink_or_go() {
    let mut server = Server::new();
    Arc::make_mut(&mut server.options).max_namespace_bytes = 100_000;
    let path = format!("{MAPS}/a");
    server.ok(Method::Post, MAPS, config_map("a", "1"));
    let codes = [100_000, 120_000, 120_001, 100_000, 120_000]
        .map(|bytes| server.merge(&path, data(bytes)).status);
    assert_eq!(codes, [200, 200, 403, 200, 200]);
    assert_eq!(
        server.fails(Method::Post, MAPS, config_map("c", "1")).0,
        403
    );
    let (code, message) = server.fails(Method::Post, PODS, pod("p"));
    assert!(
        code == 403 && message.ends_with("is limited to 100000; delete objects in it"),
        "{message}"
    );
    assert_eq!(
        server
            .fails(Method::Post, &format!("{PODS}?dryRun=All"), pod("p"))
            .0,
        403
    );
    server.ok(
        Method::Post,
        "/api/v1/namespaces/kube-system/configmaps",
        json!({"metadata": {"name": "c"}}),
    );
    server.response(request(Method::Delete, &path));
    server.ok(Method::Post, MAPS, config_map("c", "1"));
}

#[test]
fn a_namespace_has_more_room_in_a_cluster_of_more_nodes() {
    let mut server = Server::new();
    let mut large = pod("");
    large["metadata"] = json!({"generateName": "p", "annotations": {"large": "x".repeat(10_000)}});
    let options = Arc::make_mut(&mut server.options);
    options.max_namespace_bytes = 10_000;
    options.ranges.pod_prefix = 15;
    server.ok(Method::Post, PODS, large.clone());
    assert_eq!(server.fails(Method::Post, PODS, large.clone()).0, 403);
    for _ in 0..256 {
        server.ok(
            Method::Post,
            "/api/v1/nodes",
            json!({"metadata": {"generateName": "n"}}),
        );
    }
    server.ok(Method::Post, PODS, large);
}

#[test]
fn tiny_objects_fill_their_namespace_at_a_quarter_of_the_store() {
    let mut server = Server::new();
    Arc::make_mut(&mut server.options).memory = Some(32 * 50_000);
    let tiny = json!({"metadata": {"generateName": "m"}});
    let created = (0..100)
        .take_while(|_| server.send(Method::Post, MAPS, tiny.clone()).is_success())
        .count();
    assert!((30..50).contains(&created), "{created}");
    server.ok(
        Method::Post,
        "/api/v1/namespaces/kube-public/configmaps",
        tiny,
    );
}

#[test]
fn a_full_store_names_its_remedy_and_the_setting_gives_room() {
    let mut server = Server::new();
    fill_store(&mut server, 100);
    for path in [MAPS, "/api/v1/namespaces"] {
        let (code, message) = server.fails(Method::Post, path, json!({"metadata": {"name": "a"}}));
        let remedies = "raise the limit with `coracle settings --store-quota`, or delete objects";
        assert!(code == 403 && message.ends_with(remedies), "{message}");
    }
    server.set(ClusterSettings {
        store_quota_bytes: 4 << 20,
        ..ClusterSettings::default()
    });
    server.ok(Method::Post, MAPS, config_map("a", "1"));
}

#[test]
fn the_clusters_controllers_have_room_that_clients_cannot_use_up() {
    let client = UserInfo::admin("admin");
    let controller = UserInfo::controller("any");
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}});
    for (percent, expected) in [
        (105, [403, 201, 200, 200]),
        (120, [403, 403, 403, 200]),
        (130, [403; 4]),
    ] {
        let mut server = Server::new();
        server.ok(Method::Post, MAPS, config_map("a", "1"));
        fill_store(&mut server, percent);
        let codes = [
            server.send_as(&controller, Method::Post, PODS, pod("p")),
            server.send_as(
                &controller,
                Method::Post,
                "/api/v1/namespaces/default/events",
                event.clone(),
            ),
            server.send_as(&client, Method::Patch, &format!("{MAPS}/a"), data(10)),
            server.send_as(&controller, Method::Patch, &format!("{MAPS}/a"), data(20)),
        ];
        assert_eq!(
            codes.map(|response| response.status),
            expected,
            "at {percent} %"
        );
    }
}

#[test]
fn deletions_nodes_and_statuses_go_on_far_beyond_the_quota() {
    let mut server = Server::new();
    let client = UserInfo::admin("admin");
    let scheduler = UserInfo::controller("scheduler");
    let node = UserInfo::node("n");
    let map = format!("{MAPS}/held");
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let renewed = |second: u8| json!({"metadata": {"name": "l"}, "spec": {"renewTime": format!("2026-01-01T00:00:0{second}.000000Z")}});
    server.ok(
        Method::Post,
        MAPS,
        json!({"metadata": {"name": "held", "finalizers": ["a.b/c", "a.b/d"]}}),
    );
    server.ok(Method::Post, leases, renewed(1));
    server.ok(Method::Post, PODS, pod("p"));
    fill_store(&mut server, 1_000);
    assert_eq!(server.merge(&map, data(1)).status, 403);
    for (user, method, path, body) in [
        (
            &node,
            Method::Post,
            "/api/v1/nodes",
            json!({"metadata": {"name": "n"}}),
        ),
        (
            &node,
            Method::Patch,
            "/api/v1/nodes/n/status",
            json!({"status": {"capacity": {"pods": "1"}}}),
        ),
        (
            &scheduler,
            Method::Post,
            &format!("{PODS}/p/binding"),
            json!({"target": {"name": "n"}}),
        ),
        (
            &node,
            Method::Patch,
            &format!("{PODS}/p/status"),
            json!({"status": {"phase": "Running", "message": "grows"}}),
        ),
        (&client, Method::Patch, &format!("{leases}/l"), renewed(2)),
        (
            &client,
            Method::Post,
            &format!("{PODS}/p/eviction"),
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}}),
        ),
        (&client, Method::Delete, &map, json!({})),
        (
            &client,
            Method::Patch,
            &map,
            json!({"metadata": {"finalizers": ["a.b/d"]}}),
        ),
        (
            &client,
            Method::Patch,
            &map,
            json!({"metadata": {"finalizers": null}, "data": {"grows": "x".repeat(999)}}),
        ),
    ] {
        let response = server.send_as(user, method, path, body);
        assert!(response.is_success(), "{path}: {:?}", response.failure());
    }
    assert_eq!(server.fails(Method::Get, &map, Value::Null).0, 404);
}
