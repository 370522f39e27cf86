//! `kubectl top`, the kubelet's metrics and the nodes' Leases, from any machine of a cluster.

use serde_json::json;

use crate::docker::containers;
use crate::harness::{Cluster, Docker, Options, User, eventually, machines};
use crate::tests;

tests! {
    a_resumed_watch_sees_the_leases_of_new_and_deleted_nodes: [Members(2)],
    any_member_serves_a_kubelets_metrics_of_any_node: [Kubectl, Members(3)],
    a_watch_on_any_member_sees_each_node_renew_its_lease: [Kubectl, Members(3)],
    any_machine_reports_the_usage_of_all_pods_and_nodes: [Kubectl, Members(3), Alone],
    container_usage_is_reported_like_webassembly_usage: [Kubectl, Docker, Alone],
}

/// A program that does nothing but compute.
const SPIN: &str = r#"(module (memory (export "memory") 1) (func (export "_start") (loop $for_ever br $for_ever)))"#;

/// The first rate takes three heartbeats, and a node sends four per grace period.
const QUICK_HEARTBEATS: [&str; 2] = ["--node-grace", "8s"];

/// Returns the CPU and memory in the row with this name, in millicores and MiB.
fn used(cluster: &User, what: &str, name: &str) -> Result<(u64, u64), String> {
    let ran = cluster.run(&["top", what, "--no-headers"]);
    let line = ran
        .stdout
        .lines()
        .find(|line| line.split_whitespace().next() == Some(name));
    let cells: Vec<&str> = line.unwrap_or_default().split_whitespace().collect();
    let amount = |unit: &str| {
        cells
            .iter()
            .find_map(|cell| cell.strip_suffix(unit)?.parse().ok())
    };
    amount("m")
        .zip(amount("Mi"))
        .ok_or_else(|| format!("{ran:?}"))
}

/// Waits until a pod uses its limit of 300 millicores.
#[track_caller]
fn at_its_limit(cluster: &User, pod: &str) -> u64 {
    // The pod uses less in the window in which it started. The limit's accuracy is measured
    // elsewhere.
    let (_, memory) = eventually(&format!("{pod} uses what it may"), || {
        match used(cluster, "pod", pod) {
            Ok((cpu @ 240..=360, memory)) => Ok((cpu, memory)),
            other => Err(other),
        }
    });
    memory
}

fn three() -> [Cluster; 3] {
    let named = |name: &'static str| ["--docker", "off", "--name", name];
    machines::three([
        &[&named("first")[..], &QUICK_HEARTBEATS].concat(),
        &named("second"),
        &named("third"),
    ])
}

fn any_member_serves_a_kubelets_metrics_of_any_node() {
    let members = three();
    let settings =
        "--env=DB_HOST=db --env=DB_USER=express --env=DB_PASSWORD=correct-horse --port=3000";
    let place = r#"--overrides={"spec":{"nodeName":"second"}}"#;
    members[0].kubectl(&format!(
        "run web --image=coracle.dev/examples/web:v1 {settings} {place}"
    ));
    members[0].kubectl("wait pod/web --for=condition=Ready --timeout=60s");
    members[0].kubectl("get --raw /api/v1/namespaces/default/pods/web:3000/proxy/");
    let labels =
        r#"{container="web",image="coracle.dev/examples/web:v1",namespace="default",pod="web"}"#;
    for (path, part) in [
        (
            "metrics/cadvisor",
            format!("coracle_guest_requests_total{labels} 1 ").as_str(),
        ),
        (
            "metrics/resource",
            r#"pod_memory_working_set_bytes{namespace="default",pod="web"} "#,
        ),
        (
            "stats/summary",
            r#""podRef":{"name":"web","namespace":"default""#,
        ),
    ] {
        for (member, prefix) in [
            (&members[0], "/api/v1/nodes/second/proxy"),
            (&members[1], ""),
        ] {
            eventually(part, || {
                let page = member.kubectl(&format!("get --raw {prefix}/{path}"));
                if page.contains(part) {
                    Ok(())
                } else {
                    Err(page)
                }
            });
        }
    }
    let port = &members[0].get("/api/v1/nodes/second")["status"]["daemonEndpoints"]["kubeletEndpoint"]
        ["Port"];
    assert!(
        members[1].address().ends_with(&format!(":{port}")),
        "{port}"
    );
    let refusal = members[1].kubectl_fails("get --raw /stats/summary --as jane");
    assert!(refusal.contains("nodes/stats"), "{refusal}");
    members[1].kubectl(
        "create clusterrolebinding jane --clusterrole system:kubelet-api-admin --user jane",
    );
    members[1].kubectl("get --raw /stats/summary --as jane");
}

