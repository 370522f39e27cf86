//! Sockets of WebAssembly guests. They reach each other across machines over TCP and UDP, but
//! cannot reach the machine's own services.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use serde_json::json;

use crate::harness::{
    Cluster, Embedded, Hosts, Http, Options, Token, User, eventually, http_get, machines,
    sockets_program,
};
use crate::tests;

tests! {
    guests_of_two_machines_talk_by_service_and_by_address_over_tcp_and_udp: [WasmTargets, Members(2)],
    a_guest_cannot_reach_the_machines_loopback: [WasmTargets],
    a_guest_cannot_reach_the_cloud_metadata_service: [WasmTargets, Namespaces, Program("curl"), Program("busybox")],
    policies_hold_for_a_guest_at_the_machines_addresses: [Namespaces, Program("curl")],
    the_api_rejects_a_guest_without_a_token: [WasmTargets],
}

const PODS: &str = "/api/v1/namespaces/default/pods";
const NODE_PORT: u16 = 31_871;

/// A pod whose containers run the program with these arguments, on a node.
fn pod(name: &str, node: &str, restart: &str, tasks: &[&[&str]]) -> String {
    let containers: Vec<_> = tasks
        .iter()
        .enumerate()
        .map(|(index, task)| json!({"name": format!("c{index}"), "image": "test/sockets:v1", "args": task}))
        .collect();
    let spec = json!({"nodeName": node, "restartPolicy": restart, "terminationGracePeriodSeconds": 0, "containers": containers});
    let metadata = json!({"name": name, "labels": {"app": name}});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string()
}

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: talk}
spec:
  type: NodePort
  selector: {app: server}
  ports:
  - {name: tcp, port: 70, targetPort: 7000}
  - {name: udp, port: 71, targetPort: 7001, protocol: UDP, nodePort: 31871}
";

fn import(cluster: &User) {
    std::fs::write(cluster.directory().join("sockets.wasm"), sockets_program())
        .expect("a file is written");
    cluster
        .coracle(&["image", "import", "test/sockets:v1", "sockets.wasm"])
        .ok();
}

/// Runs the program in a pod to completion, and returns each container's output.
fn run_tasks(cluster: &User, name: &str, node: &str, tasks: &[&[&str]]) -> Vec<String> {
    cluster.apply(&pod(name, node, "Never", tasks));
    cluster.wait(
        &format!("{name} has ended"),
        &format!("{PODS}/{name}"),
        |pod| {
            matches!(
                pod["status"]["phase"].as_str(),
                Some("Succeeded" | "Failed")
            )
        },
    );
    (0..tasks.len())
        .map(|index| cluster.logs(&format!("{name} -c c{index}")))
        .collect()
}

fn guests_of_two_machines_talk_by_service_and_by_address_over_tcp_and_udp() {
    let first = Cluster::with(&Options {
        arguments: &["--name", "first"],
        ..Options::default()
    });
    let second = first.joined(&machines::token(&first), &["--name", "second"]);
    for member in [&first, &second] {
        import(member);
    }
    first.apply(SERVICE);
    first.apply(&pod(
        "server",
        "second",
        "Always",
        &[&["serve", "0.0.0.0:7000"], &["udp-serve", "0.0.0.0:7001"]],
    ));
    first.until_ready("pod/server");
    let address = first.field("pod/server", "/status/podIP");
    let tcp = format!("{address}:7000");
    let udp = format!("{address}:7001");
    let tasks: [&[&str]; 4] = [
        &["insist", "talk:70", "by name"],
        &["insist", &tcp, "by address"],
        &["udp-insist", "talk:71", "by name"],
        &["udp-insist", &udp, "by address"],
    ];
    let output = run_tasks(&first, "client", "first", &tasks);
    let own = first.field("pod/client", "/status/podIP");
    for (output, how) in output
        .iter()
        .zip(["by name", "by address", "by name", "by address"])
    {
        assert!(output.contains(&format!("heard {how:?}")), "{output}");
        assert!(
            output.contains(&format!("from {own}")),
            "the server sees the client's address: {output}"
        );
    }
    let socket = UdpSocket::bind("127.0.0.1:0").expect("there is a free port");
    socket
        .set_read_timeout(Some(Duration::from_millis(200)))
        .expect("the timeout is not zero");
    eventually("a node port forwards datagrams to a guest", || {
        let mut buffer = [0; 100];
        socket
            .send_to(b"from outside", (first.ip(), NODE_PORT))
            .map_err(|error| error.to_string())?;
        let (length, _) = socket
            .recv_from(&mut buffer)
            .map_err(|error| error.to_string())?;
        let response = String::from_utf8_lossy(&buffer[..length]).into_owned();
        if response.starts_with("heard \"from outside\", 12 bytes") {
            Ok(())
        } else {
            Err(response)
        }
    });
}

const PAGE: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: database}
data: {DB_HOST: db, DB_USER: express, DB_PASSWORD: correct-horse}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - {name: web, image: coracle.dev/examples/web:v1, envFrom: [{configMapRef: {name: database}}], ports: [{containerPort: 3000}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 80, targetPort: 3000, nodePort: 31872}]
";

