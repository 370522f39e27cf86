//! Members that joined with `--worker`. Their pods are fully functional, and their disks give no
//! access to the cluster.

use std::fs;
use std::net::TcpListener;

use serde_json::{Value, json};

use crate::harness::{
    Cluster, Guest, Http, Options, Token, eventually, http_get, machines, program, test_guest,
    unique,
};
use crate::membership::revocation::{join_error, token_of};
use crate::tests;

tests! {
    a_pod_on_a_worker_has_its_objects_the_api_services_policies_and_keys: [Kubectl, WasmTargets, Members(3)],
    a_worker_survives_lost_members_new_keys_and_its_own_restart: [Members(3)],
    the_disk_of_a_worker_has_only_the_secrets_of_its_pods_and_opens_nothing_after_the_removal: [Members(3)],
    a_worker_refuses_what_needs_a_full_member: [Kubectl, Members(3)],
    a_removed_worker_cannot_join_again_with_its_token: [Members(2)],
    a_worker_is_failing_while_another_program_has_one_of_its_ports: [Members(2)],
}

const PODS: &str = "/api/v1/namespaces/default/pods";
const SECRET: &str = "/api/v1/namespaces/default/secrets/mine";
const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: NODE}
spec:
  selector: {matchLabels: {app: NODE}}
  template:
    metadata: {labels: {app: NODE}}
    spec:
      nodeName: NODE
      containers:
      - name: web
        image: coracle.dev/examples/web:v1
        env: [{name: DB_HOST, value: db.example.internal}, {name: DB_USER, value: express}, {name: DB_PASSWORD, value: correct-horse}]
        ports: [{containerPort: 3000}]
---
apiVersion: v1
kind: Service
metadata: {name: NODE}
spec: {type: NodePort, selector: {app: NODE}, ports: [{port: 80, targetPort: 3000, nodePort: PORT}]}
";

fn desk() -> Cluster {
    Cluster::with(&Options {
        arguments: &["--name", "desk"],
        ..Options::default()
    })
}

fn worker_token(member: &Cluster) -> String {
    member
        .coracle(&["token", "create", "--worker", "--uses", "1"])
        .ok()
        .trim()
        .to_owned()
}

/// A new worker of this name.
pub(crate) fn worker(member: &Cluster, name: &str) -> Cluster {
    member.joined(&worker_token(member), &["--name", name, "--worker"])
}

fn create_pod(member: &Cluster, name: &str, spec: &Value) {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    eventually("the pod is created", || {
        let created = member.http().json("POST", PODS, &pod);
        if matches!(created.code, 201 | 409) {
            Ok(())
        } else {
            Err(created)
        }
    });
}

/// Runs a pod to completion on a node, and returns its output.
fn run(member: &Cluster, node: &str, image: &str, words: &str) -> String {
    let name = format!("once-{}", unique());
    let arguments = words.split_whitespace().collect::<Vec<_>>();
    let containers = json!([{"name": "c", "image": image, "args": arguments}]);
    create_pod(
        member,
        &name,
        &json!({"nodeName": node, "restartPolicy": "Never", "containers": containers}),
    );
    member.wait("the pod terminates", &format!("{PODS}/{name}"), |pod| {
        pod["status"]["phase"] == "Succeeded"
    });
    eventually("its log is read", || {
        let log = member.http().get(&format!("{PODS}/{name}/log"));
        if log.code == 200 {
            Ok(log.text)
        } else {
            Err(log)
        }
    })
}

/// Starts a pod on the node `shed` that uses the Secret `mine`, may read it through the API, and
/// prints its token.
fn start_operator(member: &Cluster) {
    member.create("secret/mine", json!({"stringData": {"value": "mine-hush"}}));
    let rule = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["mine"]});
    member.create("role/reader", json!({"rules": [rule]}));
    let subjects = json!([{"kind": "ServiceAccount", "name": "default", "namespace": "default"}]);
    member.create(
        "rolebinding/reader",
        json!({"roleRef": {"kind": "Role", "name": "reader"}, "subjects": subjects}),
    );
    member.import(
        "operator:1",
        &Guest::new()
            .cat("token")
            .print(" end\n")
            .sleep(300)
            .forever()
            .wat(),
    );
    let containers =
        json!([{"name": "c", "image": "operator:1", "envFrom": [{"secretRef": {"name": "mine"}}]}]);
    create_pod(
        member,
        "operator",
        &json!({"nodeName": "shed", "containers": containers}),
    );
}

