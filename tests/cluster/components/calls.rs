//! Calls into one pod: values, instances, limits and failures.

use futures_util::future::{join_all, select_all};
use tokio::time::Instant;

use super::plugin::exports::test::plugin::values::{Colour, Everything, Mixed, Rights};
use super::*;

mod notebook {
    coracle::wasmtime::component::bindgen!({
        path: "guests/programs/plugin.wit",
        world: "notebook",
        exports: { default: async },
        wasmtime_crate: coracle::wasmtime,
    });
}

/// A pod on the caller's own member, and one on another.
pub(super) async fn local_and_remote(
    cluster: &Cluster,
    settings: &[(&str, &str)],
) -> [ComponentClient; 2] {
    let on = |node: &str| {
        let mut pod = pod(node, settings);
        pod["spec"]["nodeName"] = json!(node);
        ready(cluster, pod)
    };
    [on("coracle-1").await, on("coracle-2").await]
}

fn cases() -> Vec<Mixed> {
    let text = Mixed::Text("grüße \"\n".into());
    vec![
        Mixed::Nothing,
        Mixed::Small(0.5),
        Mixed::Large(-1e300),
        Mixed::Whole(7),
        text,
        Mixed::Pair((1, i64::MIN)),
    ]
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn every_kind_of_value_comes_back_unchanged_from_any_member() {
    let cluster = virtual_cluster(3).await;
    let everything = Everything {
        rights: Rights::WRITE,
        colour: Colour::Green,
        mixed: cases(),
        bytes: (0..=255).cycle().take(300_000).collect(),
        maybe: Some(None),
        outcome: Ok(vec![String::new(), "two".into()]),
        plain: Err(()),
        numbers: (true, -8, 16, -32, u64::MAX, f32::INFINITY, 0.1),
    };
    for client in local_and_remote(&cluster, &[]).await {
        let sent = everything.clone();
        let echo = client.call(async move |mut store, instance| {
            Plugin::new(&mut store, &instance)?
                .test_plugin_values()
                .call_echo(&mut store, &sent)
                .await
        });
        assert_eq!(echo.await.unwrap(), everything);
        for case in cases() {
            let sent = case.clone();
            let echo = client.call(async move |mut store, instance| {
                Plugin::new(&mut store, &instance)?
                    .test_plugin_values()
                    .call_echo_mixed(&mut store, &sent)
                    .await
            });
            assert_eq!(echo.await.unwrap(), case);
        }
        assert_eq!(
            client
                .call_dynamic("halve", vec![Val::Float64(3.0)])
                .await
                .unwrap(),
            Some(Val::Float64(1.5))
        );
        assert_eq!(
            client
                .call_dynamic("test:plugin/values.nothing@1.0.0", vec![])
                .await
                .unwrap(),
            None
        );
        assert_eq!(
            client
                .call_wave("test:plugin/values.echo-mixed(pair((1, -2)))")
                .await
                .unwrap()
                .unwrap(),
            "pair((1, -2))"
        );
        let shuffled = "echo({plain: ok, numbers: (true, 1, 2, 3, 4, 5, 6), outcome: err(-1), bytes: [], mixed: [], colour: red, rights: {}})";
        assert!(
            client
                .call_wave(shuffled)
                .await
                .unwrap()
                .unwrap()
                .starts_with("{rights: {}, colour: red,")
        );
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn resources_and_multi_function_calls_work_only_on_the_callers_member() {
    let cluster = virtual_cluster(3).await;
    let [near, far] = local_and_remote(&cluster, &[]).await;
    let note = async |client: &ComponentClient| {
        let call = client.call(async |mut store, instance| {
            let notebook = notebook::Notebook::new(&mut store, &instance)?;
            let notes = notebook.test_plugin_notes().note();
            let note = notes.call_constructor(&mut store, "milk").await?;
            notes.call_text(&mut store, note).await
        });
        call.await
    };
    let twice = async |client: &ComponentClient| {
        let call = client.call(async |mut store, instance| {
            let plugin = Plugin::new(&mut store, &instance)?;
            plugin.call_act(&mut store, "calls", 0).await?;
            plugin.call_act(&mut store, "calls", 0).await
        });
        call.await
    };
    assert_eq!(
        (note(&near).await.unwrap(), twice(&near).await.unwrap()),
        ("milk".into(), "2".into())
    );
    assert_fails(
        note(&far).await,
        CallErrorKind::Invalid,
        "resources, streams and futures do not cross members",
    );
    assert_fails(
        twice(&far).await,
        CallErrorKind::Invalid,
        "one closure may call only one function",
    );
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn only_the_pods_memory_limits_a_calls_size_wherever_the_pod_runs() {
    let cluster = virtual_cluster(3).await;
    let long: &str = "x".repeat(6 << 20).leak();
    let too_long: &str = "x".repeat(40 << 20).leak();
    for client in local_and_remote(&cluster, &[("memory", "32Mi")]).await {
        assert_eq!(act(&client, "text", 6 << 20).await.unwrap().len(), 6 << 20);
        let portable = acting(&client, "text", 6 << 20).portable().await;
        assert_eq!(portable.unwrap().len(), 6 << 20);
        let arguments = vec![Val::String("text".into()), Val::U32(6 << 20)];
        client.call_dynamic("act", arguments).await.unwrap();
        // The guest passes an unknown action on to the host.
        let arrived = act(&client, long, 0).await;
        assert_fails(arrived, CallErrorKind::Host, "the host refuses to xxx");
        let refused = act(&client, too_long, 0).await.unwrap_err();
        assert_eq!(refused.kind(), CallErrorKind::OutOfMemory, "{refused}");
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_wrong_call_gets_a_clear_error_and_leaves_a_shared_instance_alone() {
    let cluster = virtual_cluster(1).await;
    let client = ready(&cluster, pod("web", &[("instances", "shared")])).await;
    assert_eq!(act(&client, "calls", 0).await.unwrap(), "1");
    for (call, words) in [
        ("act", "a call must have the form FUNCTION(ARGUMENTS)"),
        ("akt()", "the component exports no function akt; it has "),
        (
            "act(1, 2)",
            "the function is act(what: string, amount: u32)",
        ),
        (r#"act("calls", -1)"#, "the function is act("),
        (r#"act("calls", 0) and more"#, "the function is act("),
        (
            "[constructor]note(\"a\")",
            "has resources, streams or futures",
        ),
        (
            &format!("act({})", " ".repeat(2 << 20)),
            "may have at most 65536",
        ),
        (
            &format!("act({})", " ".repeat(64 << 10)),
            "may have at most 65536",
        ),
    ] {
        assert_fails(client.call_wave(call).await, CallErrorKind::Invalid, words);
    }
    let wrong = client
        .call_dynamic("act", vec![Val::String("calls".into()), Val::U64(0)])
        .await;
    assert_fails(
        wrong,
        CallErrorKind::Invalid,
        "the argument amount has the wrong type",
    );
    assert_fails(
        client.call_dynamic("act", vec![]).await,
        CallErrorKind::Invalid,
        "the call has 0 arguments",
    );
    assert_eq!(act(&client, "calls", 0).await.unwrap(), "2");
    assert_fails(
        act(&client.container("other"), "calls", 0).await,
        CallErrorKind::Unavailable,
        "runs no container \"other\"",
    );
    assert_fails(
        act(&cluster.component("svc/none").unwrap(), "calls", 0).await,
        CallErrorKind::NotFound,
        "not found",
    );
    assert!(cluster.component("configmap/web").is_err() && cluster.component("web").is_err());
    let refusal = cluster
        .apply(&pod("bad", &[("instances", "one")]).to_string())
        .await
        .unwrap_err();
    assert!(
        refusal
            .to_string()
            .contains("must be fresh, pooled or shared"),
        "{refusal}"
    );
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn the_pod_says_whether_calls_share_an_instance_or_run_at_once() {
    let cluster = virtual_cluster(1).await;
    for (instances, counts, seconds) in [
        ("fresh", ["1", "1", "1", "1"], 1),
        ("pooled", ["1", "1", "1", "2"], 1),
        ("shared", ["1", "2", "3", "4"], 3),
    ] {
        let client = ready(&cluster, pod(instances, &[("instances", instances)])).await;
        let began = Instant::now();
        let mut seen: Vec<_> = join_all([(); 3].map(|()| act(&client, "sleep", 1_000)))
            .await
            .into_iter()
            .flatten()
            .collect();
        assert_eq!(began.elapsed().as_secs(), seconds, "{instances}");
        seen.push(act(&client, "calls", 0).await.unwrap());
        assert_eq!(seen, counts, "{instances}");
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_call_beyond_its_time_fuel_or_memory_fails_alone_on_any_member() {
    let cluster = virtual_cluster(3).await;
    let settings = [
        ("instances", "shared"),
        ("timeout", "5s"),
        ("fuel", "1M"),
        ("memory", "8Mi"),
    ];
    for client in local_and_remote(&cluster, &settings).await {
        assert_fails(
            act(&client, "sleep", 6_000).await,
            CallErrorKind::Timeout,
            "its time limit of 5s",
        );
        assert_fails(
            act(&client, "spin", 0).await,
            CallErrorKind::OutOfFuel,
            "fuel",
        );
        assert_fails(
            act(&client, "leak", 8 << 20).await,
            CallErrorKind::OutOfMemory,
            "its memory of 8388608 bytes",
        );
        assert_fails(
            act(&client, "trap", 0).await,
            CallErrorKind::Trap,
            "wasm backtrace",
        );
        // Each call gets the full fuel allowance, although together they use more.
        for calls in 1..=1_000 {
            assert_eq!(act(&client, "calls", 0).await.unwrap(), calls.to_string());
        }
    }
    assert_eq!(
        status_when(&cluster, "coracle-1", |_| true).await["restartCount"],
        0
    );
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_caller_on_any_member_finds_out_that_a_shared_instance_was_replaced() {
    let cluster = virtual_cluster(3).await;
    for client in local_and_remote(&cluster, &[("instances", "shared")]).await {
        let instance = async || {
            let call = client.call_wave("halve(3)").metered();
            call.await.unwrap().usage.shared_instance.unwrap()
        };
        let first = instance().await;
        assert_eq!(client.has_function("halve").await, Ok(true));
        assert_eq!(client.has_function("third").await, Ok(false));
        assert_eq!(instance().await, first);

        act(&client, "trap", 0).await.unwrap_err();
        let second = instance().await;
        assert_ne!(second, first);

        let dropped = tokio::time::timeout(Duration::from_secs(1), act(&client, "sleep", 5_000));
        dropped.await.unwrap_err();
        assert_ne!(instance().await, second);
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn traps_are_logged_and_fail_only_their_own_calls() {
    let cluster = virtual_cluster(1).await;
    for instances in ["fresh", "pooled", "shared"] {
        let client = ready(&cluster, pod(instances, &[("instances", instances)])).await;
        for _ in 0..9 {
            assert_fails(
                act(&client, "trap", 0).await,
                CallErrorKind::Trap,
                "unreachable",
            );
        }

        assert_eq!(act(&client, "calls", 0).await.unwrap(), "1");
        let status = status_when(&cluster, instances, |_| true).await;
        assert_eq!(status["restartCount"], 0);
        let log = http::Request::get(format!("/api/v1/namespaces/default/pods/{instances}/log"));
        let log = log.body(Vec::new()).unwrap();
        let log = cluster.client().request_text(log).await.unwrap();
        assert_eq!(log.matches("a call failed: ").count(), 9);
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_call_waits_for_a_pod_that_is_on_its_way_but_not_for_one_that_fails() {
    let cluster = virtual_cluster(3).await;
    for node in ["coracle-1", "coracle-2"] {
        let mut pod = pod(node, &[]);
        pod["spec"]["nodeName"] = json!(node);
        cluster.apply(&pod).await.unwrap();
        let client = cluster.component(&format!("pod/{node}")).unwrap();
        assert_eq!(act(&client, "calls", 0).await.unwrap(), "1");
    }

    let mut broken = pod("broken", &[]);
    broken["spec"]["containers"][0]["image"] = json!("absent");
    cluster.apply(&broken).await.unwrap();
    let began = Instant::now();
    assert_fails(
        act(&cluster.component("pod/broken").unwrap(), "calls", 0).await,
        CallErrorKind::Unavailable,
        "no pod took the call",
    );
    assert!(began.elapsed() < Duration::from_secs(5));
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_out_a_slow_start_through_a_service_and_despite_a_short_time_limit() {
    // Instantiating this takes four seconds of virtual time.
    let slow = r#"(component
        (core module $m
            (func $count (local $i i32)
                (loop
                    (local.set $i (i32.add (local.get $i) (i32.const 1)))
                    (br_if 0 (i32.lt_u (local.get $i) (i32.const 5000000)))))
            (start $count)
            (func (export "answer") (result i32) (i32.const 42)))
        (core instance $i (instantiate $m))
        (func (export "answer") (result u32) (canon lift (core func $i "answer"))))"#;
    let builder = Cluster::builder().nodes(1).seed(1);
    let builder = builder.image("plugin", slow.as_bytes().to_vec());
    let cluster = builder.clock(ClusterClock::Virtual).start().await.unwrap();
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "slow"},
        "spec": {"selector": {"app": "slow"}, "ports": [{"port": 80}]},
    });
    cluster.apply(&service).await.unwrap();
    let pod = pod("slow", &[("instances", "shared"), ("timeout", "100ms")]);
    cluster.apply(&pod).await.unwrap();
    let began = Instant::now();

    let call = async |target: &str| {
        let client = cluster.component(target).unwrap();
        client.call_wave("answer()").await
    };
    let answers = tokio::join!(call("service/slow"), call("pod/slow"));

    let answer = Ok(Some("42".to_owned()));
    assert_eq!(answers, (answer.clone(), answer));
    assert!(began.elapsed() > Duration::from_secs(3));
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_deployment_that_cannot_start_from_zero_wait_in_bounded_number() {
    let builder = Cluster::builder().nodes(1).seed(1);
    let cluster = builder.clock(ClusterClock::Virtual).start().await.unwrap();
    let labels = json!({"app": "web"});
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"selector": labels, "ports": [{"port": 80}]},
    });
    cluster.apply(&service).await.unwrap();
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "annotations": {"coracle.dev/scale-to-zero": "5s"}},
        "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels},
            "spec": {"containers": [{"name": "main", "image": "absent"}]},
        }},
    });
    cluster.apply(&deployment).await.unwrap();
    let client = cluster.component("service/web").unwrap();

    let calls = (0..1_025).map(|_| client.call_wave("answer()").into_future());
    let (first, position, _) = select_all(calls).await;

    assert_fails(first, CallErrorKind::Unavailable, "too many calls");
    assert_eq!(position, 1_024);
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn an_idle_pool_drops_all_its_instances() {
    let cluster = virtual_cluster(1).await;
    let client = ready(&cluster, pod("web", &[("instances", "pooled")])).await;
    assert_eq!(act(&client, "calls", 0).await.unwrap(), "1");
    assert_eq!(act(&client, "calls", 0).await.unwrap(), "2");

    tokio::time::sleep(Duration::from_secs(21)).await;

    assert_eq!(act(&client, "calls", 0).await.unwrap(), "1");
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn an_instance_that_leaks_is_renewed_before_its_container_exceeds_its_limit() {
    let cluster = virtual_cluster(1).await;
    for instances in ["pooled", "shared"] {
        let mut pod = pod(instances, &[("instances", instances)]);
        pod["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "16Mi"}});
        let client = ready(&cluster, pod).await;
        for _ in 0..40 {
            for leaked in join_all([(); 20].map(|()| act(&client, "leak", 60_000))).await {
                leaked.unwrap();
            }
        }
        assert_fails(
            act(&client, "leak", 16 << 20).await,
            CallErrorKind::OutOfMemory,
            "memory limit",
        );
        status_when(&cluster, instances, |status| {
            status["lastState"]["terminated"]["reason"] == "OOMKilled"
        })
        .await;
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_component_that_cannot_be_instantiated_is_never_ready() {
    let library = |start: &str| {
        format!(
            r#"(component (core module $m (func $start {start}) (start $start) (func (export "f"))) (core instance $i (instantiate $m))
               (func (export "f") (canon lift (core func $i "f"))))"#
        )
    };
    // The loop takes several seconds of the virtual core.
    let slow = "(local i32) (loop (br_if 0 (i32.lt_u (local.tee 0 (i32.add (local.get 0) (i32.const 1))) (i32.const 9000000)))) unreachable";
    let builder = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(1)
        .image("plugin", library(slow).into_bytes());
    let cluster = builder.start().await.unwrap();
    cluster.apply(&pod("web", &[]).to_string()).await.unwrap();
    assert!(
        cluster
            .wait_for("pod/web", "Ready", Duration::from_secs(20))
            .await
            .is_err()
    );
    status_when(&cluster, "web", |status| {
        status["lastState"]["terminated"]["exitCode"] == 134
    })
    .await;
    cluster.import_image("plugin", library("")).await.unwrap();
    cluster.wait_for("pod/web", "Ready", TIMEOUT).await.unwrap();
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_call_over_http_needs_the_verb_create_on_the_subresource_call_of_its_target() {
    let cluster = virtual_cluster(1).await;
    ready(&cluster, pod("web", &[])).await;
    let call = async |method: &str, target: &str| {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("/coracle/v1/namespaces/{target}/call"));
        let request = request
            .header("impersonate-user", "jane")
            .body(br#"act("text", 2)"#.to_vec())
            .unwrap();
        cluster
            .client()
            .request_text(request)
            .await
            .unwrap_or_else(|error| error.to_string())
    };
    assert!(
        call("POST", "default/pods/web")
            .await
            .contains(r#"cannot create resource "pods/call""#)
    );
    let grant = "{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: r},
        rules: [{apiGroups: [''], resources: [pods/call], resourceNames: [web], verbs: [create]}]}\n---\n\
        {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: r},
         roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: r}, subjects: [{kind: User, name: jane}]}";
    cluster.apply(grant).await.unwrap();
    assert_eq!(call("POST", "default/pods/web").await, "\"xx\"\n");
    assert!(
        call("GET", "default/pods/web")
            .await
            .contains("MethodNotAllowed")
    );
    let of_a_page = http::Request::post("/coracle/v1/namespaces/default/pods/web/call")
        .header("origin", "https://a.example");
    let refusal = cluster
        .client()
        .request_text(of_a_page.body(b"nothing()".to_vec()).unwrap())
        .await
        .unwrap_err();
    assert!(
        refusal.to_string().contains("application/wave"),
        "{refusal}"
    );
    for (query, words) in [
        ("dryRun=All", "has no parameter"),
        ("dryRun=%ff", "not percent-encoded"),
    ] {
        let request = http::Request::post(format!(
            "/coracle/v1/namespaces/default/pods/web/call?{query}"
        ));
        let refusal = cluster
            .client()
            .request_text(request.body(b"nothing()".to_vec()).unwrap())
            .await
            .unwrap_err();
        assert!(refusal.to_string().contains(words), "{refusal}");
    }
    for other in [
        "default/pods/other",
        "default/services/web",
        "kube-system/pods/web",
    ] {
        assert!(call("POST", other).await.contains("forbidden"), "{other}");
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn bytes_cross_members_within_a_memory_limit_of_a_few_times_their_size() {
    // `check` returns its input as text if that begins with `!`, and otherwise as bytes.
    let library = br#"(component
        (core module $m (memory (export "memory") 80)
          (func (export "realloc") (param i32 i32 i32 i32) (result i32) (i32.const 16))
          (func $echo (export "echo") (param i32 i32) (result i32)
            (i32.store (i32.const 4) (local.get 0)) (i32.store (i32.const 8) (local.get 1)) (i32.const 4))
          (func (export "check") (param i32 i32) (result i32)
            (i32.store (i32.const 0) (i32.eq (i32.load8_u (local.get 0)) (i32.const 33)))
            (drop (call $echo (local.get 0) (local.get 1))) (i32.const 0)))
        (core instance $i (instantiate $m))
        (alias core export $i "memory" (core memory $memory))
        (alias core export $i "realloc" (core func $realloc))
        (func (export "echo") (param "input" (list u8)) (result (list u8))
          (canon lift (core func $i "echo") (memory $memory) (realloc $realloc)))
        (func (export "check") (param "input" (list u8)) (result (result (list u8) (error string)))
          (canon lift (core func $i "check") (memory $memory) (realloc $realloc))))"#;
    let builder = Cluster::builder().members(3).clock(ClusterClock::Virtual);
    let builder = builder.image("plugin", library.as_slice());
    let cluster = builder.start().await.unwrap();
    let large: &[u8] = vec![200; 4 << 20].leak();
    for client in local_and_remote(&cluster, &[("memory", "16Mi")]).await {
        for input in [large, b"", b"!no"] {
            let echo = client.call(async move |mut store, instance| {
                let echo = instance.get_typed_func::<_, (Vec<u8>,)>(&mut store, "echo")?;
                echo.call_async(&mut store, (input,)).await
            });
            assert!(echo.await.unwrap().0 == input, "the echo differs");
            let check = client.call(async move |mut store, instance| {
                let check = instance
                    .get_typed_func::<_, (Result<Vec<u8>, String>,)>(&mut store, "check")?;
                check.call_async(&mut store, (input,)).await
            });
            let expected = match input {
                b"!no" => Err("!no".to_owned()),
                _ => Ok(input.to_vec()),
            };
            assert!(check.await.unwrap().0 == expected, "the result differs");
        }
        let wave = client.call_wave("check([7])").await.unwrap();
        assert_eq!(wave.unwrap(), "ok([7])");
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_result_that_is_too_large_or_malformed_is_no_fault_of_the_caller() {
    let library = br#"(component
        (core module $m (memory (export "memory") 20)
          (func (export "f") (param i32) (result i32) (i32.store (i32.const 4) (local.get 0)) (i32.const 0)))
        (core instance $i (instantiate $m))
        (alias core export $i "memory" (core memory $memory))
        (func (export "bytes") (param "count" u32) (result (list u8)) (canon lift (core func $i "f") (memory $memory))))"#;
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .image("plugin", library.as_slice())
        .start()
        .await
        .unwrap();
    let client = ready(&cluster, pod("web", &[("memory", "32Mi")])).await;
    assert_fails(
        client.call_wave("bytes(400000)").await,
        CallErrorKind::ResultTooLarge,
        "may have at most 1 MiB",
    );
    assert_fails(
        client.call_wave("bytes(1000000)").await,
        CallErrorKind::ResultTooLarge,
        "too much data",
    );
    assert_fails(
        client.call_wave("bytes(2000000)").await,
        CallErrorKind::Trap,
        "out of bounds",
    );
    assert_eq!(
        client.call_wave("bytes(2)").await.unwrap().unwrap(),
        "[0, 0]"
    );
    cluster.shutdown().await.unwrap();
}
