//! gRPC between grpcurl and a guest, over every route to a Service.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use crate::harness::{Embedded, eventually, finish, wasi3_service};
use crate::tests;

tests! {
    grpcurl_calls_a_guest_through_a_node_port_a_service_and_the_ingress: [WasmTargets, Program("grpcurl")],
}

const NODE_PORT: u16 = 30_051;
const BALANCED: u16 = 20_051;
const HTTP: u16 = 20_080;
const HTTPS: u16 = 20_443;

const PROTO: &str = r#"
syntax = "proto3";
package test;
message Words { string text = 1; }
service Echo {
  rpc Once(Words) returns (Words);
  rpc Thrice(Words) returns (stream Words);
  rpc Each(stream Words) returns (stream Words);
}
"#;

fn grpcurl_calls_a_guest_through_a_node_port_a_service_and_the_ingress() {
    let guest = wasi3_service();
    let cluster = Embedded::with(|builder, ip| {
        builder
            .image("example.com/echo:1", guest)
            .ingress_http((ip, HTTP).into())
            .ingress_https((ip, HTTPS).into())
    });
    cluster.write("echo.proto", PROTO);
    cluster.apply(&format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: echo, labels: {{app: echo}}}}
spec: {{containers: [{{name: echo, image: 'example.com/echo:1'}}]}}
---
apiVersion: v1
kind: Service
metadata: {{name: echo}}
spec:
  type: LoadBalancer
  selector: {{app: echo}}
  ports: [{{port: {BALANCED}, targetPort: 8080, nodePort: {NODE_PORT}}}]
---
apiVersion: v1
kind: Service
metadata: {{name: by-address}}
spec: {{ports: [{{port: 80}}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: echo}}
spec:
  rules:
  - host: echo.example
    http: {{paths: [{{path: /test.Echo, pathType: Prefix, backend: {{service: {{name: echo, port: {{number: {BALANCED}}}}}}}}}]}}
  - host: far.example
    http: {{paths: [{{path: /, pathType: Prefix, backend: {{service: {{name: by-address, port: {{number: 80}}}}}}}}]}}
"
    ));
    cluster.until_ready("pod/echo");
    // An endpoint that names no pod needs a connection, as a pod on another machine does.
    let address = cluster.field("pod/echo", "/status/podIP");
    cluster.apply(&format!(
        "
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: by-address, labels: {{kubernetes.io/service-name: by-address}}}}
addressType: IPv4
ports: [{{name: '', port: 8080}}]
endpoints: [{{addresses: ['{address}']}}]
"
    ));
    for (port, security, host) in [
        (NODE_PORT, "-plaintext", "echo"),
        (BALANCED, "-plaintext", "echo"),
        (HTTP, "-plaintext", "echo.example"),
        (HTTPS, "-insecure", "echo.example"),
        (HTTPS, "-insecure", "far.example"),
    ] {
        let grpcurl = |data: &str, method: &str| {
            let mut command = Command::new("grpcurl");
            command.current_dir(cluster.directory()).args([
                security,
                "-authority",
                host,
                "-proto",
                "echo.proto",
            ]);
            command.args([
                "-max-time",
                "60",
                "-d",
                data,
                &format!("{}:{port}", cluster.ip()),
                method,
            ]);
            command
        };
        let output = eventually("a unary call is answered", || {
            let ran = finish(grpcurl(r#"{"text": "hello"}"#, "test.Echo/Once"));
            if ran.code == Some(0) {
                Ok(ran.stdout)
            } else {
                Err(ran)
            }
        });
        assert_eq!(output.matches("hello").count(), 1, "{host}:{port}");
        let output = finish(grpcurl(r#"{"text": "hello"}"#, "test.Echo/Thrice")).ok();
        assert_eq!(output.matches("hello").count(), 3, "{host}:{port}");
        each_message_is_answered_before_the_next(grpcurl("@", "test.Echo/Each"));
    }
}

fn each_message_is_answered_before_the_next(mut grpcurl: Command) {
    let mut child = grpcurl
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("grpcurl starts");
    let mut input = child.stdin.take().expect("it is piped");
    let mut lines = BufReader::new(child.stdout.take().expect("it is piped"))
        .lines()
        .map_while(Result::ok);
    let answered = ["first", "second"].map(|word| {
        writeln!(input, r#"{{"text": "{word}"}}"#).is_ok() && lines.any(|line| line.contains(word))
    });
    drop(input);
    assert!(
        child.wait().expect("grpcurl exits").success() && answered == [true; 2],
        "{grpcurl:?}"
    );
}
