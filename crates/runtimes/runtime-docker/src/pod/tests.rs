use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_runtime::RuntimeKind;
use serde_json::json;

use super::*;
use crate::fake_engine::{FakeEngine, FakeHost};
use crate::options::DockerOptions;

fn sandbox(pod: &str) -> Sandbox {
    Sandbox::new(RuntimeKind::Container, pod.into(), [10, 42, 0, 2].into())
}

struct Node {
    engine: FakeEngine,
    shared: Arc<Shared>,
}

impl Node {
    /// The Engine fails the starts with these numbers, counted from 1, and already runs an
    /// unprotected sandbox for the pod `old`.
    fn new(failing: &'static [usize]) -> Self {
        let starts = AtomicUsize::new(0);
        let old = json!({
            "Id": "old",
            "State": {"Running": true},
            "HostConfig": {"OomScoreAdj": 0},
            "Config": {"Labels": {labels::SANDBOX: create::fingerprint(&sandbox("old"))}},
        });
        let engine = FakeEngine::new(move |request| match request.split('?').next().unwrap() {
            "GET /containers/coracle_POD_old_default_old/json" => {
                (200, old.to_string().into_bytes())
            }
            "GET /networks" => (200, b"[]".to_vec()),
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
        let options = DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24));
        let host = Arc::new(FakeHost::default());
        let shared = Arc::new(Shared::new(options, "unused".into(), "unused".into(), host));
        Self { engine, shared }
    }

    /// Gives each pod a sandbox, all at once.
    async fn run(&self, pods: &[&str]) {
        let docker = &self.engine.client().await;
        let starts = pods.iter().map(|&pod| async move {
            let worker = PodWorker::new(Arc::clone(&self.shared), pod.into());
            Box::pin(worker.ensure_sandbox(docker, &sandbox(pod)))
                .await
                .unwrap();
        });
        join_all(starts).await;
    }

    fn starts(&self) -> usize {
        self.engine.asked("POST /containers/new/start")
    }
}

async fn pass_time_until_retry() {
    // The clock must run while the Engine is in use, or its requests would time out.
    tokio::time::pause();
    tokio::time::advance(PROTECTION_RETRY).await;
    tokio::time::resume();
}

#[tokio::test]
async fn oom_protection_returns_some_minutes_after_a_failed_start() {
    let node = Node::new(&[2]);
    node.run(&["a"]).await;
    node.run(&["b"]).await;
    assert!(!node.shared.protects());

    pass_time_until_retry().await;
    node.run(&["c"]).await;
    assert!(node.shared.protects());
}

#[tokio::test]
async fn an_unprivileged_engine_rejects_one_sandbox_per_retry() {
    let node = Node::new(&[1, 5]);
    node.run(&["a", "b", "c"]).await;
    assert_eq!(node.starts(), 4);
    assert!(!node.shared.protects());

    pass_time_until_retry().await;
    node.run(&["d", "e", "f"]).await;
    assert_eq!(node.starts(), 8);
    assert!(!node.shared.protects());
}

#[tokio::test]
async fn an_existing_sandbox_without_oom_protection_does_not_deny_it_to_new_pods() {
    let node = Node::new(&[]);
    node.run(&["old"]).await;
    assert!(!node.shared.protects());
    node.run(&["a"]).await;
    assert!(node.shared.protects());
    node.run(&["old"]).await;
    assert!(node.shared.protects());
}