fn a_watch_on_any_member_sees_each_node_renew_its_lease() {
    let members = three();
    let watch = "get --raw /apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases?watch=1&timeoutSeconds=6";
    for member in &members[..2] {
        eventually("each Lease is renewed", || {
            let events = member.kubectl(watch);
            let renews = |node: &str| {
                events
                    .lines()
                    .any(|event| event.contains("MODIFIED") && event.contains(node))
            };
            if ["first", "second", "third"].into_iter().all(renews) {
                Ok(())
            } else {
                Err(events)
            }
        });
    }
}

fn any_machine_reports_the_usage_of_all_pods_and_nodes() {
    let members = three();
    members[1].import("spin:1", SPIN);
    let limits = json!({"limits": {"cpu": "300m", "memory": "32Mi"}});
    let spin = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "spin"},
        "spec": {"nodeName": "second", "containers": [{"name": "main", "image": "spin:1", "resources": limits}]},
    });
    containers::create(&members[0], &spin);
    for asked in [&members[0], &members[2], &members[1]] {
        let memory = at_its_limit(asked, "spin");
        assert!(memory <= 32, "it has one page: {memory} MiB");
        for node in ["first", "second", "third"] {
            let (cpu, memory) = eventually("the node is measured", || used(asked, "node", node));
            assert!(
                cpu > 0 && memory > 0,
                "a node reports the usage of its machine"
            );
        }
    }
    let containers = members[0].kubectl("top pod spin --containers --no-headers");
    assert_eq!(
        containers.split_whitespace().take(2).collect::<Vec<_>>(),
        ["spin", "main"]
    );
    let error = members[0].kubectl_fails("top pod nobody");
    assert!(
        error.contains("podmetrics.metrics.k8s.io \"default/nobody\" not found"),
        "{error}"
    );
}

fn container_usage_is_reported_like_webassembly_usage() {
    let docker = Docker::new();
    let arguments = [
        &["--name", &docker.node, "--docker", "/var/run/docker.sock"][..],
        &QUICK_HEARTBEATS,
    ]
    .concat();
    let cluster = Cluster::with(&Options {
        arguments: &arguments,
        ..Options::default()
    });
    let limits = json!({"resources": {"limits": {"cpu": "300m", "memory": "32Mi"}}});
    containers::create(
        &cluster,
        &containers::pod("spin", "while :; do :; done", &json!({}), &limits),
    );
    let memory = at_its_limit(&cluster, "spin");
    assert!(memory <= 32, "{memory} MiB");
}

fn a_resumed_watch_sees_the_leases_of_new_and_deleted_nodes() {
    const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let first = Cluster::up();
    let watch_from_now = || {
        let revision = first.get(LEASES)["metadata"]["resourceVersion"]
            .to_string()
            .replace('"', "");
        format!(
            "{LEASES}?watch=1&timeoutSeconds=1&fieldSelector=metadata.name=second&resourceVersion={revision}"
        )
    };
    let before = watch_from_now();
    let mut second = first.joined(
        &crate::harness::machines::token(&first),
        &["--name", "second"],
    );
    first.wait("the node has a Lease", &format!("{LEASES}/second"), |_| {
        true
    });
    assert!(first.read(&before).text.contains("ADDED"));
    let before = watch_from_now();
    second.signal("KILL");
    first.delete("node/second");
    assert!(first.read(&before).text.contains("DELETED"));
}
