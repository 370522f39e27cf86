//! What a new user tries first, and gets wrong.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::process::Command;

use coracle_api::json::items;
use serde_json::json;

use crate::harness::{
    Advice, Cluster, CommandOutput, Guest, Options, eventually, finish, http_get, machines, program,
};
use crate::tests;

tests! {
    a_start_without_privileges_or_docker_warns_of_neither: [Root],
    a_running_member_refuses_each_option_that_it_would_ignore: [],
    a_join_names_the_cluster_that_is_in_its_way: [],
    a_service_creates_no_cluster_when_its_data_and_keys_are_missing: [],
    run_fails_until_its_host_is_served: [],
    a_wait_fails_for_a_service_that_leads_to_no_pod: [],
    a_wait_fails_until_a_taken_port_is_free: [],
    a_long_wait_says_what_it_is_waiting_for: [],
    every_member_knows_of_a_port_that_one_of_them_cannot_open: [Members(2)],
    members_with_one_address_fail_only_if_none_has_the_port: [Members(2)],
    run_passes_over_the_node_ports_of_other_programs: [],
    run_refuses_the_options_that_an_existing_claim_would_not_get: [],
    run_takes_no_source_file_for_an_image: [],
    an_invalid_value_is_reported_with_its_field_and_line: [],
    a_refusal_of_a_name_or_a_size_says_its_cause: [],
    plain_http_is_told_to_use_https: [],
    a_posted_compose_file_is_recognized: [],
    a_program_without_sockets_gets_a_hint_and_has_a_previous_log: [],
}

fn coracle(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.coracle(&line.split_whitespace().collect::<Vec<_>>())
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

fn without_a_node() -> Cluster {
    Cluster::with(&Options {
        arguments: &["--nodes", "0", "--name", "desk"],
        ..Options::default()
    })
}

fn a_start_without_privileges_or_docker_warns_of_neither() {
    let mut cluster = Cluster::not_started();
    let socket = cluster.path("docker.sock");
    UnixListener::bind(&socket).unwrap();
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o000)).unwrap();
    // The new user namespace has no rights over the network.
    let script =
        r#"ip link set lo up; exec unshare --user --map-user 1000 --map-group 1000 "$0" "$@""#;
    let mut command = Command::new("unshare");
    command
        .args(["--net", "sh", "-ec", script])
        .arg(program(cluster.directory()).get_program())
        .env("HOME", cluster.directory())
        .env("DOCKER_HOST", format!("unix://{}", socket.display()));
    cluster.run_program(
        command,
        &["up", "--docker", "auto", "--host-network", "auto"],
    );
    let output = cluster.output();
    assert!(!output.contains("Docker"), "{output}");

    let inside = |arguments: &[&str]| {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/proc/{}/ns/net", cluster.pid()))
            .arg(program(cluster.directory()).get_program())
            .args(arguments)
            .env("KUBECONFIG", cluster.kubeconfig())
            .current_dir(cluster.directory());
        finish(command).ok()
    };
    cluster.write("a.yaml", "{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {containers: [{name: a, image: '127.0.0.1:1/web'}]}}");
    inside(&["apply", "-f", "a.yaml"]);
    let text = eventually("the first container names the missing permission", || {
        let text = inside(&["why", "a"]);
        if text.contains("may not use Docker Engine") {
            Ok(text)
        } else {
            Err(text)
        }
    });
    // The name may only be mistyped, so the registry's failure comes before the Engine's.
    let (before, _) = text.split_once("if it is a container image").expect(&text);
    assert!(before.contains("The node reports"), "{text}");
    assert!(!before.contains(".sock"), "{text}");
}

fn a_running_member_refuses_each_option_that_it_would_ignore() {
    let cluster = without_a_node();
    cluster.write(
        "a.yaml",
        "{apiVersion: v1, kind: Secret, metadata: {name: a}}",
    );
    let up = |options: &str| coracle(&cluster, &format!("up --data-dir data -f a.yaml {options}"));
    for options in [
        "--listen=0.0.0.0:0 --name=other --fake-nodes=1 --pod-range=10.64.0.0/12 --max-pods=7",
        "--node-grace=1m --pod-toleration=1m --pod-security=restricted --store-quota=1Gi",
        "--deny-service-external-ips=true",
        "--kubeconfig=other",
    ] {
        let error = up(options).fails();
        for (name, _) in options.split(' ').filter_map(|word| word.split_once('=')) {
            assert_has(&error, name);
        }
    }
    assert_has(&up("--reset nodes").fails(), "--nodes would have no effect");
    assert!(cluster.names("secrets").is_empty());

    let same = "--name desk --nodes 0 --max-pods 110 --store-quota auto --kubeconfig kubeconfig";
    up(&format!("{same} --listen {}", cluster.address())).ok();
}

