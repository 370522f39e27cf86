//! Plugins that are initialized once, and whose instances all start from the result.

use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

/// Initializes a plugin with one call.
fn after_call(builder: PluginBuilder<'_, Pricing>, count: u32) -> PluginBuilder<'_, Pricing> {
    builder.initialize(count.to_string(), async move |p, store| {
        p.call_quote(store, count).await.map(drop)
    })
}

#[tokio::test(start_paused = true)]
async fn every_call_on_every_member_starts_from_the_initialized_state() {
    let cluster = virtual_cluster(3).await;
    let builder = after_call(pricing(&cluster, priced(1)), 0);
    let plugin = builder.replicas(3).deploy().await.unwrap();
    assert_eq!(quote(&plugin, CALLS).await, Ok(2));
    assert_eq!(quote(&plugin, CALLS).await, Ok(2));

    cluster.member(1).kill();
    cluster.member(2).lead().await.unwrap();
    assert_eq!(quote(&plugin, CALLS).await, Ok(2));
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_update_initializes_again_and_a_failure_keeps_the_old_version() {
    use PluginErrorKind::{InitializationFailed, InvalidComponent, WrongWorld};

    let cluster = virtual_cluster(1).await;
    let builder = after_call(pricing(&cluster, priced(1)), 0);
    let plugin = builder.deploy().await.unwrap();
    // Wizer treats an export with this name specially.
    let second = priced(2).replace("\"f\"", "\"wizer-initialize\"");
    plugin.update(second).await.unwrap();
    assert_eq!(quote(&plugin, CALLS).await, Ok(2));

    let failing = |count: u32| priced(3).replace(&count.to_string(), "0");
    let with = |fields: &str| priced(3).replace("(memory 1)", fields);
    let dropping_data = with(r#"(memory 1) (data "") (func (data.drop 0))"#);
    for (component, kind, words) in [
        (failing(TRAP), InitializationFailed, "unreachable"),
        (failing(SPIN), InitializationFailed, "time limit of 10s"),
        (failing(GROW_128_MIB), InitializationFailed, "its memory"),
        (trapping_at_start(), InitializationFailed, "unreachable"),
        (with("(memory 1 1)"), InitializationFailed, "able to grow"),
        (dropping_data, InvalidComponent, "data.drop"),
        ("(module)".into(), InvalidComponent, "a core module"),
        (priced(3).replace("quote", "guess"), WrongWorld, "quote"),
    ] {
        assert_refused(plugin.update(component).await, kind, words);
        assert_settled(&cluster, &plugin, 2).await;
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_plugin_whose_closure_fails_has_its_grants_meanwhile_and_leaves_nothing_behind() {
    let cluster = virtual_cluster(1).await;
    let builder = pricing(&cluster, STOCKED).initialize("v1", async |p, store| {
        let stock = p.call_quote(store, 0).await?;
        Err(std::io::Error::other(format!("only {stock} left")).into())
    });
    let result = builder.grant(STOCK).deploy().await;
    let source = std::error::Error::source(result.as_ref().unwrap_err());
    assert!(source.unwrap().is::<std::io::Error>());
    assert_refused(result, PluginErrorKind::InitializationFailed, "only 7 left");
    assert!(objects(&cluster).await.is_empty());
    assert!(images(&cluster).await.is_empty());
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_plugin_is_initialized_again_only_if_its_key_component_or_settings_change() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let cluster = virtual_cluster(1).await;
    let keyed = |key: &str, price| {
        let builder = pricing(&cluster, priced(price)).instances(Instances::Shared);
        builder.initialize(key, async |p, mut store| {
            // Each run leaves another state, as with a guest that reads the clock.
            for _ in 0..RUNS.fetch_add(1, Ordering::Relaxed) {
                p.call_quote(&mut store, 0).await?;
            }
            Ok(())
        })
    };
    let runs_after = async |builder: PluginBuilder<'_, Pricing>| {
        builder.deploy().await.unwrap();
        RUNS.load(Ordering::Relaxed)
    };
    let plugin = keyed("a", 1).deploy().await.unwrap();
    assert_eq!(quote(&plugin, CALLS).await, Ok(1));
    plugin.update(priced(1)).await.unwrap();
    assert_eq!(runs_after(keyed("a", 1)).await, 1);
    assert_eq!(quote(&plugin, CALLS).await, Ok(2));
    assert_eq!(runs_after(keyed("a", 1).replicas(2)).await, 1);
    assert_eq!(plugin.status().await.unwrap().ready_replicas, 2);

    plugin.update(priced(2)).await.unwrap();
    assert_eq!(runs_after(keyed("a", 2)).await, 2);
    assert_eq!(runs_after(keyed("a", 1)).await, 3);
    assert_eq!(runs_after(keyed("b", 1)).await, 4);
    assert_eq!(runs_after(keyed("b", 1).env("A", "1")).await, 5);
    assert_settled(&cluster, &plugin, 1).await;
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_does_not_initialize_an_unchanged_plugin_again() {
    // What those versions record for this plugin, and what this one would with another wasmtime.
    const OF_70693264: &str = "ac0f01bdf9ee2dfa4db45dbac0580681.8ff1ebe845ff99be4a4c12a0a400a71b";
    const OF_3C4F8090: &str = "ac0f01bdf9ee2dfa4db45dbac0580681.7107748cb02dc29dbd319155e3f9b15e";
    const WITH_OTHER_WORLD: &str =
        "0072f9f6570eff2298b9b53dc3853d8f.05ad82474777be48ae8c45a6555abd2e.0";
    const ANNOTATION: &str = "coracle.dev/plugin-initialized";
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let cluster = virtual_cluster(1).await;
    let deploy = async |key: &str| {
        let builder = pricing(&cluster, priced(1)).env("A", "1");
        let builder = builder.initialize(key, async |_, _| {
            RUNS.fetch_add(1, Ordering::Relaxed);
            Ok(())
        });
        builder.deploy().await.unwrap()
    };
    let record = async |origin: &str| {
        let metadata = json!({"annotations": {ANNOTATION: origin}});
        let patch = json!({"spec": {"template": {"metadata": metadata}}});
        let request = http::Request::patch("/apis/apps/v1/namespaces/acme/deployments/pricing")
            .header("content-type", "application/merge-patch+json")
            .body(patch.to_string().into_bytes());
        let client = cluster.client();
        client.request_text(request.unwrap()).await.unwrap();
    };
    deploy("a").await;

    for origin in [OF_70693264, OF_3C4F8090, WITH_OTHER_WORLD] {
        record(origin).await;
        assert_settled(&cluster, &deploy("a").await, 1).await;
        assert_eq!(RUNS.load(Ordering::Relaxed), 1, "{origin}");
    }
    record(OF_70693264).await;
    deploy("b").await;
    assert_eq!(RUNS.load(Ordering::Relaxed), 2);
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_shared_instance_restarts_from_the_initialized_state() {
    let cluster = virtual_cluster(1).await;
    let builder = after_call(pricing(&cluster, priced(1)), 0);
    let plugin = builder.instances(Instances::Shared).deploy().await.unwrap();
    assert_eq!(quote(&plugin, CALLS).await, Ok(2));
    assert_eq!(quote(&plugin, CALLS).await, Ok(3));
    quote(&plugin, TRAP).await.unwrap_err();
    assert_eq!(quote(&plugin, CALLS).await, Ok(2));
    cluster.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_state_survives_a_restart_and_only_a_handle_with_the_closure_can_update() {
    let directory = tempfile::tempdir().unwrap();
    let start = async || host().data_dir(directory.path()).start().await.unwrap();
    let deploy = async |cluster: &Cluster| {
        let builder = after_call(pricing(cluster, priced(1)), 0);
        builder.deploy().await.unwrap();
        of_pods(cluster, "/metadata/uid").await
    };
    let cluster = start().await;
    let pods = deploy(&cluster).await;
    cluster.shutdown().await.unwrap();

    let cluster = start().await;
    let found = cluster.find_plugin("acme/pricing").await.unwrap();
    assert_eq!(quote(&found, CALLS).await, Ok(2));
    let result = found.update(priced(2)).await;
    assert_refused(result, PluginErrorKind::Invalid, "with `initialize`");
    assert_eq!(deploy(&cluster).await, pods);
    cluster.shutdown().await.unwrap();
}

/// Under virtual time, a node mounts no directory of its machine.
#[tokio::test(start_paused = true)]
async fn a_forbidden_or_unmountable_directory_fails_promptly_with_its_cause() {
    for (level, words) in [
        (PodSecurityLevel::Restricted, "violates PodSecurity"),
        (PodSecurityLevel::Privileged, "cannot give it a directory"),
    ] {
        let cluster = virtual_host().pod_security(level).start().await.unwrap();
        let on_host = std::env::temp_dir();
        let builder =
            || pricing(&cluster, priced(1)).directory(&on_host, "/in", FileAccess::ReadOnly);
        let start = Instant::now();
        assert_refused(
            builder().deploy().await,
            PluginErrorKind::StartFailed,
            words,
        );
        let result = after_call(builder(), 0).deploy().await;
        assert_refused(result, PluginErrorKind::InitializationFailed, words);
        assert!(start.elapsed() < Duration::from_mins(1));
        cluster.shutdown().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_initialization_survives_a_mount_that_fails_only_briefly() {
    const SECRET: &str = "{apiVersion: v1, kind: Secret, metadata: {name: keys, namespace: acme}}";
    const MOUNT: &str = "{apiVersion: apps/v1, kind: Deployment,
        metadata: {name: pricing, namespace: acme},
        spec: {template: {spec: {volumes: [{name: keys, secret: {secretName: keys}}]}}}}";

    let cluster = virtual_cluster(1).await;
    let builder = after_call(pricing(&cluster, priced(1)), 0);
    let plugin = builder.disk(1 << 20).deploy().await.unwrap();
    cluster.apply(MOUNT).await.unwrap();
    let late_secret = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.apply(SECRET).await.unwrap();
    };
    let (updated, ()) = tokio::join!(plugin.update(priced(2)), late_secret);
    updated.unwrap();
    assert_eq!(quote(&plugin, CALLS).await, Ok(2));
    cluster.shutdown().await.unwrap();
}

/// A component that returns the milliseconds since its previous call.
const TIMING: &str = r#"(component
    (import "wasi:clocks/monotonic-clock@0.2.0" (instance $clock (export "now" (func (result u64)))))
    (core func $now (canon lower (func $clock "now")))
    (core module $m
        (import "" "now" (func $now (result i64)))
        (global $before (mut i64) (i64.const 0))
        (func (export "f") (param i32) (result i32)
            (i32.wrap_i64 (i64.div_s (i64.sub (call $now) (global.get $before)) (i64.const 1000000)))
            (global.set $before (call $now))))
    (core instance $i (instantiate $m (with "" (instance (export "now" (func $now))))))
    (func (export "quote") (param "count" u32) (result u32) (canon lift (core func $i "f"))))"#;

#[tokio::test(flavor = "multi_thread")]
async fn the_monotonic_clock_continues_from_a_snapshot_that_is_ahead_of_the_system() {
    const PAUSE: Duration = Duration::from_millis(300);
    // The section sets the initialization's clock to the year 2116. An earlier instant traps.
    let ahead = r#"(@custom "coracle:clock" "\00\00\00\00\00\00\00\40") (core func $now"#;
    let check = "(if (i64.lt_u (call $now) (i64.const 0x4000000000000000)) (then unreachable))";
    let component = TIMING
        .replace("(core func $now", ahead)
        .replace("(i32.wrap_i64", &format!("{check} (i32.wrap_i64"));
    let cluster = host().start().await.unwrap();
    let builder = pricing(&cluster, component).initialize("", async |p, store| {
        tokio::time::sleep(PAUSE).await;
        p.call_quote(store, 0).await.map(drop)
    });
    let plugin = builder.deploy().await.unwrap();

    let first = quote(&plugin, 0).await.unwrap().cast_signed();
    assert!(first >= 0, "{first} ms");
    tokio::time::sleep(PAUSE).await;
    let second = quote(&plugin, 0).await.unwrap().cast_signed();
    assert!(second >= first + PAUSE.as_millis() as i32, "{second} ms");
    cluster.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_monotonic_clock_continues_in_later_instances_and_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let start = async || host().data_dir(directory.path()).start().await.unwrap();
    let cluster = start().await;
    after_call(pricing(&cluster, TIMING), 0)
        .deploy()
        .await
        .unwrap();
    let deployed = Instant::now();
    cluster.shutdown().await.unwrap();

    let cluster = start().await;
    let plugin = cluster.find_plugin("acme/pricing").await.unwrap();
    let at_least = deployed.elapsed().as_millis();
    let measured = u128::from(quote(&plugin, 0).await.unwrap());
    assert!(
        (at_least..at_least + TIMEOUT.as_millis()).contains(&measured),
        "{measured} ms"
    );
    cluster.shutdown().await.unwrap();
}
