//! Connections that arrive while a Service is between two pods.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::harness::{Cluster, eventually};
use crate::tests;

tests! {
    an_update_holds_new_connections_and_runs_none_whose_client_has_left: [],
}

const PORT: u16 = 30_080;
const APPLICATION: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: coracle.dev/examples/web:v1
        ports: [{containerPort: 3000}]
        env:
        - {name: DB_HOST, value: db}
        - {name: DB_USER, value: express}
        - {name: DB_PASSWORD, value: correct-horse}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 3000, nodePort: 30080}]
";

fn send(cluster: &Cluster, path: &str) -> TcpStream {
    let mut client = TcpStream::connect((cluster.ip(), PORT)).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n");
    client.write_all(request.as_bytes()).unwrap();
    client
}

fn an_update_holds_new_connections_and_runs_none_whose_client_has_left() {
    let cluster = Cluster::up();
    cluster.write("web.yaml", APPLICATION);
    cluster.coracle(&["apply", "--wait", "-f", "web.yaml"]).ok();
    // The gate keeps the new pod from starting until the clients have done their part.
    let gates = json!({"schedulingGates": [{"name": "example.com/test"}]});
    cluster.patch(
        "deployment/web",
        json!({"spec": {"template": {"spec": gates}}}),
    );
    let pod = eventually("only the new pod is left", || {
        match cluster.fields("pods", "/status/phase").as_slice() {
            [phase] if phase == "Pending" => Ok(cluster.names("pods").remove(0)),
            phases => Err(phases.to_vec()),
        }
    });

    let mut waiting = Vec::new();
    for number in 0..3 {
        drop(send(&cluster, &format!("/abandoned-{number}")));
        waiting.push(send(&cluster, &format!("/awaited-{number}")));
    }
    let ungated = json!({"spec": {"schedulingGates": Value::Null}});
    cluster.patch(&format!("pod/{pod}"), ungated);
    for mut client in waiting {
        let mut response = String::new();
        client.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    }
    let log = eventually("the requests are in the log", || {
        let log = cluster.logs(&pod);
        if log.matches("/awaited").count() == 3 {
            Ok(log)
        } else {
            Err(log)
        }
    });
    assert!(!log.contains("/abandoned"), "{log}");
}
