//! Pods that run real containers on Docker Engine, from an image that the tests build.

use serde_json::{Value, json};

use crate::harness::{Cluster, Docker, IMAGE, Options, User, eventually, http_get};
use crate::tests;

tests! {
    a_long_line_of_a_log_keeps_its_characters_and_its_end: [Docker],
    a_job_that_writes_at_full_speed_delivers_every_byte: [Docker],
    a_jobs_output_gets_no_newline_after_a_long_unfinished_line: [Docker],
    a_claim_gets_the_pods_group: [Docker],
    a_token_belongs_to_the_pods_only_user: [Docker, Namespaces],
    an_attached_client_ends_with_its_input_and_the_container_reads_on: [Kubectl, Docker],
    a_deployment_of_containers_is_served_healed_and_leaves_nothing_behind: [Docker],
    concurrent_pods_on_a_new_node_are_each_created_once: [Docker],
    container_exits_are_reported_as_docker_reports_them: [Docker],
    a_containers_last_output_is_logged_without_a_trailing_newline: [Docker],
    containers_have_the_volumes_permissions_and_neighbors_of_their_pod_spec: [Docker],
    the_engine_gets_no_path_to_a_part_of_a_volume_that_a_container_could_change: [Docker],
    a_killed_node_takes_its_containers_over_and_loses_no_line: [Docker],
    a_container_writes_to_the_copy_once_its_node_starts_on_a_copied_directory: [Docker],
    a_container_that_ignores_sigterm_is_killed_and_a_fork_bomb_is_contained: [Docker],
    a_policy_reports_that_it_is_not_enforced_on_a_bridge_without_the_host_network: [Docker],
    containers_run_beside_wasm_and_without_an_engine_wasm_runs_alone: [Docker],
    a_container_is_probed_by_commands_and_over_its_network: [Docker],
    why_names_a_container_that_listens_only_on_loopback: [Docker],
}

pub(crate) const PODS: &str = "/api/v1/namespaces/default/pods";

/// A cluster with a node of the Engine's name for it.
#[track_caller]
fn up(docker: &Docker, memory: bool) -> Cluster {
    let arguments = ["--name", &docker.node, "--docker", "/var/run/docker.sock"];
    Cluster::with(&Options {
        arguments: &arguments,
        memory,
        ..Options::default()
    })
}

/// Returns a pod with one container that runs a script. `spec` and `container` hold additional
/// fields.
pub(crate) fn pod(name: &str, script: &str, spec: &Value, container: &Value) -> Value {
    let mut main = json!({"name": "main", "image": IMAGE, "command": ["/bin/sh", "-c", script]});
    merge(&mut main, container);
    let mut all = json!({"terminationGracePeriodSeconds": 1, "containers": [main]});
    merge(&mut all, spec);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": all})
}

fn merge(into: &mut Value, from: &Value) {
    for (key, value) in from.as_object().expect("it is an object") {
        into[key] = value.clone();
    }
}

#[track_caller]
pub(crate) fn create(cluster: &User, pod: &Value) {
    let response = cluster.http().json("POST", PODS, pod);
    assert_eq!(response.code, 201, "{response:?}");
}

#[track_caller]
pub(crate) fn wait(
    cluster: &User,
    name: &str,
    what: &str,
    holds: impl Fn(&Value) -> bool,
) -> Value {
    cluster.wait(
        &format!("{name} {what}"),
        &format!("{PODS}/{name}"),
        |pod| holds(&pod["status"]),
    )
}

pub(crate) fn phase(status: &Value, phase: &str) -> bool {
    status["phase"] == phase
}

