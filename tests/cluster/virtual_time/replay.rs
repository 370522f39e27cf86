//! One seed gives the same run, down to every line of output and every status.

use std::fmt::Write as _;

use coracle_test_targets::needs_wasm_targets;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::network::wasi3;
use super::*;
use crate::support::component::{component, program};
use crate::support::replay::{STATEFUL_SET, Scenario, container};

#[cfg(unix)]
const EXIT: &str = r#"(module (func (export "_start")))"#;
#[cfg(unix)]
const SPIN: &str = r#"(module (func (export "_start") (loop (br 0))))"#;
/// Exits with 0 only if 0/0 is the canonical NaN. x86-64 itself sets the sign bit.
#[cfg(unix)]
const NAN: &str = r#"(module (global $zero (mut f32) (f32.const 0))
    (func (export "_start")
        (if (i32.ne (i32.reinterpret_f32 (f32.div (global.get $zero) (global.get $zero))) (i32.const 0x7fc00000))
            (then unreachable))))"#;

/// Appends a pod that runs its container once.
fn add_pod(manifest: &mut String, name: &str, mut container: Value) {
    container["name"] = "main".into();
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"restartPolicy": "Never", "containers": [container]},
    });
    writeln!(manifest, "---\n{pod}").unwrap();
}

#[needs_wasm_targets]
#[test]
fn guests_with_files_sockets_and_a_shared_key_replay_exactly_on_one_member_and_on_three() {
    let cluster = virtual_cluster()
        .image("module", program("gossip", "wasm32-wasip1"))
        .image("component", program("gossip", "wasm32-wasip2"))
        .image("keys", component("keys"));
    let mut manifest = STATEFUL_SET.to_owned();
    manifest += &container("module", &["module"]);
    manifest += &container("component", &["component", "peers"]);
    let counter = json!({"image": "keys", "args": ["stock", "count", "n", "3"]});
    for name in ["one", "two", "three"] {
        add_pod(&mut manifest, name, counter.clone());
    }
    for members in [1, 3] {
        let scenario = Scenario {
            cluster: cluster.clone().members(members),
            manifest: manifest.clone(),
            seconds: 5,
        };
        let run = scenario.replay(2, 1);
        run.check_count(": done after", 6);
        run.check_count(": token \"ey", 6);
        run.check_count("count n 3 Ok(9)", 1);
        assert!(run.trace.contains(": heard"), "{}", run.trace);
        assert!(run.trace.contains(": accepted"), "{}", run.trace);
    }
}

#[needs_wasm_targets]
#[test]
fn guests_on_replicated_claims_replay_exactly() {
    let claim = "ephemeral: {volumeClaimTemplate: {spec: {storageClassName: replicated, \
        accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}}";
    let mut manifest = STATEFUL_SET.replace("emptyDir: {}", claim);
    manifest += &container("module", &["module"]);
    manifest += &container("component", &["component", "peers"]);
    let cluster = virtual_cluster()
        .members(3)
        .image("module", program("gossip", "wasm32-wasip1"))
        .image("component", program("gossip", "wasm32-wasip2"));
    let scenario = Scenario {
        cluster,
        manifest,
        seconds: 10,
    };
    scenario.replay(2, 1).check_count(": done after", 6);
}

#[needs_wasm_targets]
#[test]
fn guests_of_wasi_0_3_replay_exactly() {
    let mut manifest = STATEFUL_SET.to_owned();
    manifest += &container("command", &["serve", "7000"]);
    let client = json!({"image": "command", "args": ["insist", "peers", "7000", "hello"]});
    for name in ["one", "two"] {
        add_pod(&mut manifest, name, client.clone());
    }
    let scenario = Scenario {
        cluster: virtual_cluster().image("command", wasi3("command")),
        manifest,
        seconds: 5,
    };
    scenario.replay(2, 1).check_count(": heard \"hello\"", 2);
}

/// The pods start together, so any extra step for one image changes the order of their statuses.
#[cfg(unix)]
#[test]
fn a_run_is_the_same_whether_its_code_is_compiled_or_shared_or_read_from_the_cache() {
    let place = tempfile::tempdir().unwrap();
    let first = place.path().join("first");
    let second = place.path().join("second");
    let mut manifest = String::new();
    add_pod(&mut manifest, "exit", json!({"image": "exit"}));
    add_pod(&mut manifest, "nan", json!({"image": "nan"}));
    let fuel = json!({"limits": {"coracle.dev/fuel": "1000000"}});
    add_pod(
        &mut manifest,
        "spin",
        json!({"image": "spin", "resources": fuel}),
    );
    let run = |cache: &std::path::Path| {
        // With its own stack size this test has its own engines, so no other evicts its programs.
        let cluster = virtual_cluster()
            .guest_stack(3 << 20)
            .code_cache(Some(cache.to_owned()))
            .image("exit", EXIT.as_bytes())
            .image("nan", NAN.as_bytes())
            .image("spin", SPIN.as_bytes());
        let scenario = Scenario {
            cluster,
            manifest: manifest.clone(),
            seconds: 2,
        };
        scenario.run()
    };
    let compiled = run(&first);
    compiled.check_count("exited with 0 (Completed)", 2);
    compiled.check_count("exited with 137 (FuelExhausted)", 1);

    // A process shares code only among clusters with the same directory.
    std::fs::rename(&first, &second).unwrap();
    compiled.check_equals(&run(&second));
    compiled.check_equals(&run(&first));
    let stored = std::fs::read_dir(&first).unwrap().count();
    assert_eq!(stored, 0, "the last run compiled again");
}

#[tokio::test(start_paused = true)]
async fn the_seed_fixes_the_jitter_of_kube_rs() {
    let mut jitters = Vec::new();
    for _ in 0..2 {
        let cluster = virtual_cluster().start().await.unwrap();
        jitters.push(fastrand::u64(..));
        cluster.shutdown().await.unwrap();
    }
    assert_eq!(jitters[0], jitters[1]);
}

#[tokio::test(start_paused = true)]
async fn a_response_does_not_carry_the_date_of_the_machine() {
    let router = axum::Router::new().fallback(async || "hello");
    let builder = virtual_cluster().service("web", router);
    let cluster = builder.start().await.unwrap();
    let mut connection = cluster.connect("web", 80).await.unwrap();
    let request = b"GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n";
    connection.write_all(request).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("hello"), "{response}");
    assert!(!response.contains("date:"), "{response}");
}
