//! A stopped cluster leaves no thread in its process, regardless of its pods.

use std::process::Command;
use std::time::{Duration, Instant};

use coracle::Cluster;
use serde_json::json;

/// Set in the process that runs this test alone.
const ALONE: &str = "CORACLE_TEST_IS_ALONE";

/// Pools whose threads outlive a cluster: the test's runtime, and the process-wide compiler pool,
/// which inherits its creator's name.
const POOLS: [&str; 2] = ["tokio-rt-worker", "coracle-wasm"];

/// Returns the names of the process's other threads.
fn threads() -> Vec<String> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    let names =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    let mut names: Vec<String> = names
        .map(|name| name.trim().to_owned())
        .filter(|name| !POOLS.contains(&name.as_str()))
        .collect();
    names.sort();
    names
}

/// Waits until the process has the threads that it had before.
async fn until_gone(before: &[String]) {
    let given_up = Instant::now() + Duration::from_secs(10);
    while threads() != before {
        assert!(
            Instant::now() < given_up,
            "{:?} are left, of {before:?}",
            threads()
        );
        std::thread::yield_now();
        tokio::task::yield_now().await;
    }
}

/// This test counts threads, so it runs in its own process, away from the other tests' threads.
#[test]
fn a_cluster_leaves_no_thread_behind() {
    if std::env::var_os(ALONE).is_some() {
        return tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(counted());
    }
    let program = std::env::current_exe().unwrap();
    let name = "threads::a_cluster_leaves_no_thread_behind";
    let run = Command::new(program)
        .args([name, "--exact"])
        .env(ALONE, "1")
        .output()
        .unwrap();
    let told = String::from_utf8_lossy(&run.stdout);
    assert!(
        told.contains("test result: ok. 1 passed"),
        "{told}{}",
        String::from_utf8_lossy(&run.stderr)
    );
}

async fn counted() {
    let before = threads();
    let directory = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let cluster = Cluster::builder()
            .fake_nodes(1)
            .data_dir(directory.path())
            .start()
            .await
            .unwrap();
        assert!(threads().iter().any(|name| name == "coracle-control"));
        cluster.shutdown().await.unwrap();
    }
    until_gone(&before).await;
    for is_shut_down in [true, false] {
        let spins = r#"(module (func (export "_start") (loop $again (br $again))))"#;
        let cluster = Cluster::builder()
            .image("example.com/spins:1", spins.as_bytes())
            .start()
            .await
            .unwrap();
        let has_guest_threads = threads().iter().any(|name| name == "coracle-guest");
        assert!(!has_guest_threads, "they start with the first command");
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "spins"},
            "spec": {"containers": [{"name": "main", "image": "example.com/spins:1"}]},
        });
        cluster.apply(&pod.to_string()).await.unwrap();
        cluster
            .wait_for("pod/spins", "Ready", Duration::from_mins(1))
            .await
            .unwrap();
        if is_shut_down {
            cluster.shutdown().await.unwrap();
        } else {
            drop(cluster);
        }
        until_gone(&before).await;
    }
}