fn a_join_names_the_cluster_that_is_in_its_way() {
    let error = coracle(
        &without_a_node(),
        "join 127.0.0.1:1 --token t --data-dir data",
    )
    .fails();
    assert_has(&error, "is running a cluster of its own");
}

fn a_service_creates_no_cluster_when_its_data_and_keys_are_missing() {
    let mut cluster = without_a_node();
    cluster.signal("TERM");
    let unit = coracle(&cluster, "service install --print --data-dir data").ok();
    assert_has(&unit, " --require-data");
    cluster.start(&["--require-data"]);

    let mut unmounted = Cluster::not_started();
    unmounted.begin(program(unmounted.directory()), &["up", "--require-data"]);
    assert!(!unmounted.wait_for_exit().success());
    assert_has(&unmounted.output(), "mount its disk");
    assert!(!unmounted.data_dir().exists());
}

fn run_fails_until_its_host_is_served() {
    const RUN: &str = "run coracle.dev/examples/web:v1 --port 3000 --host h.localhost
        -e DB_HOST=db -e DB_USER=express -e DB_PASSWORD=correct-horse";
    let mut cluster = Cluster::not_started();
    // The kernel may give an ephemeral port to another program as soon as it is free.
    let taken = TcpListener::bind((cluster.ip(), 20_080)).unwrap();
    let address = taken.local_addr().unwrap();
    let listen = format!("{}:0", cluster.ip());
    cluster.start(&["--listen", &listen, "--ingress-http", &address.to_string()]);
    let ran = coracle(&cluster, RUN);
    assert_has(
        &ran.stdout,
        &format!("cannot listen for Ingresses on {address}"),
    );
    ran.fails();
    let status = coracle(&cluster, "status").needs_attention("Failing");
    assert_has(&status, "ingress/web: This member cannot listen");

    drop(taken);
    let url = format!("http://h.localhost:{}", address.port());
    assert_has(&coracle(&cluster, RUN).ok(), &url);
    let status = coracle(&cluster, "status").reported();
    assert!(!status.contains("ingress/web"), "{status}");

    cluster.patch(
        "service/web",
        json!({"spec": {"selector": {"app": "other"}}}),
    );
    until_why_has(&cluster, "ingress/web", "No pod has the labels");
    cluster.delete("service/web");
    until_why_has(&cluster, "ingress/web", "is not there");
    let status = coracle(&cluster, "status").needs_attention("Failing");
    assert_has(&status, "ingress/web: The Ingress controller reports");
}

fn a_wait_fails_for_a_service_that_leads_to_no_pod() {
    const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}},
        spec: {containers: [{name: web, image: 'coracle.dev/examples/web:v1', ports: [{containerPort: 3000}],
        env: [{name: DB_HOST, value: db}, {name: DB_USER, value: express}, {name: DB_PASSWORD, value: correct-horse}]}]}}";
    let cluster = Cluster::up();
    let apply = |spec: &str| {
        let manifest = format!(
            "---\n{POD}\n---\n{{apiVersion: v1, kind: Service, metadata: {{name: web}}, spec: {{{spec}}}}}"
        );
        cluster.write("web.yaml", &manifest);
        coracle(&cluster, "apply -f web.yaml --wait")
    };
    for (spec, cause) in [
        (
            "selector: {app: web}, ports: [{port: 80, targetPort: 3001}]",
            "sends to port 3001, but its pods declare 3000",
        ),
        (
            "selector: {app: wbe}, ports: [{port: 80, targetPort: 3000}]",
            "No pod has the labels app=wbe",
        ),
    ] {
        let ran = apply(spec);
        assert_has(&ran.stdout, cause);
        ran.fails();
    }
    apply("selector: {app: web}, ports: [{port: 80, targetPort: 3000}]").ok();
}

const NODE_PORT_SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: web},
    spec: {type: NodePort, ports: [{port: 80, nodePort: 30080}]}}";
const INGRESS: &str = "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web},
    spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}";

/// Applies an object with a wait, and returns the exit code and all that was printed.
fn apply_and_wait(cluster: &Cluster, object: &str) -> (Option<i32>, String) {
    cluster.write("web.yaml", &format!("---\n{object}"));
    let ran = coracle(cluster, "apply -f web.yaml --wait");
    (ran.code, ran.stdout + &ran.stderr)
}

#[track_caller]
fn until_wait_fails(cluster: &Cluster, object: &str, cause: &str) {
    eventually(&format!("a wait fails with {cause:?}"), || {
        let (code, text) = apply_and_wait(cluster, object);
        (code == Some(1) && text.contains(cause))
            .then_some(())
            .ok_or(text)
    });
}

#[track_caller]
fn assert_wait_succeeds(cluster: &Cluster, object: &str) {
    let (code, text) = apply_and_wait(cluster, object);
    assert_eq!(code, Some(0), "{text}");
}