pub(crate) fn is_ready(status: &Value) -> bool {
    let conditions = status["conditions"]
        .as_array()
        .map_or_default(Vec::as_slice);
    conditions
        .iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

pub(crate) fn container(status: &Value) -> &Value {
    &status["containerStatuses"][0]
}

#[track_caller]
pub(crate) fn logs(cluster: &User, pod: &str, holds: impl Fn(&str) -> bool) -> String {
    eventually(&format!("{pod} has printed what it should"), || {
        let response = cluster.http().get(&format!("{PODS}/{pod}/log"));
        if response.code == 200 && holds(&response.text) {
            Ok(response.text)
        } else {
            Err(response)
        }
    })
}

#[track_caller]
pub(crate) fn event(cluster: &User, pod: &str, text: &str) {
    eventually(&format!("the Events of {pod} tell of {text:?}"), || {
        let path =
            format!("/api/v1/namespaces/default/events?fieldSelector=involvedObject.name%3D{pod}");
        let response = cluster.http().get(&path);
        let list = response.json();
        let reported = list["items"].as_array().into_iter().flatten();
        let line = |event: &Value| {
            format!(
                "{}: {}",
                event["reason"],
                event["message"].as_str().unwrap_or_default()
            )
        };
        let lines: Vec<String> = reported.map(line).collect();
        if lines.iter().any(|line| line.contains(text)) {
            Ok(())
        } else {
            Err(lines)
        }
    });
}

const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: coracle.test/busybox:1
        command: [/bin/sh, -c, \"mkdir /www; hostname > /www/index.html; echo serving; exec httpd -f -p 8080 -h /www\"]
        ports: [{containerPort: 8080}]
        readinessProbe: {httpGet: {path: /index.html, port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 31880}]
";

fn a_deployment_of_containers_is_served_healed_and_leaves_nothing_behind() {
    let docker = Docker::new();
    let mut cluster = up(&docker, true);
    cluster.apply(WEB);
    cluster.until_ready("deployment/web");
    let pods = cluster.get(&format!("{PODS}?labelSelector=app%3Dweb"));
    let mut names: Vec<&str> = pods["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|p| p["metadata"]["name"].as_str())
        .collect();
    names.sort_unstable();
    let address = format!("{}:31880", cluster.ip());
    let mut answered: Vec<String> = Vec::new();
    eventually("both pods have answered through the node port", || {
        let body = http_get(&address, "/").unwrap_or_default();
        answered.extend(
            names
                .iter()
                .filter(|name| body.contains(**name))
                .map(|name| (*name).to_owned()),
        );
        if names
            .iter()
            .all(|name| answered.iter().any(|seen| seen == name))
        {
            Ok(())
        } else {
            Err(body)
        }
    });
    assert!(cluster.logs(names[0]).contains("serving"));
    let reported = &pods["items"][0]["status"]["containerStatuses"][0];
    let id = reported["containerID"]
        .as_str()
        .and_then(|id| id.strip_prefix("docker://"))
        .unwrap();
    assert_eq!(docker.inspect(id, "{{.Id}}"), id, "it is the Engine's own");
    assert_eq!(reported["imageID"], docker.inspect(id, "{{.Image}}"));

    // A user removes a container. The node restarts it, and leaves containers that it does not own
    // alone.
    let label = format!("coracle.dev/pod={}", names[0]);
    let victim = docker
        .containers(&label)
        .into_iter()
        .find(|id| docker.inspect(id, "{{.Name}}").contains("_web_"))
        .unwrap();
    docker.run(&["rm", "-f", &victim]).ok();
    wait(&cluster, names[0], "was restarted and is ready", |status| {
        container(status)["restartCount"] == 1 && is_ready(status)
    });
    assert_eq!(
        cluster.get(&format!("{PODS}/{}", names[1]))["status"]["containerStatuses"][0]["restartCount"],
        0
    );

    cluster.scale("deployment/web", 1);
    eventually("the containers of one pod are left", || {
        match docker.containers("").len() {
            2 => Ok(()),
            other => Err(other),
        }
    });
    assert!(cluster.coracle(&["image", "ls"]).ok().contains("docker"));
    assert!(cluster.signal("INT").success());
    assert_eq!(docker.leftovers(), Vec::<String>::new());
}

fn concurrent_pods_on_a_new_node_are_each_created_once() {
    const PODS: usize = 6;
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let made = docker.events("create");
    for pod_number in 0..PODS {
        create(
            &cluster,
            &pod(
                &format!("together-{pod_number}"),
                "sleep 1000",
                &json!({}),
                &json!({}),
            ),
        );
    }
    for pod_number in 0..PODS {
        wait(
            &cluster,
            &format!("together-{pod_number}"),
            "is ready",
            is_ready,
        );
    }
    // An Engine that cannot protect its containers rejects the first sandbox, and the node does not
    // ask for that protection again.
    let names = made.received();
    assert!(
        (2 * PODS..=2 * PODS + 1).contains(&names.len()),
        "{names:?}"
    );
}

fn container_exits_are_reported_as_docker_reports_them() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let never = json!({"restartPolicy": "Never"});
    create(
        &cluster,
        &pod(
            "three",
            "echo out; echo err >&2; echo last words > /dev/termination-log; exit 3",
            &never,
            &json!({}),
        ),
    );
    create(
        &cluster,
        &pod(
            "greedy",
            "exec tail /dev/zero",
            &never,
            &json!({"resources": {"limits": {"memory": "16Mi"}}}),
        ),
    );
    create(
        &cluster,
        &pod(
            "survivor",
            "dd if=/dev/zero of=/dev/null bs=64M count=1; exit 7",
            &never,
            &json!({"resources": {"limits": {"memory": "16Mi"}}}),
        ),
    );
    create(
        &cluster,
        &pod("missing", "", &never, &json!({"command": ["/bin/nothing"]})),
    );
    create(
        &cluster,
        &pod("loop", "echo again; exit 1", &json!({}), &json!({})),
    );
    create(
        &cluster,
        &pod(
            "absent",
            "",
            &never,
            &json!({"image": "coracle.test/absent:1", "imagePullPolicy": "Never"}),
        ),
    );
    create(
        &cluster,
        &pod(
            "root",
            "id",
            &never,
            &json!({"securityContext": {"runAsNonRoot": true}}),
        ),
    );

    let ended = |name: &str| {
        wait(&cluster, name, "has failed", |status| {
            phase(status, "Failed")
        })["status"]
            .clone()
    };
    let three = ended("three");
    assert_eq!(container(&three)["state"]["terminated"]["exitCode"], 3);
    assert_eq!(
        container(&three)["state"]["terminated"]["message"],
        "last words\n"
    );
    let mut lines: Vec<String> = logs(&cluster, "three", |text| text.contains("err"))
        .lines()
        .map(str::to_owned)
        .collect();
    lines.sort();
    assert_eq!(lines, ["err", "out"]);
    let greedy = ended("greedy");
    assert_eq!(
        container(&greedy)["state"]["terminated"]["reason"],
        "OOMKilled"
    );
    assert_eq!(container(&greedy)["state"]["terminated"]["exitCode"], 137);
    let survivor = ended("survivor");
    assert_eq!(
        container(&survivor)["state"]["terminated"]["reason"],
        "Error",
        "only its child has run out of memory"
    );
    eventually("an Event reports the kill of the child", || {
        let events = cluster.events("involvedObject.name=survivor,reason=OOMKilling");
        events.contains("memory").then_some(()).ok_or(events)
    });
    let missing = ended("missing");
    assert_eq!(
        container(&missing)["state"]["terminated"]["reason"],
        "StartError"
    );
    assert!(
        container(&missing)["state"]["terminated"]["message"]
            .as_str()
            .unwrap()
            .contains("no such file")
    );
    wait(&cluster, "loop", "backs off after a restart", |status| {
        container(status)["state"]["waiting"]["reason"] == "CrashLoopBackOff"
            && container(status)["restartCount"].as_u64() >= Some(1)
    });
    assert_eq!(cluster.read("pod/loop/log?previous=true").text, "again\n");
    wait(&cluster, "absent", "has no image", |status| {
        container(status)["state"]["waiting"]["reason"] == "ErrImageNeverPull"
    });
    let root = wait(&cluster, "root", "must not run as root", |status| {
        container(status)["state"]["waiting"]["reason"] == "CreateContainerConfigError"
    });
    let message = container(&root["status"])["state"]["waiting"]["message"]
        .as_str()
        .unwrap();
    assert!(message.contains("image will run as root"), "{message}");
}

fn a_containers_last_output_is_logged_without_a_trailing_newline() {
    const PODS: usize = 6;
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let name = |number: usize| format!("last-{number}");
    for number in 0..PODS {
        let terminal = json!({"tty": number % 2 == 1});
        create(
            &cluster,
            &pod(
                &name(number),
                "echo first; printf last",
                &json!({"restartPolicy": "Never"}),
                &terminal,
            ),
        );
    }
    for number in 0..PODS {
        // A client that follows from the start gets the same output as one that asks after the
        // exit.
        wait(&cluster, &name(number), "has started", |status| {
            !phase(status, "Pending")
        });
        let followed = cluster.logs(&format!("-f {}", name(number)));
        wait(&cluster, &name(number), "has succeeded", |status| {
            phase(status, "Succeeded")
        });
        let printed = cluster.logs(&name(number));
        assert_eq!(printed.replace('\r', ""), "first\nlast", "{}", name(number));
        assert_eq!(followed, printed, "{}", name(number));
    }
}

fn the_engine_gets_no_path_to_a_part_of_a_volume_that_a_container_could_change() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let mount = |part: &str| json!([{"name": "own", "mountPath": "/own", "subPath": part}]);
    let spec = json!({"volumes": [{"name": "own", "emptyDir": {}}], "initContainers": [{
        "name": "prepare", "image": IMAGE, "volumeMounts": mount(""),
        "command": ["/bin/sh", "-c", "mkdir /own/dir && busybox ln -s /nowhere /own/link"]}]});
    for part in ["dir", "link"] {
        create(
            &cluster,
            &pod(
                part,
                "exec sleep 3600",
                &spec,
                &json!({"volumeMounts": mount(part)}),
            ),
        );
    }
    let refused = wait(&cluster, "link", "is refused", |status| {
        status.to_string().contains("is outside of its volume")
    });
    assert_eq!(
        container(&refused["status"])["state"]["waiting"]["reason"],
        "CreateContainerConfigError"
    );
    wait(&cluster, "dir", "is ready", is_ready);
    let containers = docker.containers("coracle.dev/pod=dir");
    let main = containers
        .iter()
        .find(|id| docker.inspect(id, "{{.Name}}").contains("_main_"))
        .expect("it runs");
    let source = docker.inspect(
        main,
        r#"{{range .Mounts}}{{if eq .Destination "/own"}}{{.Source}}{{end}}{{end}}"#,
    );
    assert!(
        source.starts_with('/') && !source.trim().ends_with("/dir"),
        "{source}"
    );
}

const SETTINGS: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {color: blue}
---
apiVersion: v1
kind: Secret
metadata: {name: keys}
stringData: {key: hush}
";

fn containers_have_the_volumes_permissions_and_neighbors_of_their_pod_spec() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    cluster.apply(SETTINGS);

    let spec = json!({
        "restartPolicy": "Never",
        "hostname": "host-of-mine",
        "hostAliases": [{"ip": "192.0.2.7", "hostnames": ["other.example"]}],
        "shareProcessNamespace": true,
        "securityContext": {"fsGroup": 3000},
        "volumes": [
            {"name": "settings", "configMap": {"name": "settings"}},
            {"name": "keys", "secret": {"secretName": "keys"}},
            {"name": "own", "emptyDir": {}},
            {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
        ],
        "initContainers": [
            {"name": "first", "image": IMAGE, "command": ["/bin/sh", "-c", "echo made > /own/made"],
             "volumeMounts": [{"name": "own", "mountPath": "/own"}]},
            {"name": "side", "image": IMAGE, "restartPolicy": "Always", "command": ["/bin/sh", "-c", "exec httpd -f -p 9000 -h /tmp"],
             "startupProbe": {"tcpSocket": {"port": 9000}, "periodSeconds": 1}},
        ],
    });
    let mounts = json!([
        {"name": "settings", "mountPath": "/settings"},
        {"name": "settings", "mountPath": "/one", "subPath": "color"},
        {"name": "keys", "mountPath": "/keys"},
        {"name": "own", "mountPath": "/own"},
        {"name": "memory", "mountPath": "/memory"},
    ]);
    let script = "set -e; cat /settings/color /one /keys/key /own/made; echo; echo $COLOR $(hostname) $(id -u):$(id -g) $(id -G); \
                  cat /etc/hosts; test ! -w / && echo read-only; echo x > /memory/x; ps | cat; wget -q -O- localhost:9000/ 2>&1 || true; \
                  until test \"$(cat /settings/color)\" = green; do sleep 0.1; done; echo changed";
    let main = json!({
        "volumeMounts": mounts,
        "env": [{"name": "COLOR", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "color"}}}],
        "securityContext": {"runAsUser": 1000, "runAsGroup": 2000, "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false,
                            "capabilities": {"drop": ["ALL"]}},
    });
    create(&cluster, &pod("all", script, &spec, &main));
    let printed = logs(&cluster, "all", |text| {
        text.contains("404") || text.contains("server returned error")
    });
    for expected in [
        "blueblue",
        "hushmade",
        "blue host-of-mine 1000:2000 2000 3000",
        "192.0.2.7\tother.example",
        "read-only",
        "/sandbox",
    ] {
        assert!(
            printed.contains(expected),
            "{expected:?} is missing:\n{printed}"
        );
    }
    cluster.apply(&SETTINGS.replace("blue", "green"));
    logs(&cluster, "all", |text| text.contains("changed"));
    wait(&cluster, "all", "has succeeded", |status| {
        phase(status, "Succeeded")
    });
}

