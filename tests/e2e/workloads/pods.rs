//! Pod lifecycles: pods that terminate, pods that wait for each other, and pods that cannot start,
//! with the reasons.

use expect_test::expect;
use serde_json::{Value, json};

use crate::harness::{Cluster, Embedded, Guest, Mask, Options, User, eventually};
use crate::tests;

tests! {
    a_guest_just_under_its_limit_runs_on: [Kubectl],
    a_node_respects_max_pods: [],
    pods_exit_wait_and_are_configured_as_in_kubernetes: [Kubectl],
    a_pod_runs_despite_missing_imports_which_the_commands_and_one_event_list: [],
    pods_that_cannot_start_say_why: [Kubectl],
}

const PODS: &str = "/api/v1/namespaces/default/pods";

const CONFIGURATION: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {color: blue, SIZE: large}
---
apiVersion: v1
kind: Secret
metadata: {name: keys}
stringData: {key: hush}
";

/// Returns a pod with one container. `spec` and `container` hold additional fields.
fn pod(name: &str, image: &str, spec: &Value, container: &Value) -> Value {
    let mut main = json!({"name": "main", "image": image});
    merge(&mut main, container);
    let mut all = json!({"terminationGracePeriodSeconds": 1, "containers": [main]});
    merge(&mut all, spec);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"tier": "test"}}, "spec": all})
}

fn merge(into: &mut Value, from: &Value) {
    for (key, value) in from.as_object().expect("it is an object") {
        into[key] = value.clone();
    }
}

#[track_caller]
fn create(cluster: &User, pod: &Value) {
    let response = cluster.http().json("POST", PODS, pod);
    assert_eq!(response.code, 201, "{response:?}");
}

