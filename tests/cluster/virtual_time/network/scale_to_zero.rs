//! Deployments that scale to zero without clients, and the connections that wake them.

use coracle_test_targets::needs_wasm_targets;
use tokio::time::sleep;

use super::*;

const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";

/// Two replicas that stop after `idle`.
fn web(idle: &str, task: &str) -> String {
    let mut web: Value = serde_json::from_str(&deployment("web", 2)).unwrap();
    web["metadata"]["annotations"] = json!({"coracle.dev/scale-to-zero": idle});
    web["spec"]["template"]["spec"]["containers"] =
        json!([{"name": "main", "image": "example.com/sockets:1", "args": [task, "0.0.0.0:7000"]}]);
    web.to_string()
}

async fn expose(cluster: &Cluster, protocol: &str) {
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 7000, "protocol": protocol}]});
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec});
    cluster.apply(&service.to_string()).await.unwrap();
}

async fn replicas_after(cluster: &Cluster, seconds: u64) -> Value {
    sleep(Duration::from_secs(seconds)).await;
    read(cluster, WEB).await["spec"]["replicas"].take()
}

async fn has_event(cluster: &Cluster, reason: &str) -> bool {
    let events = read(cluster, "/api/v1/namespaces/default/events").await;
    events["items"]
        .as_array()
        .unwrap()
        .iter()
        .any(|event| event["reason"] == reason)
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn an_idle_deployment_stops_and_answers_a_guests_first_connection_or_datagram() {
    let cluster = cluster().await;
    for (protocol, server, client) in [("TCP", "serve", "ask"), ("UDP", "udp-serve", "udp-ask")] {
        cluster
            .request(Request::new(Method::Delete, WEB, UserInfo::admin("admin")))
            .await;
        expose(&cluster, protocol).await;
        cluster.apply(&web("1m", server)).await.unwrap();
        assert_eq!(replicas_after(&cluster, 59).await, 2);
        assert_eq!(replicas_after(&cluster, 40).await, 0);
        for name in [format!("{client}-first"), format!("{client}-second")] {
            run(&cluster, &name, &[client, "web:80", "hello"], "Never").await;
            assert!(
                last_message(&cluster, &name, "Succeeded")
                    .await
                    .contains("heard \"hello\"")
            );
            assert_eq!(
                replicas_after(&cluster, 55).await,
                2,
                "each call starts the idle time anew"
            );
        }
        assert_eq!(replicas_after(&cluster, 10).await, 0);
    }
    assert!(
        has_event(&cluster, "ScaledToZero").await && has_event(&cluster, "ScaledFromZero").await
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_deployment_without_a_service_keeps_running_and_a_new_leader_takes_over() {
    let cluster = virtual_cluster().members(3).nodes(0).start().await.unwrap();
    for wrong in ["true", "0s", "-5m", "25h"] {
        let error = cluster
            .apply(&web(wrong, "serve"))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("must be a duration from 1s to 24h"),
            "{error}"
        );
    }
    cluster.apply(&web("10s", "serve")).await.unwrap();
    assert_eq!(replicas_after(&cluster, 15).await, 2);
    assert!(has_event(&cluster, "FailedScaleToZero").await);
    expose(&cluster, "TCP").await;
    cluster.member(cluster.leader().unwrap()).kill();
    assert_eq!(replicas_after(&cluster, 20).await, 0);
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_task_after_the_response_keeps_a_deployment_running() {
    let builder = virtual_cluster().nodes(1);
    let builder = builder.image("example.com/service:1", wasi3("service"));
    let cluster = builder.start().await.unwrap();
    let mut web: Value = serde_json::from_str(&web("10s", "")).unwrap();
    let container = json!({"name": "main", "image": "example.com/service:1", "ports": [{"containerPort": 7000}]});
    let template = &mut web["spec"]["template"];
    template["spec"]["containers"] = json!([container]);
    // This instance stays when it is idle.
    template["metadata"]["annotations"] = json!({"coracle.dev/instances": "shared"});
    expose(&cluster, "TCP").await;
    cluster.apply(&web.to_string()).await.unwrap();

    let request = http::Request::get("http://web/sleep-later?120").body(String::new());
    let response = cluster.http_client().fetch(request.unwrap()).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(replicas_after(&cluster, 115).await, 2);
    assert_eq!(replicas_after(&cluster, 30).await, 0);
    assert!(!has_event(&cluster, "WorkInterrupted").await);
    cluster.shutdown().await.unwrap();
}
