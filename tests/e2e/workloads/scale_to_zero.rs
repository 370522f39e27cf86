//! Scale to zero across processes: the leader learns of connections on other machines.

use std::net::TcpStream;

use crate::harness::{Embedded, eventually, http_get, machines};
use crate::tests;

tests! {
    clients_of_any_machine_start_a_deployment_and_keep_it_running: [Members(3)],
    a_request_to_an_ingress_starts_a_stopped_deployment: [],
}

const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";
const MANIFEST: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      nodeName: first
      containers:
      - name: web
        image: coracle.dev/examples/web:v1
        env: [{name: DB_HOST, value: db.example.internal}, {name: DB_USER, value: express}, {name: DB_PASSWORD, value: correct-horse}]
        ports: [{containerPort: 3000}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 3000, nodePort: 30080}]}
";

fn clients_of_any_machine_start_a_deployment_and_keep_it_running() {
    let members = machines::three([
        &["--name", "first"],
        &["--name", "second"],
        &["--name", "third"],
    ]);
    let follower = &members[(machines::leader(&members, 0) + 1) % 3];
    let node_port = format!("{}:30080", follower.ip());
    let stops = || {
        follower.wait("it stops", WEB, |web| {
            web["spec"]["replicas"] == 0 && web["status"]["replicas"].is_null()
        });
    };
    follower.apply(MANIFEST);
    eventually("the image is compiled", || http_get(&node_port, "/"));
    let open = TcpStream::connect(&node_port).expect("the node port is open");
    follower.annotate("deployment/web", "coracle.dev/scale-to-zero", "1s");

    // The witness has a longer idle time and no client.
    follower.apply(
        &MANIFEST
            .replace(": web", ": witness")
            .replace("30080", "30081"),
    );
    follower.annotate("deployment/witness", "coracle.dev/scale-to-zero", "2s");
    follower.wait(
        "the witness stops",
        &WEB.replace("web", "witness"),
        |witness| witness["spec"]["replicas"] == 0,
    );
    assert_eq!(follower.get(WEB)["spec"]["replicas"], 1);
    drop(open);

    stops();
    http_get(&node_port, "/").expect("the first request is answered");
    stops();
    assert!(
        follower
            .read("/api/v1/namespaces/default/services/web:3000/proxy/")
            .ok()
            .text
            .contains("Hello")
    );
}

const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules:
  - http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 3000}}}}]}
";
const INGRESS_PORT: u16 = 20_082;

fn a_request_to_an_ingress_starts_a_stopped_deployment() {
    let cluster = Embedded::with(|builder, ip| {
        builder
            .ingress_http((ip, INGRESS_PORT).into())
            .ingress_https((ip, 0).into())
    });
    let ingress = format!("{}:{INGRESS_PORT}", cluster.ip());
    cluster.apply(&MANIFEST.replace("      nodeName: first\n", ""));
    cluster.apply(INGRESS);
    eventually("the Ingress answers", || http_get(&ingress, "/"));
    cluster.annotate("deployment/web", "coracle.dev/scale-to-zero", "1s");
    // The second round shows that the Ingress keeps no connection open.
    for _ in 0..2 {
        cluster.wait("it stops", WEB, |web| {
            web["spec"]["replicas"] == 0 && web["status"]["replicas"].is_null()
        });
        assert!(
            http_get(&ingress, "/")
                .expect("the first request is answered")
                .contains("Hello")
        );
    }
}
