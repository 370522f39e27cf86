//! HTTP components that a pod initializes once, by naming an export.

use super::*;

const MODULE: &[u8] = br#"(module (func (export "_start")))"#;

fn with_greeter() -> ClusterBuilder {
    trusting()
        .image("greeter", component("examples/greeter"))
        .image("module", MODULE)
}

async fn in_virtual_time() -> Cluster {
    let builder = with_greeter().function("function", |_| async {});
    builder.clock(ClusterClock::Virtual).start().await.unwrap()
}

/// Returns a pod that prepares a greeting for its own name.
fn greeter(name: &str) -> Value {
    let mut pod = pod(name, &[]);
    pod["metadata"]["annotations"]["coracle.dev/initialize"] = "prepare".into();
    pod["spec"]["containers"][0] = json!({
        "name": "main",
        "image": "greeter",
        "env": [{"name": "NAME", "value": name}],
        "resources": {"limits": {"memory": "32Mi"}},
    });
    pod
}

async fn greeting(cluster: &Cluster, name: &str) -> String {
    let pod = read(cluster, &format!("namespaces/default/pods/{name}")).await;
    let address = pod["status"]["podIP"].as_str().unwrap();
    let request = http::Request::get(format!("http://{address}:8080/"));
    let request = request.body(String::new()).unwrap();
    let response = cluster.http_client().fetch(request).await.unwrap();
    String::from_utf8_lossy(response.body()).into_owned()
}

/// Runs a greeter, and checks that its requests all start from one state. Returns the greeting.
async fn assert_greets(cluster: &Cluster, name: &str) -> String {
    let mut pod = greeter(name);
    // The annotation does not apply to this container.
    pod["spec"]["initContainers"] = json!([{"name": "before", "image": "module"}]);
    ready(cluster, pod).await;
    let first = greeting(cluster, name).await;
    assert!(first.starts_with(&format!("hello {name} ")), "{first}");
    assert_eq!(greeting(cluster, name).await, first);
    first
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn each_pod_has_its_own_snapshot_and_a_seed_repeats_it() {
    let mut runs = Vec::new();
    for _ in 0..2 {
        let cluster = in_virtual_time().await;
        assert_greets(&cluster, "ada").await;
        runs.push(assert_greets(&cluster, "bob").await);
        cluster.shutdown().await.unwrap();
    }
    assert_eq!(runs[0], runs[1]);
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_function_may_print_and_use_files_and_so_may_the_requests() {
    let cluster = in_virtual_time().await;
    assert_greets(&cluster, "files").await;
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_not_written_to_the_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = with_greeter()
        .data_dir(directory.path())
        .start()
        .await
        .unwrap();
    let mut pod = greeter("ada");
    // Code that counts fuel is optimized at once, and only optimized code is ever stored.
    pod["spec"]["containers"][0]["resources"]["limits"]["coracle.dev/fuel"] = "1G".into();
    ready(&cluster, pod).await;
    assert!(greeting(&cluster, "ada").await.starts_with("hello ada"));
    cluster.shutdown().await.unwrap();

    let mut paths = vec![directory.path().to_owned()];
    while let Some(path) = paths.pop() {
        let entries = std::fs::read_dir(&path).into_iter().flatten();
        paths.extend(entries.flatten().map(|entry| entry.path()));
        let contents = std::fs::read(&path).unwrap_or_default();
        let has_greeting = String::from_utf8_lossy(&contents).contains("hello ada");
        assert!(!has_greeting, "{}", path.display());
    }
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_program_that_cannot_be_initialized_waits_with_the_reason() {
    let cluster = in_virtual_time().await;
    for (image, function, words) in [
        ("greeter", "absent", "exports no function \"absent\""),
        ("greeter", "double", "must have no parameters"),
        ("module", "prepare", "it is a core module"),
        ("plugin", "prepare", "it is a library"),
        ("function", "prepare", "needs WebAssembly"),
    ] {
        let name = format!("{image}-{function}");
        let mut pod = greeter(&name);
        pod["metadata"]["annotations"]["coracle.dev/initialize"] = function.into();
        pod["spec"]["containers"][0] = json!({"name": "main", "image": image});
        cluster.apply(&pod).await.unwrap();
        let has_reason = |status: &Value| status["state"]["waiting"]["message"].is_string();
        let status = status_when(&cluster, &name, has_reason).await;
        let message = status["state"]["waiting"]["message"].as_str().unwrap();
        assert!(message.contains(words), "{message}");
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_function_that_fails_or_exceeds_a_limit_fails_its_container() {
    let cluster = in_virtual_time().await;
    for (name, words) in [
        ("refuse", "it returned an error: no greeting"),
        ("trap", "unreachable"),
        ("exit", "cannot initialize the service"),
        ("panic", "no greeting today"),
        ("open", "still holds a resource"),
        ("grow", "OOMKilled"),
    ] {
        let mut pod = greeter(name);
        pod["spec"]["restartPolicy"] = "Never".into();
        cluster.apply(&pod).await.unwrap();
        let has_exited = |status: &Value| status["state"]["terminated"].is_object();
        let status = status_when(&cluster, name, has_exited).await;
        assert_ne!(status["state"]["terminated"]["exitCode"], 0);
        assert!(status.to_string().contains(words), "{status}");
    }
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_pod_is_not_ready_while_its_function_runs_and_stops_at_once() {
    let cluster = in_virtual_time().await;
    cluster.apply(&greeter("sleep")).await.unwrap();
    status_when(&cluster, "sleep", |status| {
        status["state"]["running"].is_object()
    })
    .await;
    assert!(
        cluster
            .wait_for("pod/sleep", "Ready", TIMEOUT)
            .await
            .is_err()
    );

    let path = "/api/v1/namespaces/default/pods/sleep";
    cluster
        .request(Request::new(Method::Delete, path, UserInfo::admin("admin")))
        .await;
    let deleted = cluster.wait_for(
        "pod/sleep",
        coracle::Condition::Deleted,
        Duration::from_secs(5),
    );
    deleted.await.unwrap();
    cluster.shutdown().await.unwrap();
}