fn a_killed_node_takes_its_containers_over_and_loses_no_line() {
    let docker = Docker::new();
    let mut cluster = up(&docker, false);
    let script = "i=0; while true; do echo line $i; i=$((i+1)); sleep 0.05; done";
    create(
        &cluster,
        &pod(
            "counter",
            script,
            &json!({}),
            &json!({"livenessProbe": {"exec": {"command": ["/bin/test", "-d", "/bin"]}, "periodSeconds": 1}}),
        ),
    );
    logs(&cluster, "counter", |text| text.contains("line 20\n"));
    let before = docker.containers("");
    cluster.signal("KILL");
    assert_eq!(
        docker.containers(""),
        before,
        "a killed process leaves its containers running"
    );
    cluster.start(&["--docker", "/var/run/docker.sock"]);
    let ready = wait(&cluster, "counter", "is ready again", is_ready);
    assert_eq!(container(&ready["status"])["restartCount"], 0);
    assert_eq!(docker.containers(""), before);
    let text = logs(&cluster, "counter", |text| text.lines().count() > 120);
    let lines: Vec<&str> = text.lines().collect();
    for (number, line) in lines.iter().enumerate() {
        assert_eq!(
            *line,
            format!("line {number}"),
            "after {:?}",
            &lines[number.saturating_sub(2)..number]
        );
    }
    assert!(cluster.signal("INT").success());
    assert_eq!(docker.leftovers(), Vec::<String>::new());
}

