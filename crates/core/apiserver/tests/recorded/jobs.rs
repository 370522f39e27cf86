//! Job validation that depends on the status, which a recording without controllers does not cover.

use coracle_api::Method;
use serde_json::{Value, json};

use crate::harness::Server;

const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";

fn pod_spec(cpu: &str) -> Value {
    json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu}}}]})
}

fn server() -> Server {
    let mut server = Server::new();
    server.ok(
        Method::Post,
        JOBS,
        json!({"metadata": {"name": "j"}, "spec": {"template": {"spec": pod_spec("1")}}}),
    );
    server
}

#[test]
fn resources_change_only_while_the_job_is_suspended_and_runs_no_pod() {
    let mut server = server();
    let job = format!("{JOBS}/j");
    for (suspend, active, code) in [(false, 0, 422), (true, 1, 422), (true, 0, 200)] {
        assert_eq!(
            server
                .merge(&job, json!({"spec": {"suspend": suspend}}))
                .status,
            200
        );
        assert_eq!(
            server
                .merge(
                    &format!("{job}/status"),
                    json!({"status": {"active": active}})
                )
                .status,
            200
        );
        assert_eq!(
            server
                .merge(&job, json!({"spec": {"template": {"spec": pod_spec("2")}}}))
                .status,
            code
        );
    }
}

#[test]
fn a_status_fails_in_two_steps_and_never_goes_back() {
    let mut server = server();
    let [target, failed] =
        ["FailureTarget", "Failed"].map(|name| json!({"type": name, "status": "True"}));
    for (status, code) in [
        (
            json!({"startTime": "2026-01-01T00:00:00Z", "failed": 2, "active": 1}),
            200,
        ),
        (json!({"failed": 1}), 422),
        (json!({"startTime": null}), 422),
        (json!({"conditions": [failed], "active": 0}), 422),
        (json!({"conditions": [target, failed]}), 422),
        (json!({"conditions": [target, failed], "active": 0}), 200),
        (json!({"conditions": [target]}), 422),
    ] {
        assert_eq!(
            server
                .merge(&format!("{JOBS}/j/status"), json!({"status": status}))
                .status,
            code,
            "{status}"
        );
    }
}
