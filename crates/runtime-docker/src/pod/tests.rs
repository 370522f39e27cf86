use std::sync::atomic::AtomicUsize;

use coracle_runtime::RuntimeKind;
use serde_json::json;

use super::*;
use crate::fake_engine::{FakeEngine, FakeHost};
use crate::options::DockerOptions;

fn sandbox(pod: &str) -> Sandbox {
    Sandbox::new(RuntimeKind::Container, pod.into(), [10, 42, 0, 2].into())
}

/// Gives each pod a sandbox, and returns whether the node then protects containers from the OOM
/// killer. The Engine fails the starts with these numbers, counted from 1, and already runs an
/// unprotected sandbox for the pod `old`.
async fn protects_after(pods: &[&str], failing: &'static [usize]) -> bool {
    let starts = AtomicUsize::new(0);
    let old = json!({
        "Id": "old",
        "State": {"Running": true},
        "HostConfig": {"OomScoreAdj": 0},
        "Config": {"Labels": {labels::SANDBOX: create::fingerprint(&sandbox("old"))}},
    });
    let engine = FakeEngine::new(move |request| match request.split('?').next().unwrap() {
        "GET /containers/coracle_POD_old_default_old/json" => (200, old.to_string().into_bytes()),
        "POST /networks/create" => (201, br#"{"Id":"bridge","Warning":""}"#.to_vec()),
        "POST /containers/create" => (201, br#"{"Id":"new","Warnings":[]}"#.to_vec()),
        "POST /containers/new/start" => {
            let number = starts.fetch_add(1, Ordering::Relaxed) + 1;
            if failing.contains(&number) {
                (500, br#"{"message":"runc create failed"}"#.to_vec())
            } else {
                (204, Vec::new())
            }
        }
        _ => (404, br#"{"message":"not found"}"#.to_vec()),
    });
    let docker = engine.client().await;
    let options = DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24));
    let host = Arc::new(FakeHost::default());
    let shared = Arc::new(Shared::new(options, "unused".into(), host));
    for &pod in pods {
        let worker = PodWorker::new(Arc::clone(&shared), pod.into());
        Box::pin(worker.ensure_sandbox(&docker, &sandbox(pod)))
            .await
            .unwrap();
    }
    shared.protects.load(Ordering::Relaxed)
}

#[tokio::test]
async fn oom_protection_returns_after_one_failed_start() {
    assert!(protects_after(&["a", "b"], &[1]).await);
    assert!(protects_after(&["a", "b", "c"], &[2]).await);
}

#[tokio::test]
async fn a_node_stops_asking_for_oom_protection_after_two_refusals_in_a_row() {
    assert!(!protects_after(&["a", "b", "c"], &[1, 3]).await);
}

#[tokio::test]
async fn an_adopted_sandbox_without_oom_protection_does_not_deny_it_to_new_pods() {
    assert!(protects_after(&["old", "a"], &[]).await);
    assert!(protects_after(&["a", "old"], &[]).await);
}