fn valid_token(member: &Cluster) -> String {
    eventually("the pod has a valid token", || {
        let token = token_of(member, "operator").map_err(|ran| format!("{ran:?}"))?;
        let response = Http::new(&member.kubeconfig(), Token::Other(&token)).send(
            "GET",
            SECRET,
            "",
            Vec::new(),
        )?;
        if response.code == 200 {
            Ok(token)
        } else {
            Err(response.text)
        }
    })
}

fn a_pod_on_a_worker_has_its_objects_the_api_services_policies_and_keys() {
    let desk = desk();
    let shed = worker(&desk, "shed");
    let _barn = worker(&desk, "barn");
    start_operator(&desk);
    for name in ["caller", "keys"] {
        fs::write(desk.path("guest.wasm"), test_guest(name)).expect("it is written");
        desk.coracle(&["image", "import", name, "guest.wasm"]).ok();
    }
    desk.create("configmap/day", json!({"data": {"day": "monday"}}));
    desk.import(
        "reader:1",
        &Guest::new()
            .environment()
            .cat("day")
            .print("\n")
            .sleep(300)
            .forever()
            .wat(),
    );
    let spec = json!({"nodeName": "shed", "automountServiceAccountToken": false,
        "volumes": [{"name": "day", "configMap": {"name": "day"}}],
        "containers": [{"name": "c", "image": "reader:1", "envFrom": [{"secretRef": {"name": "mine"}}],
            "volumeMounts": [{"name": "day", "mountPath": "/day"}]}]});
    create_pod(&desk, "reader", &spec);
    for day in ["monday", "friday"] {
        desk.patch("configmap/day", json!({"data": {"day": day}}));
        eventually("the pod reads both objects", || {
            let log = desk.http().get(&format!("{PODS}/reader/log")).text;
            if log.contains(day) && log.contains("value=mine-hush") {
                Ok(())
            } else {
                Err(log)
            }
        });
    }
    assert!(
        !desk
            .events("involvedObject.name=reader,reason=Started")
            .is_empty()
    );

    assert_eq!(
        run(&desk, "shed", "keys", "stock increment n 2"),
        "increment n 2 Ok(2)\n"
    );
    assert_eq!(
        run(&desk, "desk", "keys", "stock increment n 1"),
        "increment n 1 Ok(3)\n"
    );
    let response = run(
        &desk,
        "shed",
        "caller",
        &format!("https://kubernetes.default{SECRET}"),
    );
    assert!(response.starts_with("200"), "{response}");

    for (node, port) in [("desk", "30080"), ("barn", "30081")] {
        desk.apply(&WEB.replace("NODE", node).replace("PORT", port));
        for member in [&desk, &shed] {
            eventually("the node port answers", || {
                http_get(&format!("{}:{port}", member.ip()), "/")
            });
        }
    }
    let address = desk.field("pods?labelSelector=app=desk", "/status/podIP");
    let greetings = || {
        run(
            &desk,
            "shed",
            "caller",
            &format!("http://desk/ http://barn/ http://{address}:3000/"),
        )
    };
    assert_eq!(greetings().matches("Hello").count(), 3);
    desk.apply(
        "---\n{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed},
        spec: {podSelector: {matchLabels: {app: desk}}}}",
    );
    assert_eq!(greetings().matches("Hello").count(), 1);

    desk.annotate("deployment/barn", "coracle.dev/scale-to-zero", "2s");
    desk.wait(
        "it stops",
        "/apis/apps/v1/namespaces/default/deployments/barn",
        |it| it["status"]["replicas"].is_null(),
    );
    eventually("a client of a worker starts it", || {
        http_get(&format!("{}:30081", shed.ip()), "/")
    });

    let idle = Guest::new()
        .exit_if_exists("started", 7)
        .write("started", "")
        .sleep(600_000);
    desk.import("idle:1", &idle.wat());
    let spec = json!({"nodeName": "shed", "automountServiceAccountToken": false, "volumes": [{"name": "v", "emptyDir": {}}],
        "containers": [{"name": "c", "image": "idle:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]});
    create_pod(&desk, "idle", &spec);
    desk.wait("the pod runs", &format!("{PODS}/idle"), |pod| {
        pod["status"]["phase"] == "Running"
    });
    desk.wait(
        "it is measured",
        "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods/idle",
        |_| true,
    );
    let command = desk.run(&["exec", "idle", "--", "idle"]);
    assert_eq!(command.code, Some(7), "{command:?}");
    desk.delete("pod/idle?gracePeriodSeconds=1");
}

fn a_worker_is_failing_while_another_program_has_one_of_its_ports() {
    let desk = desk();
    let shed = worker(&desk, "shed");
    let taken = TcpListener::bind((shed.ip(), 30_080)).expect("the port is free");
    desk.write(
        "web.yaml",
        &WEB.replace("NODE", "desk").replace("PORT", "30080"),
    );
    // An untrusted machine must not be able to fail a release.
    desk.coracle(&["apply", "-f", "web.yaml", "--wait"]).ok();
    let cause = "Node shed does not serve the Service default/desk, because it cannot open";
    eventually("the status names the worker and the Service", || {
        let status = desk.coracle(&["status"]);
        let is_reported = status.code == Some(3) && status.stdout.contains(cause);
        is_reported.then_some(()).ok_or(status)
    });
    drop(taken);
    eventually("the cluster is healthy", || {
        let status = desk.coracle(&["status"]);
        (status.code == Some(0)).then_some(()).ok_or(status)
    });
    eventually("the worker serves the port", || {
        http_get(&format!("{}:30080", shed.ip()), "/")
    });
}

fn a_worker_survives_lost_members_new_keys_and_its_own_restart() {
    let mut members = crate::membership::machines::three();
    let mut shed = worker(&members[0], "shed");
    start_operator(&members[0]);
    members[0].import("greeter:1", &Guest::new().print("hello").wat());
    assert_eq!(run(&members[0], "shed", "greeter:1", ""), "hello");
    // One of them leads, and the worker follows one of them.
    for lost in 0..3 {
        members[lost].signal("KILL");
        assert_eq!(
            run(&members[(lost + 1) % 3], "shed", "greeter:1", ""),
            "hello"
        );
        members[lost].start(&[]);
    }
    let desk = &members[0];
    let old = valid_token(&members[0]);
    assert!(!desk.coracle(&["keys", "replace"]).ok().contains("shed"));
    assert_ne!(valid_token(desk), old);
    assert_eq!(
        desk.field("pod/operator", "/status/containerStatuses/0/restartCount"),
        "0"
    );
    shed.signal("KILL");
    desk.coracle(&["keys", "replace"]).ok();
    shed.start(&[]);
    valid_token(desk);
}

/// Returns everything that a thief can read on a stopped machine, using the key that is stored
/// there.
fn contents(machine: &Cluster) -> String {
    let directory = coracle_disk::DataDirectory::open(&machine.data_dir(), None).expect("it opens");
    let mut paths = vec![machine.directory().to_owned()];
    let mut text = String::new();
    while let Some(path) = paths.pop() {
        paths.extend(
            fs::read_dir(&path)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path()),
        );
        let name = path
            .strip_prefix(machine.data_dir())
            .ok()
            .and_then(|name| name.to_str());
        let unsealed = name.and_then(|name| directory.read(name).ok().flatten());
        text += &String::from_utf8_lossy(
            &unsealed
                .or_else(|| fs::read(&path).ok())
                .unwrap_or_default(),
        );
    }
    text
}

fn the_disk_of_a_worker_has_only_the_secrets_of_its_pods_and_opens_nothing_after_the_removal() {
    let mut desk = desk();
    let mut thief = worker(&desk, "shed");
    desk.create(
        "secret/other",
        json!({"stringData": {"unrelated-key": "hush"}}),
    );
    desk.apply(
        &WEB.replace("NODE", "desk")
            .replace("PORT", "30080")
            .replace("express}", "unrelated-user}"),
    );
    start_operator(&desk);
    let of_pod = valid_token(&desk);
    thief.signal("INT");
    desk.signal("INT");
    let stolen = contents(&thief);
    let full = contents(&desk);
    assert!(
        stolen.contains("bWluZS1odXNo"),
        "the thief reads the Secret of the pod"
    );
    let token = |machine: &Cluster| {
        fs::read_to_string(machine.data_dir().join("admin.token")).expect("it exists")
    };
    let keys: Vec<&str> = full
        .split("BEGIN PRIVATE KEY")
        .skip(1)
        .filter_map(|rest| rest.lines().nth(2))
        .collect();
    assert!(keys.len() >= 4);
    for secret in keys.into_iter().chain([
        "unrelated-key",
        "unrelated-user",
        "bootstrap-token",
        &token(&desk),
    ]) {
        assert!(!stolen.contains(secret), "{secret}");
    }
    assert!(
        thief
            .coracle(&["recover", "--force-new-cluster", "--data-dir", "data"])
            .fails()
            .contains("holds a worker")
    );

    desk.start(&[]);
    let read = |token: &str| {
        Http::new(&desk.kubeconfig(), Token::Other(token))
            .get(SECRET)
            .code
    };
    assert_eq!([read(&token(&thief)), read(&of_pod)], [401, 200]);
    let removed = desk.coracle(&["members", "remove", "shed"]);
    assert!(
        removed.stderr.ends_with("values:\n  default/mine\n")
            && !removed.stderr.contains("keys replace"),
        "{removed:?}"
    );
    assert_eq!(read(&of_pod), 401);
    let again = thief
        .coracle(&[
            "up",
            "--data-dir",
            "data",
            "--docker",
            "off",
            "--host-network",
            "off",
        ])
        .fails();
    assert!(again.contains("was removed from the cluster"), "{again}");
}

fn a_worker_refuses_what_needs_a_full_member() {
    let desk = desk();
    let token = worker_token(&desk);
    assert!(join_error(&desk, &token).contains("it admits only workers"));
    let mut shed = desk.joined(&token, &["--name", "shed", "--worker"]);
    let until_role = |role| {
        eventually("the list has the role", || {
            Some(machines::row(&desk, 2))
                .filter(|row| row[2] == role)
                .ok_or(role)
        })
    };
    until_role("worker");
    assert!(desk.kubectl("get node shed").contains(" worker ") && !shed.kubeconfig().exists());
    for (command, reason) in [
        ("promote shed", "cannot vote"),
        ("transfer-leader shed", "cannot vote"),
        ("remove desk", "last member"),
    ] {
        let refusal = desk
            .coracle(
                &["members"]
                    .into_iter()
                    .chain(command.split(' '))
                    .collect::<Vec<_>>(),
            )
            .fails();
        assert!(refusal.contains(reason), "{refusal}");
    }
    assert!(
        desk.coracle(&["kubeconfig", "--server", "shed"])
            .fails()
            .contains("is a worker")
    );
    for command in [
        "token create",
        "status",
        "members",
        "keys replace",
        "snapshot save backup",
        "user add joe --output joe",
    ] {
        let refusal = shed
            .coracle(
                &command
                    .split(' ')
                    .chain(["--data-dir", "data"])
                    .collect::<Vec<_>>(),
            )
            .fails();
        assert!(
            refusal.contains("this machine is a worker"),
            "{command}: {refusal}"
        );
    }
    shed.coracle(&["down", "--yes", "--data-dir", "data"]).ok();
    assert!(shed.wait_for_exit().success());
    until_role("down");
    shed.coracle(&["keys", "rotate", "--data-dir", "data"]).ok();
    shed.start(&[]);
    assert!(
        !shed.output().contains("cannot be read"),
        "{}",
        shed.output()
    );
    desk.coracle(&["members", "remove", "shed"]).ok();
    assert!(!shed.wait_for_exit().success());
}

fn a_removed_worker_cannot_join_again_with_its_token() {
    let desk = desk();
    let unused = worker_token(&desk);
    let token = desk
        .coracle(&["token", "create", "--worker"])
        .ok()
        .trim()
        .to_owned();
    let arguments = ["--name", "shed", "--worker", "--nodes", "0"];
    let mut shed = desk.joined(&token, &arguments);
    let removed = desk.coracle(&["members", "remove", "shed"]);
    assert!(!shed.wait_for_exit().success());

    // With an empty directory the machine has a new key, so only the token distinguishes it from a
    // stranger.
    let mut again = Cluster::not_started();
    let address = desk.address();
    let listen = format!("{}:0", again.ip());
    let join = [
        "join", &address, "--token", &token, "--listen", &listen, "--worker",
    ];
    again.begin(program(again.directory()), &join);
    eventually("the join has an outcome", || {
        let output = again.output();
        if output.contains("Ctrl-C") || output.contains("error") {
            Ok(())
        } else {
            Err(output)
        }
    });
    assert!(
        again.output().contains("the join token is refused"),
        "{}",
        again.output()
    );
    let (_, credential) = token.split_once("::").expect("a token has two parts");
    let (id, _) = credential.split_once('.').expect("a token has a dot");
    assert!(
        removed
            .stderr
            .contains(&format!("Join token {id} is revoked")),
        "{removed:?}"
    );
    desk.joined(&unused, &arguments);
}