fn a_container_writes_to_the_copy_once_its_node_starts_on_a_copied_directory() {
    let docker = Docker::new();
    let mut cluster = up(&docker, false);
    cluster.apply("apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: data}\nspec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}");
    let spec =
        json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
    let mounts = json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let script = "touch /data/row; echo written; while true; do touch /data/row; sleep 0.1; done";
    create(&cluster, &pod("writer", script, &spec, &mounts));
    logs(&cluster, "writer", |text| text.contains("written"));
    let claim = cluster.get("/api/v1/namespaces/default/persistentvolumeclaims/data");
    let volume = claim["spec"]["volumeName"].as_str().unwrap();
    cluster.signal("KILL");

    let original = cluster.path("original");
    let copy = cluster.data_dir();
    std::fs::rename(&copy, &original).unwrap();
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([&original, &copy])
        .status();
    assert!(copied.unwrap().success());
    let row = copy.join("volumes").join(volume).join("row");
    std::fs::remove_file(&row).unwrap();

    cluster.start(&["--docker", "/var/run/docker.sock"]);
    eventually("the container writes to the copy", || {
        row.metadata().map_err(|error| error.to_string())
    });
}

fn a_container_that_ignores_sigterm_is_killed_and_a_fork_bomb_is_contained() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    create(
        &cluster,
        &pod(
            "stubborn",
            "trap '' TERM; echo up; while true; do sleep 1; done",
            &json!({"terminationGracePeriodSeconds": 2}),
            &json!({}),
        ),
    );
    create(
        &cluster,
        &pod(
            "polite",
            "trap 'echo bye; exit 0' TERM; echo up; while true; do sleep 0.1; done",
            &json!({"terminationGracePeriodSeconds": 30}),
            &json!({}),
        ),
    );
    for name in ["stubborn", "polite"] {
        logs(&cluster, name, |text| text.contains("up"));
        cluster.delete(&format!("pod/{name}"));
    }
    assert_eq!(
        docker.containers("coracle.dev/container=main"),
        Vec::<String>::new()
    );
    create(
        &cluster,
        &pod(
            "forks",
            "echo up; while true; do sleep 1000 & done",
            &json!({"restartPolicy": "Never"}),
            &json!({}),
        ),
    );
    logs(&cluster, "forks", |text| text.contains("can't fork"));
    create(
        &cluster,
        &pod(
            "neighbour",
            "echo fine",
            &json!({"restartPolicy": "Never"}),
            &json!({}),
        ),
    );
    wait(&cluster, "neighbour", "has succeeded", |status| {
        phase(status, "Succeeded")
    });
    cluster.delete("pod/forks");
}

