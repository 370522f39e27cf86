//! Core modules in a whole cluster: their volumes, their variables, and their seeded randomness.

use coracle_test_targets::needs_wasm_targets;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, LogParams};

use super::*;
use crate::support::component::program;
use crate::support::virtual_time::{check_end, run, start};

/// Prints its environment, and the file `greeting` of its first volume.
const READS: &str = r#"(module
    (import "wasi_snapshot_preview1" "environ_sizes_get" (func $sizes (param i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "environ_get" (func $environ (param i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "path_open"
        (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 64) "greeting")
    (data (i32.const 80) "\n")
    (func $print (param $at i32) (param $len i32)
        (i32.store (i32.const 0) (local.get $at))
        (i32.store (i32.const 4) (local.get $len))
        (i32.store (i32.const 8) (i32.const 80))
        (i32.store (i32.const 12) (i32.const 1))
        (if (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 16)) (then unreachable))
        (if (call $write (i32.const 1) (i32.const 8) (i32.const 1) (i32.const 16)) (then unreachable)))
    (func $length (param $at i32) (result i32) (local $len i32)
        (loop $more
            (if (i32.load8_u (i32.add (local.get $at) (local.get $len)))
                (then (local.set $len (i32.add (local.get $len) (i32.const 1))) (br $more))))
        (local.get $len))
    (func (export "_start") (local $i i32) (local $count i32) (local $text i32)
        (if (call $sizes (i32.const 32) (i32.const 36)) (then unreachable))
        (if (call $environ (i32.const 1024) (i32.const 4096)) (then unreachable))
        (local.set $count (i32.load (i32.const 32)))
        (loop $next
            (local.set $text (i32.load (i32.add (i32.const 1024) (i32.mul (local.get $i) (i32.const 4)))))
            ;; Of the variables only GREETING and HOSTNAME: the others are the Services of the namespace.
            (if (i32.or (i32.eq (i32.load8_u (local.get $text)) (i32.const 71))
                        (i32.eq (i32.load8_u (local.get $text)) (i32.const 72)))
                (then (call $print (local.get $text) (call $length (local.get $text)))))
            (local.set $i (i32.add (local.get $i) (i32.const 1)))
            (br_if $next (i32.lt_u (local.get $i) (local.get $count))))
        (if (call $open (i32.const 4) (i32.const 0) (i32.const 64) (i32.const 8) (i32.const 0)
                (i64.const 2) (i64.const 0) (i32.const 0) (i32.const 40)) (then unreachable))
        (i32.store (i32.const 0) (i32.const 8192))
        (i32.store (i32.const 4) (i32.const 256))
        (if (call $read (i32.load (i32.const 40)) (i32.const 0) (i32.const 1) (i32.const 16)) (then unreachable))
        (call $print (i32.const 8192) (i32.load (i32.const 16)))))"#;

/// Writes the file `greeting` into its first volume.
const WRITES: &str = r#"(module
    (import "wasi_snapshot_preview1" "path_open"
        (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 64) "greeting")
    (data (i32.const 128) "hello from another container")
    (func (export "_start")
        (if (call $open (i32.const 4) (i32.const 0) (i32.const 64) (i32.const 8) (i32.const 1)
                (i64.const 64) (i64.const 0) (i32.const 0) (i32.const 40)) (then unreachable))
        (i32.store (i32.const 0) (i32.const 128))
        (i32.store (i32.const 4) (i32.const 28))
        (if (call $write (i32.load (i32.const 40)) (i32.const 0) (i32.const 1) (i32.const 16)) (then unreachable))))"#;

async fn log(cluster: &Cluster, name: &str) -> String {
    Api::<Pod>::default_namespaced(cluster.client())
        .logs(name, &LogParams::default())
        .await
        .unwrap()
}

const WORDS: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: words}, data: {greeting: hello from a file}}";

#[tokio::test(start_paused = true)]
async fn a_guest_reads_its_config_map_and_its_environment() {
    let cluster = start(&[("reads", READS)]).await;
    cluster.apply(WORDS).await.unwrap();
    let spec = "volumes: [{name: words, configMap: {name: words}}],
        containers: [{
            name: c, image: reads, volumeMounts: [{name: words, mountPath: /words}],
            env: [{name: GREETING, valueFrom: {configMapKeyRef: {name: words, key: greeting}}}]}]";
    run(&cluster, "reads", spec).await;
    cluster
        .wait_for("pod/reads", "phase=Succeeded", Duration::from_mins(1))
        .await
        .unwrap();
    assert_eq!(
        log(&cluster, "reads").await,
        "HOSTNAME=reads\nGREETING=hello from a file\nhello from a file\n"
    );
}