fn a_guest_cannot_reach_the_machines_loopback() {
    let cluster = Embedded::up();
    let page = format!("{}:31872", cluster.ip());
    cluster.apply(PAGE);
    cluster.until_ready("pod/web");
    eventually("the page is served", || http_get(&page, "/"));
    let own = TcpListener::bind("127.0.0.1:0").expect("there is a free port");
    own.set_nonblocking(true).expect("it can be set");
    let port = own.local_addr().expect("it listens").port();
    for host in [
        "127.0.0.1",
        "127.0.0.2",
        "localhost",
        "0.0.0.0",
        "[::1]",
        "[::]",
        "[::ffff:127.0.0.1]",
    ] {
        let refused = http_get(&page, &format!("/fetch?{host}:{port}")).expect_err(host);
        assert!(refused.starts_with("HTTP/1.1 502 "), "{host}: {refused}");
        assert!(own.accept().is_err(), "{host} reached the host machine");
    }
}

const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
";

/// Admits the pods of its own namespace, and every client outside the cluster.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: own}
spec:
  podSelector: {}
  ingress: [{from: [{podSelector: {}}, {ipBlock: {cidr: 0.0.0.0/0, except: [10.42.0.0/16]}}]}]
";

fn policies_hold_for_a_guest_at_the_machines_addresses() {
    const SECOND_ADDRESS: &str = "192.0.2.1";
    let hosts = Hosts::new(1);
    let add = ["ip", "address", "add", SECOND_ADDRESS, "dev", "lo"];
    hosts.exec(0, &add).ok();
    let mut cluster = Cluster::not_started();
    let program = hosts.on(0, &crate::harness::program(cluster.directory()));
    cluster.run_program(program, &["up", "--listen", "0.0.0.0:6443"]);
    let apply = |namespace: &str, objects: &[&str]| {
        cluster.write("objects.yaml", &objects.join("---"));
        let command = ["apply", "-n", namespace, "-f", "objects.yaml", "--wait"];
        hosts.run_on(0, &cluster, &command).ok();
    };
    apply("default", &[&PAGE.replace("31872", "31873")]);
    let vault = "{apiVersion: v1, kind: Namespace, metadata: {name: vault}}\n";
    apply("vault", &[vault, POLICY, PAGE, INGRESS]);
    let first = Hosts::address(0);
    let ways = [&first, SECOND_ADDRESS].map(|host| [format!("{host}:31872"), format!("{host}:80")]);
    let is_served = |url: &str| {
        let page = hosts.exec(0, &["curl", "-s", "--max-time", "20", url]);
        page.stdout.contains("Hello from").then_some(()).ok_or(page)
    };
    let by_guest = |way: &str| is_served(&format!("http://127.0.0.1:31873/fetch?{way}"));
    eventually("the guest answers", || is_served("http://127.0.0.1:31873"));
    for way in ways.iter().flatten() {
        eventually("the machine is admitted", || is_served(way));
        assert!(by_guest(way).is_err(), "the guest is admitted at {way}");
    }
    apply(
        "vault",
        &[&POLICY.replace("{podSelector: {}}", "{namespaceSelector: {}}")],
    );
    for way in ways.iter().flatten() {
        eventually("the guest is admitted as a pod", || by_guest(way));
    }
}

fn a_guest_cannot_reach_the_cloud_metadata_service() {
    const METADATA: &str = "169.254.169.254";
    let hosts = Hosts::new(1);
    let _server = hosts.serve_on_hub(80);
    hosts.give_hub(METADATA);
    hosts
        .exec(0, &["ip", "route", "add", METADATA, "dev", "eth0"])
        .ok();
    let mut cluster = Cluster::not_started();
    let program = hosts.on(0, &crate::harness::program(cluster.directory()));
    cluster.run_program(program, &["up", "--listen", "0.0.0.0:6443"]);
    cluster.write("page.yaml", PAGE);
    hosts
        .run_on(0, &cluster, &["apply", "-f", "page.yaml", "--wait"])
        .ok();
    let curl = |url: &str| hosts.exec(0, &["curl", "-s", "--max-time", "20", url]).ok();
    assert_eq!(
        curl(&format!("http://{METADATA}/")),
        "outside\n",
        "the host can connect"
    );
    let fetched = |address: &str| {
        let page = format!("http://127.0.0.1:31872/fetch?{address}");
        hosts.exec(0, &["curl", "-s", "--max-time", "20", &page])
    };
    // A pod that has just become Ready may not be behind its Service yet.
    eventually("the guest reaches an external host", || {
        let page = fetched(Hosts::HUB);
        if page.stdout.contains("outside") {
            Ok(())
        } else {
            Err(page)
        }
    });
    for address in [METADATA, "[::ffff:169.254.169.254]"] {
        let page = fetched(address).ok();
        assert!(
            page.contains("cannot fetch") && !page.contains("outside"),
            "{address}: {page}"
        );
    }
}

fn the_api_rejects_a_guest_without_a_token() {
    let cluster = Embedded::with(|builder, _| builder.name("here"));
    import(&cluster);
    cluster.create("secret/hush", json!({"stringData": {"key": "hush-hush"}}));
    let request = "GET /api/v1/namespaces/default/secrets HTTP/1.1\r\nhost: kubernetes\r\nconnection: close\r\n\r\n";
    let output = run_tasks(
        &cluster,
        "curious",
        "here",
        &[&["ask", "kubernetes.default:443", request]],
    );
    assert!(!output[0].contains("hush"), "{output:?}");
    let path = "/api/v1/namespaces/default/secrets";
    let anonymous = Http::new(&cluster.kubeconfig(), Token::None).get(path);
    assert_eq!(anonymous.code, 403, "{anonymous:?}");
}