const CLOSED: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec: {podSelector: {}, policyTypes: [Ingress]}
";

fn a_policy_reports_that_it_is_not_enforced_on_a_bridge_without_the_host_network() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    cluster.apply(CLOSED);
    create(
        &cluster,
        &pod("neighbour", "exec sleep 100000", &json!({}), &json!({})),
    );
    let reason = "does not hold its containers to it among themselves and to the outside: host network routing is disabled";
    event(
        &cluster,
        "closed",
        &format!("\"NotEnforced\": node {} {reason}", docker.node),
    );
}

fn containers_run_beside_wasm_and_without_an_engine_wasm_runs_alone() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let module = r#"(module (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32))) (memory (export "memory") 1)
        (func (export "_start") (call $exit (i32.const 7))))"#;
    cluster.import("coracle.test/seven:1", module);
    let never = json!({"restartPolicy": "Never"});
    let wasm = json!({"image": "coracle.test/seven:1", "command": []});
    create(&cluster, &pod("wasm", "", &never, &wasm));
    create(&cluster, &pod("container", "exit 7", &never, &json!({})));
    for (name, scheme) in [("wasm", "wasmtime://"), ("container", "docker://")] {
        let failed = wait(&cluster, name, "has failed", |status| {
            phase(status, "Failed")
        });
        let terminated = &container(&failed["status"])["state"]["terminated"];
        assert_eq!(terminated["exitCode"], 7, "{name}");
        assert!(
            terminated["containerID"]
                .as_str()
                .unwrap()
                .starts_with(scheme),
            "{terminated}"
        );
    }

    let arguments = ["--name", "lonely", "--docker", "/nowhere/docker.sock"];
    let alone = Cluster::with(&Options {
        arguments: &arguments,
        memory: true,
        ..Options::default()
    });
    alone.import("coracle.test/seven:1", module);
    create(&alone, &pod("wasm", "", &never, &wasm));
    wait(&alone, "wasm", "has failed", |status| {
        phase(status, "Failed")
    });
    alone.apply("apiVersion: node.k8s.io/v1\nkind: RuntimeClass\nmetadata: {name: docker}\nhandler: docker\n");
    create(
        &alone,
        &pod(
            "container",
            "exit 7",
            &json!({"runtimeClassName": "docker"}),
            &json!({}),
        ),
    );
    event(
        &alone,
        "container",
        "Failed to create pod sandbox: Docker Engine cannot be reached at /nowhere/docker.sock",
    );
    let node = alone.wait(
        "the node reports what is missing",
        "/api/v1/nodes/lonely",
        |node| {
            let conditions = node["status"]["conditions"]
                .as_array()
                .map_or_default(Vec::as_slice);
            conditions.iter().any(|condition| {
                condition["type"] == "ContainerRuntimeUnhealthy" && condition["status"] == "True"
            })
        },
    );
    assert!(is_ready(&node["status"]), "{}", node["status"]);
}