#[tokio::test(start_paused = true)]
async fn containers_share_an_empty_dir() {
    let cluster = start(&[("reads", READS), ("writes", WRITES)]).await;
    let spec = "volumes: [{name: shared, emptyDir: {}}],
        initContainers: [{name: first, image: writes, volumeMounts: [{name: shared, mountPath: /out}]}],
        containers: [{name: c, image: reads, volumeMounts: [{name: shared, mountPath: /in, readOnly: true}]}]";
    run(&cluster, "shares", spec).await;
    cluster
        .wait_for("pod/shares", "phase=Succeeded", Duration::from_mins(1))
        .await
        .unwrap();
    assert_eq!(
        log(&cluster, "shares").await,
        "HOSTNAME=shares\nhello from another container\n"
    );
}

#[tokio::test(start_paused = true)]
async fn a_config_map_is_read_only() {
    let cluster = start(&[("writes", WRITES)]).await;
    cluster.apply(WORDS).await.unwrap();
    let spec = "volumes: [{name: words, configMap: {name: words}}],
        containers: [{name: c, image: writes, volumeMounts: [{name: words, mountPath: /words}]}]";
    run(&cluster, "writes", spec).await;
    cluster
        .wait_for("pod/writes", "phase=Failed", Duration::from_mins(1))
        .await
        .unwrap();
    assert_eq!(
        pods(&cluster).await[0]["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"],
        134
    );
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn an_hour_of_sleep_passes_on_both_clocks_and_the_seed_decides_the_random_bytes() {
    let everything = program("everything", "wasm32-wasip1");
    let mut logs = Vec::new();
    for seed in [1, 1, 2] {
        let cluster = virtual_cluster()
            .seed(seed)
            .nodes(1)
            .image("everything", everything.clone());
        let cluster = cluster.start().await.unwrap();
        cluster.apply(WORDS).await.unwrap();
        let spec =
            "volumes: [{name: given, configMap: {name: words, items: [{key: greeting, path: sub/word}]}}, {name: own}],
            containers: [{
                name: c, image: everything, workingDir: /own/start, env: [{name: WAIT, value: '3600'}],
                volumeMounts: [{name: given, mountPath: /given}, {name: own, mountPath: /own}]}],
            automountServiceAccountToken: false";
        run(&cluster, "everything", spec).await;
        check_end(&cluster, "everything", "Failed", 3600).await;
        logs.push(log(&cluster, "everything").await);
        cluster.shutdown().await.unwrap();
    }
    let [first, again, other] = [0, 1, 2].map(|run| logs[run].split_once("drawn order").unwrap());
    assert!(
        first.0.ends_with("slept 3600 s, 3600 s by the wall\n"),
        "{}",
        first.0
    );
    assert_eq!(first, again);
    assert!(
        first.0 == other.0 && first.1 != other.1,
        "{first:?} {other:?}"
    );
}

/// Draws 128 KiB of random bytes, and traps if the first eight occur again.
const DRAWS: &str = r#"(module
    (import "wasi_snapshot_preview1" "random_get" (func $random (param i32 i32) (result i32)))
    (memory (export "memory") 2)
    (func (export "_start") (local $at i32)
        (if (call $random (i32.const 0) (i32.const 131072)) (then unreachable))
        (loop $next
            (local.set $at (i32.add (local.get $at) (i32.const 8)))
            (if (i64.eq (i64.load (local.get $at)) (i64.load (i32.const 0))) (then unreachable))
            (br_if $next (i32.lt_u (local.get $at) (i32.const 131064))))))"#;

#[tokio::test(start_paused = true)]
async fn the_random_bytes_of_a_guest_do_not_repeat() {
    let cluster = start(&[("draws", DRAWS)]).await;
    run(&cluster, "draws", "containers: [{name: c, image: draws}]").await;
    cluster
        .wait_for("pod/draws", "phase=Succeeded", Duration::from_mins(1))
        .await
        .unwrap();
}
