//! A guest can tell a reset from a close, even if its client is on another machine.

use std::time::Duration;

use coracle::{Cluster, Condition};
use k8s_openapi::api::core::v1::{Pod, Service};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_mins(1);
const ECONNRESET: i32 = 15;

/// Echoes one byte at port 7000, and exits with the error of its next read.
const SERVER: &str = r#"(module
    (import "wasi_snapshot_preview1" "sock_accept" (func $accept (param i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
    (memory (export "memory") 1)
    (data (i32.const 0) "\20\00\00\00\01\00\00\00")
    (func (export "_start") (local $fd i32)
        (drop (call $accept (i32.const 107000) (i32.const 0) (i32.const 16)))
        (local.set $fd (i32.load (i32.const 16)))
        (drop (call $read (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8)))
        (drop (call $write (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8)))
        (call $exit (call $read (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8)))))"#;

async fn serve(cluster: &Cluster, name: &str) {
    let manifest = "
{apiVersion: v1, kind: Service, metadata: {name: NAME},
 spec: {type: NodePort, selector: {app: NAME}, ports: [{port: 7000}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: NAME, labels: {app: NAME}},
 spec: {nodeName: far, restartPolicy: Never, containers: [{name: c, image: server}]}}";
    cluster.apply(manifest.replace("NAME", name)).await.unwrap();
}

/// Connects until the server echoes.
async fn connected<S>(connect: impl AsyncFn() -> std::io::Result<S>) -> S
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut attempts = tokio::time::interval(Duration::from_millis(50));
    let connecting = async {
        loop {
            attempts.tick().await;
            if let Ok(mut stream) = connect().await
                && stream.write_u8(1).await.is_ok()
                && stream.flush().await.is_ok()
                && stream.read_u8().await.is_ok()
            {
                return stream;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, connecting).await.unwrap()
}

async fn exit_code(cluster: &Cluster, name: &str) -> i32 {
    let has_exited = Condition::when(|pod: &Value| {
        pod["status"]["containerStatuses"][0]["state"]["terminated"].is_object()
    });
    cluster
        .wait_for(&format!("pod/{name}"), has_exited, TIMEOUT)
        .await
        .unwrap();
    let pods = kube::Api::<Pod>::default_namespaced(cluster.client());
    let status = pods.get(name).await.unwrap().status.unwrap();
    let state = status.container_statuses.unwrap().remove(0).state.unwrap();
    state.terminated.unwrap().exit_code
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_tells_a_reset_from_a_close_of_a_client_on_another_machine() {
    let directory = tempfile::tempdir().unwrap();
    let machine = |name, address: [u8; 4]| {
        Cluster::builder()
            .name(name)
            .data_dir(directory.path().join(name))
            .listen((address, 0).into())
            .node_port_address(address.into())
            .image("server", SERVER.as_bytes())
    };
    let near = machine("near", [127, 0, 7, 1]).start().await.unwrap();
    let address = near.address().unwrap();
    let token = near.join_token(TIMEOUT).await.unwrap();
    let far = machine("far", [127, 0, 7, 2]).join(address.to_string(), token);
    let _far = far.start().await.unwrap();

    serve(&near, "closed").await;
    drop(connected(async || near.connect("closed", 7000).await).await);
    assert_eq!(exit_code(&near, "closed").await, 0);

    serve(&near, "reset").await;
    let services = kube::Api::<Service>::default_namespaced(near.client());
    let service = services.get("reset").await.unwrap().spec.unwrap();
    let port = service.ports.unwrap()[0].node_port.unwrap() as u16;
    let client = connected(async || TcpStream::connect((address.ip(), port)).await).await;
    client.set_zero_linger().unwrap();
    drop(client);
    assert_eq!(exit_code(&near, "reset").await, ECONNRESET);
}