fn a_wait_fails_until_a_taken_port_is_free() {
    let mut cluster = Cluster::not_started();
    let listen = format!("{}:0", cluster.ip());
    let ingress = format!("{}:20080", cluster.ip());
    cluster.start(&["--listen", &listen, "--ingress-http", &ingress]);
    // An Ingress works only with an endpoint.
    cluster.apply(
        "{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4,
        metadata: {name: web, labels: {kubernetes.io/service-name: web}},
        ports: [{port: 80}], endpoints: [{addresses: [192.0.2.1]}]}",
    );
    for (object, port) in [(NODE_PORT_SERVICE, 30_080), (INGRESS, 20_080)] {
        let taken = TcpListener::bind((cluster.ip(), port)).unwrap();
        let (code, text) = apply_and_wait(&cluster, object);
        assert_eq!(code, Some(1), "{text}");
        assert_has(&text, "another program has that port");
        assert_has(
            &coracle(&cluster, "list").ok(),
            "another program has that port",
        );

        drop(taken);
        assert_wait_succeeds(&cluster, object);
        assert!(TcpListener::bind((cluster.ip(), port)).is_err());
    }
}

fn a_long_wait_says_what_it_is_waiting_for() {
    const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: web},
        spec: {containers: [{name: web, image: web}]}}";
    let cluster = without_a_node();
    cluster.write("web.yaml", &format!("---\n{POD}"));
    let error = coracle(&cluster, "apply -f web.yaml --wait=12s").fails();
    assert_eq!(error.matches("Waiting for pod/web: ").count(), 1, "{error}");
}

fn every_member_knows_of_a_port_that_one_of_them_cannot_open() {
    let first = Cluster::up();
    let mut second = Cluster::not_started();
    let ip = second.ip();
    let _taken = [30_080, 20_080].map(|port| TcpListener::bind((ip, port)).unwrap());
    let join = format!(
        "join {} --token {} --name second --listen {ip}:0 --ingress-http {ip}:20080",
        first.address(),
        machines::token(&first)
    );
    second.run_program(
        program(second.directory()),
        &join.split(' ').collect::<Vec<_>>(),
    );
    until_wait_fails(
        &first,
        NODE_PORT_SERVICE,
        "Node second cannot open node port 30080",
    );
    until_wait_fails(&first, INGRESS, "Node second cannot listen for Ingresses");
    let status = coracle(&first, "status").needs_attention("Failing");
    assert_has(&status, "service/web: Node second cannot open");
    assert_has(&status, "ingress/web: Node second cannot listen");

    coracle(&first, "members remove second --yes").ok();
    eventually("the condition ends with its member", || {
        let service = first.get("/api/v1/namespaces/default/services/web");
        let conditions = items(&service["status"], "conditions");
        conditions.is_empty().then_some(()).ok_or(service.clone())
    });
}

fn members_with_one_address_fail_only_if_none_has_the_port() {
    let first = Cluster::up();
    let mut second = Cluster::not_started();
    let join = format!(
        "join {} --token {} --name second --listen {}:0",
        first.address(),
        machines::token(&first),
        first.ip()
    );
    second.run_program(
        program(second.directory()),
        &join.split(' ').collect::<Vec<_>>(),
    );
    first.until_ready("node/second");
    let taken = TcpListener::bind((first.ip(), 30_080)).unwrap();
    until_wait_fails(&first, NODE_PORT_SERVICE, "another program has that port");

    drop(taken);
    // One member gets the port, and the other must learn of that before it changes its condition.
    for member in [&first, &second] {
        eventually("a wait succeeds", || {
            let (code, text) = apply_and_wait(member, NODE_PORT_SERVICE);
            (code == Some(0)).then_some(()).ok_or(text)
        });
    }
}

fn run_passes_over_the_node_ports_of_other_programs() {
    const RUN: &str = "run coracle.dev/examples/web:v1 --port 3000
        -e DB_HOST=db -e DB_USER=express -e DB_PASSWORD=correct-horse";
    let cluster = Cluster::up();
    let _taken = [30_000, 30_001].map(|port| TcpListener::bind((cluster.ip(), port)).unwrap());
    coracle(&cluster, RUN).ok();
    let port = cluster.field("service/web", "/spec/ports/0/nodePort");
    let address = format!("{}:{port}", cluster.ip());
    eventually("the program answers", || http_get(&address, "/"));
    // A second run keeps the port.
    assert_has(&coracle(&cluster, RUN).ok(), &address);
}