fn a_container_is_probed_by_commands_and_over_its_network() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let probes = json!({
        "startupProbe": {"exec": {"command": ["/bin/test", "-f", "/started"]}, "periodSeconds": 1, "failureThreshold": 60},
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1},
        "livenessProbe": {"exec": {"command": ["/bin/sh", "-c", "echo no more; test ! -f /sick"]}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1},
        "lifecycle": {"postStart": {"exec": {"command": ["/bin/touch", "/started"]}}},
    });
    create(
        &cluster,
        &pod(
            "probed",
            "exec httpd -f -p 8080 -h /tmp",
            &json!({}),
            &probes,
        ),
    );
    wait(&cluster, "probed", "is ready", is_ready);
    let main = docker.containers("coracle.dev/container=main").remove(0);
    docker.run(&["exec", &main, "/bin/touch", "/sick"]).ok();
    wait(&cluster, "probed", "was restarted and is ready", |status| {
        container(status)["restartCount"] == 1 && is_ready(status)
    });
    event(&cluster, "probed", "Liveness probe failed: no more");
    assert_eq!(cluster.read("pod/probed:8080/proxy/nothing").code, 404);
}

fn why_names_a_container_that_listens_only_on_loopback() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let probe = json!({
        "ports": [{"name": "web", "containerPort": 8080}],
        "readinessProbe": {"tcpSocket": {"port": "web"}, "periodSeconds": 1},
    });
    let script = "httpd -p 8081 -h /tmp; exec httpd -f -p 127.0.0.1:8080 -h /tmp";
    create(&cluster, &pod("shy", script, &json!({}), &probe));
    let why =
        crate::command_line::develop::until_contains("listens only on 127.0.0.1:8080", || {
            cluster.coracle(&["why", "shy"]).ok()
        });
    assert!(!why.contains("wasi-libc"), "{why}");
    let conditions = cluster.field("pod/shy", "/status/conditions");
    assert!(conditions.contains("these ports: 8080\""), "{conditions}");
}

