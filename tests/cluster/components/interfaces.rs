//! The host's own interfaces: their callers, state, grants and bugs.

use coracle::wasmtime::component::{Access, Accessor, StreamReader};
use coracle::wasmtime::{AsContextMut as _, Result};
use futures_util::future::join_all;

use self::streaming::test::plugin::feed;
use super::*;

mod streaming {
    coracle::wasmtime::component::bindgen!({
        path: "guests/programs/plugin.wit",
        world: "streaming",
        imports: { default: store | trappable },
        wasmtime_crate: coracle::wasmtime,
    });
}

struct Feed;

impl feed::Host for Caller<'_, Feed> {}

impl<T: 'static> feed::HostWithStore<T> for HasCaller<Feed> {
    fn numbers(store: Access<'_, T, Self>, count: u8) -> Result<StreamReader<u8>> {
        StreamReader::new(store, (1..=count).collect::<Vec<u8>>())
    }

    async fn double(_: &Accessor<T, Self>, number: u32) -> Result<u32> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(number > 0, "the host has a defect");
        coracle::wasmtime::ensure!(number != 15, "the host is superstitious");
        Ok(2 * number)
    }
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_host_function_knows_its_caller_and_has_a_state_that_ends_with_the_container() {
    let (interface, seen) = interface();
    let cluster = with_image()
        .clock(ClusterClock::Virtual)
        .interface(interface.unrestricted())
        .start()
        .await
        .unwrap();
    let one = ready(&cluster, pod("one", &[])).await;
    let other = ready(&cluster, pod("other", &[])).await;
    assert_eq!(
        act(&one, "whoami", 0).await.unwrap(),
        "default/one/main as default of one on coracle"
    );
    assert_eq!(act(&one, "tally", 41).await.unwrap(), "42");
    for (client, count) in [(&one, "1"), (&one, "2"), (&other, "1")] {
        assert_eq!(act(client, "count", 0).await.unwrap(), count);
    }
    assert_eq!(seen.alive.load(Ordering::SeqCst), 2);
    cluster
        .request(Request::new(
            Method::Delete,
            "/api/v1/namespaces/default/pods/one",
            UserInfo::admin("admin"),
        ))
        .await;
    eventually_async("the state ends", TIMEOUT, async || {
        (seen.alive.load(Ordering::SeqCst) == 1).then_some(())
    })
    .await;

    let mut cursed = pod("cursed", &[]);
    cursed["metadata"]["labels"]["cursed"] = json!("yes");
    cluster.apply(&cursed.to_string()).await.unwrap();
    let status = status_when(&cluster, "cursed", |status| {
        status["state"]["waiting"]["message"].is_string()
    })
    .await;
    let text = status.to_string();
    assert!(text.contains("a function of the host has failed"), "{text}");
    assert!(!text.contains("no state for this one"), "{text}");
    assert_eq!(act(&other, "count", 0).await.unwrap(), "2");
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_pod_imports_an_interface_only_with_the_rule_that_the_refusal_names() {
    let cluster = with_image()
        .clock(ClusterClock::Virtual)
        .interface(interface().0)
        .start()
        .await
        .unwrap();
    cluster.apply(&pod("web", &[]).to_string()).await.unwrap();
    let status = status_when(&cluster, "web", |status| {
        status["state"]["waiting"]["reason"] == "CreateContainerError"
    })
    .await;
    let (refusal, rule) = status["state"]["waiting"]["message"]
        .as_str()
        .unwrap()
        .split_once("with the rule ")
        .unwrap();
    assert!(
        refusal.contains(r#"ServiceAccount "default" may not import test:plugin/host;"#),
        "{refusal}"
    );
    let grant = |account: &str| {
        format!(
            "{{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {{name: r}}, rules: [{rule}]}}\n---\n\
             {{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {{name: {account}}},
               roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: Role, name: r}}, subjects: [{{kind: ServiceAccount, name: {account}}}]}}"
        )
    };
    cluster.apply(&grant("another")).await.unwrap();
    assert!(
        cluster
            .wait_for("pod/web", "Ready", Duration::from_mins(10))
            .await
            .is_err()
    );
    cluster.apply(&grant("default")).await.unwrap();
    cluster
        .wait_for("pod/web", "Ready", Duration::from_mins(10))
        .await
        .unwrap();
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn an_interface_may_have_streams_and_asynchronous_functions_on_any_member() {
    let feed = Interface::new(
        ["test:plugin/feed@1.0.0"],
        feed::add_to_linker::<_, HasCaller<Feed>>,
        |_| Feed,
    );
    let builder = Cluster::builder()
        .members(3)
        .nodes(1)
        .clock(ClusterClock::Virtual)
        .interface(feed.unrestricted());
    let cluster = builder
        .image("plugin", component("examples/streaming"))
        .start()
        .await
        .unwrap();
    for node in ["coracle-1", "coracle-2"] {
        let mut pod = pod(node, &[("instances", "shared")]);
        pod["spec"]["nodeName"] = json!(node);
        let client = ready(&cluster, pod).await;
        assert_fails(
            client.call_wave("total(0)").await,
            CallErrorKind::Host,
            "the host has a defect",
        );
        assert_fails(
            client.call_wave("total(5)").await,
            CallErrorKind::Host,
            "the host is superstitious",
        );
        assert_eq!(client.call_wave("total(4)").await.unwrap().unwrap(), "20");
        let total = client.call(async |mut store, instance| {
            let streaming = streaming::Streaming::new(&mut store, &instance)?;
            store
                .as_context_mut()
                .run_concurrent(async |accessor| streaming.call_total(accessor, 10).await)
                .await?
        });
        assert_eq!(total.await.unwrap(), 110);
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn the_text_of_a_hosts_failure_reaches_its_caller_and_not_the_tenant() {
    let (interface, _) = interface();
    let cluster = with_image()
        .clock(ClusterClock::Virtual)
        .interface(interface.unrestricted())
        .start()
        .await
        .unwrap();
    let tenant = ready(&cluster, pod("tenant", &[("instances", "shared")])).await;
    let refused = act(&tenant, "hunter2", 0).await;
    assert_fails(refused, CallErrorKind::Host, "the host refuses to hunter2");
    let panicked = act(&tenant, "panic", 0).await;
    assert_fails(panicked, CallErrorKind::Host, "the host has a defect");
    let own = tenant.call(async |_, _| -> Result<()> { coracle::wasmtime::bail!("hunter2") });
    assert_fails(own.await, CallErrorKind::Invalid, "hunter2");
    // A function that has succeeded is not blamed for what follows.
    assert_eq!(act(&tenant, "count", 0).await.unwrap(), "1");
    assert_fails(act(&tenant, "trap", 0).await, CallErrorKind::Trap, "wasm");

    let get = async |path: &str| {
        let request = http::Request::get(format!("/api/v1/namespaces/default/{path}"));
        let request = request.body(Vec::new()).unwrap();
        cluster.client().request_text(request).await.unwrap()
    };
    let log = get("pods/tenant/log").await;
    assert_eq!(log.matches("a function of the host has failed").count(), 2);
    let events = eventually_async("an Event reports it", TIMEOUT, async || {
        Some(get("events").await).filter(|events| events.contains("the host"))
    });
    for text in [log, events.await] {
        assert!(!text.contains("hunter2"), "{text}");
        assert!(!text.contains("defect"), "{text}");
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test]
async fn a_host_function_that_panics_fails_hangs_or_blocks_affects_only_its_guest() {
    let (interface, seen) = interface();
    let cluster = with_image()
        .interface(interface.unrestricted().blocking())
        .start()
        .await
        .unwrap();
    let victim = ready(&cluster, pod("victim", &[])).await;
    let bystander = ready(&cluster, pod("bystander", &[])).await;
    assert_fails(
        act(&victim, "panic", 0).await,
        CallErrorKind::Host,
        "the host panicked: the host has a defect",
    );
    assert_fails(
        act(&victim, "sing", 0).await,
        CallErrorKind::Host,
        "the host refuses to sing",
    );
    assert_eq!(act(&victim, "count", 0).await.unwrap(), "1");

    // More calls block than the node has threads for guests.
    let many = std::thread::available_parallelism().unwrap().get().min(30) as u32 + 1;
    let blocking =
        tokio::spawn(async move { join_all((0..many).map(|_| act(&victim, "block", 0))).await });
    eventually_async("all block", TIMEOUT, async || {
        (seen.blocked.load(Ordering::SeqCst) == many).then_some(())
    })
    .await;
    assert_eq!(act(&bystander, "count", 0).await.unwrap(), "1");
    let hasty = ready(&cluster, pod("hasty", &[("timeout", "200ms")])).await;
    assert_fails(
        act(&hasty, "hang", 0).await,
        CallErrorKind::Timeout,
        "200ms",
    );
    assert_fails(
        act(&hasty, "block", 0).await,
        CallErrorKind::Timeout,
        "200ms",
    );
    seen.release.set(()).unwrap();
    blocking.await.unwrap();
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test]
async fn a_later_call_of_an_instance_that_blocks_on_a_file_still_times_out() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("0");
    let pipe = directory.path().join("1");
    std::fs::write(file, "text").unwrap();
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let cluster = with_image()
        .interface(interface().0.unrestricted())
        .start()
        .await
        .unwrap();
    let mut reader = pod("reader", &[("instances", "shared"), ("timeout", "2s")]);
    reader["spec"]["volumes"] = json!([{"name": "data", "hostPath": {"path": directory.path()}}]);
    reader["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "data", "mountPath": "/data"}]);
    let reader = ready(&cluster, reader).await;
    assert_eq!(act(&reader, "read", 0).await.unwrap(), "text");
    let blocked = tokio::time::timeout(TIMEOUT, act(&reader, "read", 1)).await;
    // A writer frees the guest's thread.
    drop(
        std::fs::File::options()
            .read(true)
            .write(true)
            .open(pipe)
            .unwrap(),
    );
    assert_fails(
        blocked.expect("the call ends"),
        CallErrorKind::Timeout,
        "2s",
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_invalid_interface_fails_the_start() {
    let named =
        |name: &str| Interface::new([name], feed::add_to_linker::<_, HasCaller<Feed>>, |_| Feed);
    let feed = || named("test:plugin/feed@1.0.0");
    for (interfaces, words) in [
        (
            vec![named("test:plugin/fed@1.0.0")],
            "add_to_linker defines no interface test:plugin/fed@1.0.0",
        ),
        (
            vec![named("feed")],
            "must have the form NAMESPACE:PACKAGE/INTERFACE@VERSION",
        ),
        (
            vec![named("wasi:cli/exit@0.2.1")],
            "the node already offers wasi:cli/exit@0.2.1",
        ),
        (
            vec![feed(), feed()],
            "the node already offers test:plugin/feed@1.0.0",
        ),
        (
            vec![feed(), named("test:plugin/feed@2.0.0")],
            "two interfaces have the state",
        ),
    ] {
        let error = interfaces
            .into_iter()
            .fold(Cluster::builder(), ClusterBuilder::interface)
            .start()
            .await
            .unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    }
}