fn container(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

#[track_caller]
fn logs(cluster: &User, pod: &str, holds: impl Fn(&str) -> bool) -> String {
    eventually(&format!("{pod} has printed what it should"), || {
        let response = cluster.http().get(&format!("{PODS}/{pod}/log"));
        if response.code == 200 && holds(&response.text) {
            Ok(response.text)
        } else {
            Err(response)
        }
    })
}

fn a_node_respects_max_pods() {
    let cluster = Embedded::with(|builder, _| builder.max_pods(2));
    cluster.import("example.com/stays:1", &Guest::new().sleep(3_600_000).wat());
    let spec = json!({"containers": [{"name": "main", "image": "example.com/stays:1"}], "terminationGracePeriodSeconds": 0});
    for name in ["one", "two", "three"] {
        cluster.apply(
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
                .to_string(),
        );
        if name != "three" {
            cluster.until_ready(&format!("pod/{name}"));
        }
    }
    let waits = cluster.wait(
        "the third pod is unschedulable",
        &format!("{PODS}/three"),
        |pod| pod["status"]["conditions"][0]["reason"] == "Unschedulable",
    );
    let reason = waits["status"]["conditions"][0]["message"]
        .as_str()
        .unwrap_or_default();
    assert!(
        reason.starts_with("0/1 nodes are available: 1 Too many pods."),
        "{reason}"
    );
    assert_eq!(cluster.field("nodes", "/status/capacity/pods"), "2");
}

/// The row that `kubectl get pod` prints, ages masked.
#[track_caller]
fn row(cluster: &User, pod: &str) -> String {
    Mask::new().apply(&cluster.kubectl(&format!("get pod {pod} --no-headers")))
}

/// Returns the reasons and messages of a pod's Events, one per line.
#[track_caller]
fn events(cluster: &User, pod: &str) -> String {
    let list = cluster.get(&format!(
        "/api/v1/namespaces/default/events?fieldSelector=involvedObject.name%3D{pod}"
    ));
    let line = |event: &Value| {
        let text = |field: &str| event[field].as_str().unwrap_or_default().to_owned();
        format!("{} {}: {}\n", text("type"), text("reason"), text("message"))
    };
    let mut events: Vec<&Value> = list["items"]
        .as_array()
        .expect("a list has items")
        .iter()
        .collect();
    // The scheduler and the node write independently, so only the node's Events have an order.
    events.sort_by_key(|event| event["reason"] != "Scheduled");
    events.into_iter().map(line).collect()
}

/// Returns a pod's Events once they contain this text, because Events lag.
#[track_caller]
fn events_until(cluster: &User, pod: &str, text: &str) -> String {
    eventually(&format!("the Events of {pod} tell of {text}"), || {
        let events = events(cluster, pod);
        if events.contains(text) && (events.contains("Scheduled:") || text == "FailedScheduling") {
            Ok(events)
        } else {
            Err(events)
        }
    })
}

fn pods_exit_wait_and_are_configured_as_in_kubernetes() {
    // Use a separate process, because the test checks its memory.
    let cluster = Cluster::with(&Options {
        memory: true,
        ..Options::default()
    });
    cluster.apply(CONFIGURATION);
    commands_exit(&cluster);
    init_containers_run_first(&cluster);
    the_environment_comes_from_everywhere(&cluster);
    volumes_hold_files(&cluster);
    memory_is_limited(&cluster);
    probes_decide(&cluster);
}

fn commands_exit(cluster: &User) {
    let once_more = Guest::new()
        .exit_if_exists("tried", 0)
        .write("tried", "")
        .exit(3);
    cluster.import("test/once-more:v1", &once_more.wat());
    cluster.import(
        "test/failing:v1",
        &Guest::new().print("three\n").exit(3).wat(),
    );
    let scratch = json!({"volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]});
    let volumes = json!([{"name": "scratch", "emptyDir": {}}]);
    let on_failure = json!({"restartPolicy": "OnFailure", "volumes": volumes});
    create(
        cluster,
        &pod("on-failure", "test/once-more:v1", &on_failure, &scratch),
    );
    create(
        cluster,
        &pod(
            "never",
            "test/failing:v1",
            &json!({"restartPolicy": "Never"}),
            &json!({}),
        ),
    );
    let done = |name: &str, phase: &'static str| {
        cluster.wait(&format!("{name} ends"), &format!("{PODS}/{name}"), |pod| {
            pod["status"]["phase"] == phase
        })
    };
    let pod = done("on-failure", "Succeeded");
    assert_eq!(container(&pod)["restartCount"], 1, "it failed once: {pod}");
    assert_eq!(container(&pod)["lastState"]["terminated"]["exitCode"], 3);
    assert_eq!(
        row(cluster, "on-failure"),
        "on-failure  0/1  Completed  1 (AGE ago)  AGE\n"
    );
    let pod = done("never", "Failed");
    assert_eq!(container(&pod)["state"]["terminated"]["exitCode"], 3);
    assert_eq!(row(cluster, "never"), "never  0/1  Error  0  AGE\n");
    assert_eq!(cluster.logs("never"), "three\n");
}

fn init_containers_run_first(cluster: &User) {
    cluster.import(
        "test/writer:v1",
        &Guest::new().write("note", "from the first\n").exit(0).wat(),
    );
    cluster.import("test/reader:v1", &Guest::new().cat("note").exit(0).wat());
    let mounts = json!([{"name": "shared", "mountPath": "/shared"}]);
    let init =
        |image: &str| json!([{"name": "first", "image": image, "volumeMounts": mounts.clone()}]);
    let spec = |image: &str| json!({"restartPolicy": "Never", "initContainers": init(image), "volumes": [{"name": "shared", "emptyDir": {}}]});
    let main = json!({"volumeMounts": mounts});
    create(
        cluster,
        &pod("init", "test/reader:v1", &spec("test/writer:v1"), &main),
    );
    create(
        cluster,
        &pod(
            "init-fails",
            "test/reader:v1",
            &spec("test/failing:v1"),
            &main,
        ),
    );
    assert_eq!(
        logs(cluster, "init", |text| !text.is_empty()),
        "from the first\n"
    );
    cluster.wait(
        "the failed init container fails the pod",
        &format!("{PODS}/init-fails"),
        |pod| pod["status"]["phase"] == "Failed",
    );
    assert_eq!(
        row(cluster, "init-fails"),
        "init-fails  0/1  Init:Error  0  AGE\n"
    );
    assert_eq!(cluster.logs("init-fails -c first"), "three\n");
}

fn the_environment_comes_from_everywhere(cluster: &User) {
    cluster.import(
        "test/environment:v1",
        &Guest::new().environment().exit(0).wat(),
    );
    let env = json!([
        {"name": "A_LITERAL", "value": "yes"},
        {"name": "AN_EXPANDED", "value": "$(A_LITERAL) and $$(A_LITERAL) and $(NO_SUCH)"},
        {"name": "A_CONFIG", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "color"}}},
        {"name": "A_SECRET", "valueFrom": {"secretKeyRef": {"name": "keys", "key": "key"}}},
        {"name": "AN_ABSENT", "valueFrom": {"configMapKeyRef": {"name": "nothing", "key": "x", "optional": true}}},
        {"name": "A_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": "A_LABEL", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['tier']"}}},
        {"name": "A_LIMIT", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}},
    ]);
    let from = json!([{"prefix": "A_", "configMapRef": {"name": "settings"}}]);
    let main = json!({"env": env, "envFrom": from, "resources": {"limits": {"memory": "64Mi"}}});
    create(
        cluster,
        &pod(
            "environment",
            "test/environment:v1",
            &json!({"restartPolicy": "Never"}),
            &main,
        ),
    );
    let text = logs(cluster, "environment", |text| text.contains("A_"));
    let mut lines: Vec<&str> = text.lines().filter(|line| line.starts_with('A')).collect();
    lines.sort_unstable();
    expect![[r"
        AN_EXPANDED=yes and $(A_LITERAL) and $(NO_SUCH)
        A_CONFIG=blue
        A_LABEL=test
        A_LIMIT=64
        A_LITERAL=yes
        A_NAME=environment
        A_SECRET=hush
        A_SIZE=large
        A_color=blue"]]
    .assert_eq(&lines.join("\n"));
    let missing = json!({"env": [{"name": "X", "valueFrom": {"secretKeyRef": {"name": "nothing", "key": "x"}}}]});
    create(
        cluster,
        &pod("unconfigured", "test/environment:v1", &json!({}), &missing),
    );
    let pod = cluster.wait(
        "it waits for its Secret",
        &format!("{PODS}/unconfigured"),
        |pod| container(pod)["state"]["waiting"]["reason"] == "CreateContainerConfigError",
    );
    assert_eq!(
        container(&pod)["state"]["waiting"]["message"],
        "secret \"nothing\" not found"
    );
}

fn volumes_hold_files(cluster: &User) {
    let guest = Guest::new()
        .cat("color")
        .print(" ")
        .cat("key")
        .print(" ")
        .cat("tier")
        .print(" ")
        .cat("renamed");
    cluster.import(
        "test/files:v1",
        &guest.print("\n").sleep(100).forever().wat(),
    );
    let labels = json!([{"path": "tier", "fieldRef": {"fieldPath": "metadata.labels['tier']"}}]);
    let projected =
        json!([{"configMap": {"name": "settings", "items": [{"key": "SIZE", "path": "renamed"}]}}]);
    let volumes = json!([
        {"name": "config", "configMap": {"name": "settings"}},
        {"name": "secret", "secret": {"secretName": "keys"}},
        {"name": "downward", "downwardAPI": {"items": labels}},
        {"name": "projected", "projected": {"sources": projected}},
    ]);
    let mount = |name: &str| json!({"name": name, "mountPath": format!("/{name}")});
    let mounts = json!(["config", "secret", "downward", "projected"].map(mount));
    create(
        cluster,
        &pod(
            "files",
            "test/files:v1",
            &json!({"volumes": volumes}),
            &json!({"volumeMounts": mounts}),
        ),
    );
    logs(cluster, "files", |text| {
        text.starts_with("blue hush test large\n")
    });
    cluster.patch("configmap/settings", json!({"data": {"color": "green"}}));
    logs(cluster, "files", |text| {
        text.contains("green hush test large\n")
    });
    let access = Guest::new()
        .cat("namespace")
        .print(" ")
        .cat("token")
        .print("\n")
        .sleep(60_000)
        .forever();
    cluster.import("test/access:v1", &access.wat());
    create(
        cluster,
        &pod("access", "test/access:v1", &json!({}), &json!({})),
    );
    let text = logs(cluster, "access", |text| text.ends_with('\n'));
    let token = text
        .trim()
        .strip_prefix("default ")
        .unwrap_or_else(|| panic!("it reads what it is given: {text}"));
    let review = json!({"spec": {"token": token}});
    let review = cluster
        .http()
        .json(
            "POST",
            "/apis/authentication.k8s.io/v1/tokenreviews",
            &review,
        )
        .json();
    assert_eq!(
        review["status"]["user"]["extra"]["authentication.kubernetes.io/pod-name"],
        json!(["access"])
    );
    cluster.delete("pod/access?gracePeriodSeconds=0");
    let foreign =
        json!({"volumes": [{"name": "disk", "nfs": {"server": "files.example", "path": "/"}}]});
    let main = json!({"volumeMounts": [{"name": "disk", "mountPath": "/disk"}]});
    create(cluster, &pod("foreign", "test/files:v1", &foreign, &main));
    expect![[r#"
        Normal Scheduled: Successfully assigned default/foreign to coracle
        Warning FailedMount: MountVolume.SetUp failed for volume "disk" : volumes of type nfs are not supported by this node
    "#]].assert_eq(&events_until(cluster, "foreign", "FailedMount"));
    assert_eq!(
        row(cluster, "foreign"),
        "foreign  0/1  ContainerCreating  0  AGE\n"
    );
    cluster.delete("pod/files");
    cluster.delete("pod/foreign");
}

fn memory_is_limited(cluster: &Cluster) {
    cluster.import("test/growing:v1", &Guest::new().grow_forever().wat());
    let limits = json!({"resources": {"limits": {"memory": "16Mi"}}});
    create(
        cluster,
        &pod(
            "growing",
            "test/growing:v1",
            &json!({"restartPolicy": "Never"}),
            &limits,
        ),
    );
    let ended = |pod: &Value| !container(pod)["state"]["terminated"].is_null();
    let pod = cluster.wait("it exits", &format!("{PODS}/growing"), ended);
    let state = &container(&pod)["state"]["terminated"];
    assert_eq!(
        (&state["reason"], &state["exitCode"]),
        (&json!("OOMKilled"), &json!(137))
    );
    assert_eq!(row(cluster, "growing"), "growing  0/1  OOMKilled  0  AGE\n");
    let printed = cluster.logs("growing");
    assert_eq!(
        printed.lines().filter(|line| *line == "one more").count(),
        15,
        "the sixteenth is one too many: {printed}"
    );
}

/// Runs a one-page module that allocates another 14 MiB and keeps running.
fn a_guest_just_under_its_limit_runs_on() {
    // The process is new, so no earlier pod returns memory during the measurement.
    let cluster = &Cluster::up();
    let before = cluster.resident_memory();
    cluster.import(
        "test/large:v1",
        &Guest::new()
            .grow_and_touch(14)
            .print("large\n")
            .sleep(60_000)
            .forever()
            .wat(),
    );
    let limits = json!({"resources": {"limits": {"memory": "16Mi"}}});
    create(cluster, &pod("large", "test/large:v1", &json!({}), &limits));
    logs(cluster, "large", |text| text == "large\n");
    cluster.until_ready("pod/large");
    assert_eq!(row(cluster, "large"), "large  1/1  Running  0  AGE\n");
    if let (Some(before), Some(now)) = (before, cluster.resident_memory()) {
        assert!(
            now >= before + (14 << 20),
            "what the guest wrote to counts as the process's: {before} and then {now}"
        );
        // The first compilation also takes memory, so the guest's own mapping must show the pages.
        let maps = std::fs::read_to_string(format!("/proc/{}/smaps", cluster.pid()))
            .expect("the process runs");
        let mut dirty = maps.lines().filter_map(|line| {
            line.strip_prefix("Anonymous:")?
                .trim()
                .strip_suffix(" kB")?
                .parse::<u64>()
                .ok()
        });
        assert!(
            dirty.any(|kibibytes| (14 << 10..=(14 << 10) + 64).contains(&kibibytes)),
            "no mapping has the guest's pages"
        );
    }
    cluster.delete("pod/large?gracePeriodSeconds=0");
}

fn probes_decide(cluster: &User) {
    let env = json!([
        {"name": "DB_HOST", "value": "db"},
        {"name": "DB_USER", "value": "express"},
        {"name": "DB_PASSWORD", "value": "correct-horse"},
    ]);
    let get = |path: &str| json!({"httpGet": {"path": path, "port": 8080}, "periodSeconds": 1, "failureThreshold": 2});
    let tcp = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1});
    let web = |name: &str, probes: Value| {
        let mut main = json!({"env": env});
        merge(&mut main, &probes);
        create(
            cluster,
            &pod(name, "coracle.dev/examples/web:v1", &json!({}), &main),
        );
    };
    web(
        "probed",
        json!({"startupProbe": tcp, "readinessProbe": get("/healthz"), "livenessProbe": get("/healthz")}),
    );
    web("unready", json!({"readinessProbe": get("/nothing")}));
    web("unhealthy", json!({"livenessProbe": get("/nothing")}));
    let restarted = |pod: &Value| container(pod)["restartCount"].as_i64() >= Some(1);
    cluster.wait(
        "the failing liveness probe restarts it",
        &format!("{PODS}/unhealthy"),
        restarted,
    );
    let seen = events_until(cluster, "unhealthy", "Killing");
    for event in [
        "Warning Unhealthy: Liveness probe failed: HTTP probe failed with statuscode: 404",
        "Normal Killing: Container main failed liveness probe, will be restarted",
    ] {
        assert!(seen.contains(event), "{event} is not in\n{seen}");
    }
    cluster.wait("it is ready", &format!("{PODS}/probed"), |pod| {
        container(pod)["ready"] == true
    });
    assert_eq!(row(cluster, "probed"), "probed  1/1  Running  0  AGE\n");
    assert_eq!(row(cluster, "unready"), "unready  0/1  Running  0  AGE\n");
    events_until(
        cluster,
        "unready",
        "Readiness probe failed: HTTP probe failed with statuscode: 404",
    );
    cluster.delete("pod/unhealthy?gracePeriodSeconds=0");
    cluster.delete("pod/unready?gracePeriodSeconds=0");
}

fn a_pod_runs_despite_missing_imports_which_the_commands_and_one_event_list() {
    let cluster = Embedded::up();
    let names: Vec<String> = (0..41)
        .map(|n| format!("a_module_of_another_platform::function{n:02}"))
        .collect();
    let import = |name: &String| format!(r#"(import "{}" (func))"#, name.replace("::", "\" \""));
    let module = format!(
        r#"(module {} (func (export "_start")))"#,
        names.iter().map(import).collect::<String>()
    );
    std::fs::write(cluster.directory().join("lacking.wat"), module).expect("a file is written");
    let imported = cluster
        .coracle(&["image", "import", "lacking:1", "lacking.wat"])
        .ok();
    assert!(imported.contains(&names.join("\n  ")), "{imported}");
    let inspected = cluster.coracle(&["image", "inspect", "lacking:1"]).ok();
    assert!(
        inspected.contains(&format!("Missing imports: {}", names[0])),
        "{inspected}"
    );
    create(
        &cluster,
        &pod(
            "lacking",
            "lacking:1",
            &json!({"restartPolicy": "Never"}),
            &json!({}),
        ),
    );
    cluster.wait("it succeeds", &format!("{PODS}/lacking"), |pod| {
        pod["status"]["phase"] == "Succeeded"
    });
    let seen = events_until(&cluster, "lacking", "Started");
    assert!(
        seen.matches("Warning MissingImports").count() == 1 && seen.contains(&names.join(", ")),
        "{seen}"
    );
}

fn pods_that_cannot_start_say_why() {
    let cluster = Embedded::up();
    cluster.import(
        "test/importing:v1",
        r#"(module (import "js" "memory" (memory 1)) (func (export "_start")))"#,
    );
    cluster.import("test/broken:v1", "(module)");
    create(
        &cluster,
        &pod("importing", "test/importing:v1", &json!({}), &json!({})),
    );
    create(
        &cluster,
        &pod("broken", "test/broken:v1", &json!({}), &json!({})),
    );
    create(
        &cluster,
        &pod("absent", "localhost:1/absent:v1", &json!({}), &json!({})),
    );
    create(
        &cluster,
        &pod(
            "never-pulled",
            "localhost:1/absent:v1",
            &json!({}),
            &json!({"imagePullPolicy": "Never"}),
        ),
    );
    create(
        &cluster,
        &pod("misnamed", "Test/UPPER:v1", &json!({}), &json!({})),
    );
    create(
        &cluster,
        &pod(
            "misplaced",
            "localhost:1/absent:v1",
            &json!({"nodeSelector": {"disk": "fast"}}),
            &json!({}),
        ),
    );
    let output = |name: &str, reason: &str, last: &str| {
        let waiting = |pod: &Value| container(pod)["state"]["waiting"]["reason"] == reason;
        let pod = cluster.wait(
            &format!("{name}: {reason}"),
            &format!("{PODS}/{name}"),
            waiting,
        );
        let message = container(&pod)["state"]["waiting"]["message"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        format!(
            "{reason}: {message}\n{}",
            events_until(&cluster, name, last)
        )
    };
    expect![[r#"
        CreateContainerError: image "test/importing:v1": it imports js::memory, which is not a function: this node offers only the standard functions of wasi_snapshot_preview1
        Normal Scheduled: Successfully assigned default/importing to coracle
        Normal Pulled: Container image "test/importing:v1" already present on machine
        Warning Failed: Error: image "test/importing:v1": it imports js::memory, which is not a function: this node offers only the standard functions of wasi_snapshot_preview1
    "#]]
    .assert_eq(&output("importing", "CreateContainerError", "Failed: Error"));
    expect![[r#"
        CreateContainerError: image "test/broken:v1": the module exports no function `_start`; only a component can offer functions to call
        Normal Scheduled: Successfully assigned default/broken to coracle
        Normal Pulled: Container image "test/broken:v1" already present on machine
        Warning Failed: Error: image "test/broken:v1": the module exports no function `_start`; only a component can offer functions to call
    "#]].assert_eq(&output("broken", "CreateContainerError", "Failed: Error"));
    expect![[r#"
        ErrImageNeverPull: Container image "localhost:1/absent:v1" is not present with pull policy of Never
        Normal Scheduled: Successfully assigned default/never-pulled to coracle
        Warning ErrImageNeverPull: Container image "localhost:1/absent:v1" is not present with pull policy of Never
        Warning Failed: Error: ErrImageNeverPull
    "#]]
    .assert_eq(&output("never-pulled", "ErrImageNeverPull", "Error: ErrImageNeverPull"));
    expect![[r#"
        InvalidImageName: Failed to apply default image tag "Test/UPPER:v1": invalid reference format: repository name must be lowercase
        Normal Scheduled: Successfully assigned default/misnamed to coracle
        Warning InspectFailed: Failed to apply default image tag "Test/UPPER:v1": invalid reference format: repository name must be lowercase
        Warning Failed: Error: InvalidImageName
    "#]].assert_eq(&output("misnamed", "InvalidImageName", "Error: InvalidImageName"));
    expect![[r#"
        ImagePullBackOff: Back-off pulling image "localhost:1/absent:v1": ErrImagePull: the registry localhost:1 cannot be asked: dial tcp 127.0.0.1:1: connect: connection refused; an image can be imported as well: `coracle image import localhost:1/absent:v1 FILE`
        Normal Scheduled: Successfully assigned default/absent to coracle
        Normal Pulling: Pulling image "localhost:1/absent:v1"
        Warning Failed: Failed to pull image "localhost:1/absent:v1": the registry localhost:1 cannot be asked: dial tcp 127.0.0.1:1: connect: connection refused; an image can be imported as well: `coracle image import localhost:1/absent:v1 FILE`
        Warning Failed: Error: ErrImagePull
        Normal BackOff: Back-off pulling image "localhost:1/absent:v1"
        Warning Failed: Error: ImagePullBackOff
    "#]].assert_eq(&output("absent", "ImagePullBackOff", "Error: ImagePullBackOff"));
    let unscheduled = |pod: &Value| pod["status"]["conditions"][0]["reason"] == "Unschedulable";
    cluster.wait("fits on no node", &format!("{PODS}/misplaced"), unscheduled);
    expect![[r"
        Warning FailedScheduling: 0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector. preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.
    "]].assert_eq(&events_until(&cluster, "misplaced", "FailedScheduling"));
    let table = cluster.kubectl("get pods --no-headers");
    let statuses = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>()[..3].join(" ") + "\n");
    expect![[r"
        absent 0/1 ImagePullBackOff
        broken 0/1 CreateContainerError
        importing 0/1 CreateContainerError
        misnamed 0/1 InvalidImageName
        misplaced 0/1 Pending
        never-pulled 0/1 ErrImageNeverPull
    "]]
    .assert_eq(&statuses.collect::<String>());
}