fn a_jobs_output_gets_no_newline_after_a_long_unfinished_line() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let text = format!("{}\n{}", "a".repeat(20_000), "b".repeat(20_000));
    let script = format!("printf '{text}'");
    let line = ["run", IMAGE, "--job", "--", "sh", "-c", &script];
    let output = cluster.coracle(&line).ok();
    assert!(output == text, "{} bytes arrived", output.len());
}

fn a_job_that_writes_at_full_speed_delivers_every_byte() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let script = "yes $(printf %0999d 0) | head -n 60000 >/tmp/lines; cat /tmp/lines";
    let line = ["run", IMAGE, "--job", "--", "sh", "-c", script];
    assert_eq!(cluster.coracle(&line).ok().len(), 60_000_000);
}

fn a_long_line_of_a_log_keeps_its_characters_and_its_end() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let text = format!("{}\n{}\nend\n", "€".repeat(12_000), "x".repeat(16_384));
    create(
        &cluster,
        &pod(
            "long",
            &format!("printf '{text}'; sleep 1000"),
            &json!({}),
            &json!({}),
        ),
    );
    let log = logs(&cluster, "long", |log| log.ends_with("end\n"));
    assert!(
        log == text,
        "the log differs: {:?}",
        log.replace(['€', 'x'], "")
    );
}

fn a_claim_gets_the_pods_group() {
    let docker = Docker::new();
    let cluster = up(&docker, false);
    cluster.apply("apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: data}\nspec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}");
    let run = |name: &str, security: Value| {
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
        let spec =
            json!({"restartPolicy": "Never", "securityContext": security, "volumes": [volume]});
        let script =
            "cd /data; mkdir -p d; touch d/f; busybox stat -c '%g %a' d d/f; chmod 600 d/f";
        create(
            &cluster,
            &pod(
                name,
                script,
                &spec,
                &json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]}),
            ),
        );
        wait(&cluster, name, "has terminated", |status| {
            phase(status, "Succeeded")
        });
        logs(&cluster, name, |log| log.lines().count() == 2)
    };
    assert_eq!(run("plain", json!({})), "0 755\n0 644\n");
    assert_eq!(
        run("grouped", json!({"fsGroup": 2000})),
        "2000 2775\n2000 660\n"
    );
    assert_eq!(
        run(
            "again",
            json!({"fsGroup": 2000, "fsGroupChangePolicy": "OnRootMismatch"})
        ),
        "2000 2775\n2000 600\n"
    );
}

fn a_token_belongs_to_the_pods_only_user() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    let script = "cd /var/run/secrets/kubernetes.io/serviceaccount; busybox stat -Lc '%u %a' token ca.crt; sleep 1000";
    create(
        &cluster,
        &pod(
            "user",
            script,
            &json!({"securityContext": {"runAsUser": 1000}}),
            &json!({}),
        ),
    );
    assert_eq!(
        logs(&cluster, "user", |log| log.lines().count() == 2),
        "1000 600\n0 644\n"
    );
}

fn an_attached_client_ends_with_its_input_and_the_container_reads_on() {
    let docker = Docker::new();
    let cluster = up(&docker, true);
    create(
        &cluster,
        &pod("cat", "exec cat", &json!({}), &json!({"stdin": true})),
    );
    wait(&cluster, "cat", "is ready", is_ready);
    eventually("the response arrives before the stream closes", || {
        let response = cluster
            .run_with(&["attach", "-i", "cat"], &[], Some("hello\n"))
            .ok();
        if response.contains("hello") {
            Ok(())
        } else {
            Err(response)
        }
    });
    cluster
        .run_with(&["attach", "-i", "cat"], &[], Some("again\n"))
        .ok();
    logs(&cluster, "cat", |log| log.ends_with("hello\nagain\n"));
}