fn run_refuses_the_options_that_an_existing_claim_would_not_get() {
    let cluster = Cluster::up();
    cluster.write("count.wat", &Guest::new().exit(0).wat());
    let run = |options: &str| coracle(&cluster, &format!("run count.wat --volume /data {options}"));
    run("--job --volume-class local --volume-size 1024Mi").ok();
    run("--job --volume-class local --volume-size 1024Mi").ok();
    for kind in ["--job", ""] {
        let error = run(&format!("{kind} --volume-class replicated")).fails();
        assert_has(&error, "coracle volume convert");
    }
    assert_has(&run("--job --volume-size 2Gi").fails(), "does not resize");

    let error = run("--job --volume-class replicated").fails();
    let convert = Advice::at(&error, "leave out --volume-class, and use");
    convert.with(&cluster.names("pvc")[0]).run(&cluster).ok();
}

#[track_caller]
fn until_why_has(cluster: &Cluster, object: &str, part: &str) {
    eventually(part, || {
        let text = cluster.coracle(&["why", object]).ok();
        text.contains(part).then_some(()).ok_or(text)
    });
}

fn run_takes_no_source_file_for_an_image() {
    let user = Cluster::not_started();
    fs::create_dir(user.path("src")).unwrap();
    user.write("src/main.go", "");
    let run = |source: &str| user.coracle(&["run", source, "-o", "yaml"]);
    for (source, advice) in [
        ("hello.rs", "wasm32-wasip2"),
        ("src/main.go", "compile it"),
        ("./app.py", "compile it"),
        ("compose.yaml", "coracle apply -f"),
        ("index.html", "their directory"),
    ] {
        assert_has(&run(source).fails(), advice);
    }
    assert_has(&run("team/three.js").ok(), "team/three.js");
}

fn post(cluster: &Cluster, manifest: &str) -> String {
    let response = cluster
        .http()
        .send(
            "POST",
            "/coracle/v1/apply",
            "application/yaml",
            manifest.into(),
        )
        .unwrap();
    assert!(matches!(response.code, 400 | 422), "{response:?}");
    response.text
}

fn an_invalid_value_is_reported_with_its_field_and_line() {
    let cluster = without_a_node();
    for (field, message) in [
        (
            "resources: {limits: {memory: 512MB}}",
            "resources.limits.memory must be a quantity",
        ),
        (
            "resources: {requests: {cpu: 1mi}}",
            "resources.requests.cpu must be a quantity",
        ),
        (
            "ports: [{containerPort: 1.5}]",
            "ports[0].containerPort must be a 32-bit integer",
        ),
        (
            "env: [{name: A, value: 1}]",
            "env[0].value must be a string",
        ),
        ("command: sleep 1", "command must be a list"),
        ("stdin: 'true'", "stdin must be true or false"),
    ] {
        let start = "apiVersion: v1, kind: Pod, metadata: {name: a}";
        let text = post(
            &cluster,
            &format!("{{{start}, spec: {{containers: [{{name: a, image: a,\n {field}}}]}}}}"),
        );
        assert_has(&text, &format!("spec.containers[0].{message}"));
        assert_has(&text, "line 2,");
    }
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: a}, data: {a.txt: hunter2}}";
    let text = post(&cluster, secret);
    assert_has(&text, "data.a.txt must be base64");
    assert!(!text.contains("hunter2"), "{text}");
}

fn plain_http_is_told_to_use_https() {
    let cluster = without_a_node();
    assert_has(
        &http_get(&cluster.address(), "/").unwrap_err(),
        "Use https://",
    );
}

fn a_posted_compose_file_is_recognized() {
    let text = post(&without_a_node(), "services: {web: {image: nginx}}");
    assert_has(&text, "this is a Compose file");
}

fn a_program_without_sockets_gets_a_hint_and_has_a_previous_log() {
    // What `TcpListener::bind(..)?` makes a program for wasm32-wasip1 print.
    const ERROR: &str = "Error: Error { kind: Unsupported, message: \"operation not supported on this platform\" }\n";
    let cluster = Cluster::up();
    assert_has(
        &coracle(&cluster, "logs a --since 1h").fails(),
        "`kubectl logs`",
    );
    cluster.import("old:1", &Guest::new().print(ERROR).exit(1).wat());
    cluster.create_pod("old", "old:1", json!({}));
    until_why_has(&cluster, "old", "build it for wasm32-wasip2");
    eventually("the previous instance has a log", || {
        let ran = coracle(&cluster, "logs old --previous");
        (ran.stdout == ERROR).then_some(()).ok_or(ran)
    });
}

fn a_refusal_of_a_name_or_a_size_says_its_cause() {
    let cluster = Cluster::up();
    assert_has(
        &coracle(&cluster, "user add ../up").fails(),
        "cannot name a file",
    );
    cluster.write("large", &"x".repeat(100_000));
    let value = coracle(&cluster, "kv set notes key --file large").fails();
    assert_has(&value, "more bytes than the store takes for one key");
}
