//! Watches and logs over WebSockets.

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle::Cluster;
use coracle_server::http::websocket::TOKEN;
use http::header::SEC_WEBSOCKET_PROTOCOL;
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tower::ServiceExt as _;

use super::Internals as _;

const CONFIG_MAPS: &str =
    "/api/v1/namespaces/default/configmaps?watch=1&fieldSelector=metadata.name%3Dseen";

/// The close code for a normal closure.
const NORMAL: [u8; 2] = 1000_u16.to_be_bytes();

fn upgrade_request(protocols: &str) -> HeaderMap {
    let lines = [
        ("connection", "keep-alive, Upgrade"),
        ("upgrade", "WebSocket"),
        ("sec-websocket-protocol", protocols),
    ];
    lines
        .into_iter()
        .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
        .collect()
}

/// Sends a browser's WebSocket handshake over a new connection.
async fn open(cluster: &Cluster, path: &str, origin: &str, protocols: &str) -> Response<Incoming> {
    let (client, server) = tokio::io::duplex(64 << 10);
    let router = coracle_server::http::router(cluster.server());
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        router.clone().oneshot(request.map(Body::new))
    });
    let builder = hyper::server::conn::http1::Builder::new();
    tokio::spawn(
        builder
            .serve_connection(TokioIo::new(server), service)
            .with_upgrades(),
    );
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(client))
        .await
        .unwrap();
    tokio::spawn(connection.with_upgrades());
    let token = format!("{TOKEN}{}", URL_SAFE_NO_PAD.encode(cluster.token()));
    let mut request = Request::get(path).body(Body::empty()).unwrap();
    *request.headers_mut() = upgrade_request(&format!("{token}, {protocols}"));
    let more = [
        ("origin", origin),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "MTIzNDU2Nzg5MDEyMzQ1Ng=="),
    ];
    for (name, value) in more {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    sender.send_request(request).await.unwrap()
}

async fn socket(mut response: Response<Incoming>) -> impl AsyncRead + Unpin {
    assert_eq!(response.status(), 101);
    TokioIo::new(hyper::upgrade::on(&mut response).await.unwrap())
}

#[derive(Debug, PartialEq)]
enum Frame {
    Text(String),
    Bytes(Vec<u8>),
    End(Vec<u8>),
}

async fn read_frame(socket: &mut (impl AsyncRead + Unpin)) -> Frame {
    let kind = socket.read_u8().await.unwrap() & 0x0f;
    let length = match socket.read_u8().await.unwrap() {
        126 => socket.read_u16().await.unwrap().into(),
        short => usize::from(short),
    };
    let mut said = vec![0; length];
    socket.read_exact(&mut said).await.unwrap();
    match kind {
        1 => Frame::Text(String::from_utf8(said).unwrap()),
        2 => Frame::Bytes(said),
        8 => Frame::End(said),
        other => panic!("a message of kind {other}: {said:?}"),
    }
}

async fn event(socket: &mut (impl AsyncRead + Unpin)) -> (Value, Value) {
    let Frame::Text(text) = read_frame(socket).await else {
        panic!("no text")
    };
    let event: Value = serde_json::from_str(&text).unwrap();
    (
        event["type"].clone(),
        event["object"]["data"]["value"].clone(),
    )
}

fn config_map(value: &str) -> String {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "seen"}, "data": {"value": value}})
        .to_string()
}

#[tokio::test]
async fn a_watch_over_a_websocket_sends_one_message_per_event_and_closes_cleanly() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    cluster.apply(&config_map("first")).await.unwrap();
    let response = open(
        &cluster,
        CONFIG_MAPS,
        "https://localhost",
        "base64.binary.k8s.io",
    )
    .await;
    assert_eq!(
        response.headers()[SEC_WEBSOCKET_PROTOCOL],
        "base64.binary.k8s.io"
    );
    let mut watch = socket(response).await;
    assert_eq!(event(&mut watch).await, ("ADDED".into(), "first".into()));
    cluster.apply(&config_map("second")).await.unwrap();
    assert_eq!(
        event(&mut watch).await,
        ("MODIFIED".into(), "second".into())
    );

    let short = format!("{CONFIG_MAPS}&timeoutSeconds=1");
    let mut watch = socket(open(&cluster, &short, "https://localhost", "any").await).await;
    assert_eq!(event(&mut watch).await, ("ADDED".into(), "second".into()));
    assert_eq!(read_frame(&mut watch).await, Frame::End(NORMAL.into()));
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_watch_over_a_websocket_needs_an_origin_and_takes_one_subprotocol() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    assert_eq!(open(&cluster, CONFIG_MAPS, "", "any").await.status(), 403);
    assert_eq!(
        open(&cluster, CONFIG_MAPS, "https://localhost", "one, other")
            .await
            .status(),
        400
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_log_over_a_websocket_is_bytes_or_text_as_the_subprotocol_says() {
    const HELLO: &str = r#"(module
        (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
        (memory (export "memory") 1)
        (data (i32.const 0) "\08\00\00\00\06\00\00\00hello\n")
        (func (export "_start") (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 16)))))"#;
    let cluster = Cluster::builder()
        .image("example.com/hello:1", HELLO.as_bytes())
        .start()
        .await
        .unwrap();
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "hello"}, "spec": {
        "restartPolicy": "Never", "containers": [{"name": "hello", "image": "example.com/hello:1"}]}});
    cluster.apply(&pod.to_string()).await.unwrap();
    cluster
        .wait_for(
            "pod/hello",
            "phase=Succeeded",
            std::time::Duration::from_mins(1),
        )
        .await
        .unwrap();
    let log = "/api/v1/namespaces/default/pods/hello/log";
    for (protocol, said) in [
        (
            "binary.k8s.io",
            [Frame::Bytes(Vec::new()), Frame::Bytes(b"hello\n".into())],
        ),
        (
            "base64.binary.k8s.io",
            [Frame::Text(String::new()), Frame::Text("aGVsbG8K".into())],
        ),
    ] {
        let mut socket = socket(open(&cluster, log, "", protocol).await).await;
        for expected in said {
            assert_eq!(read_frame(&mut socket).await, expected);
        }
        assert_eq!(read_frame(&mut socket).await, Frame::End(NORMAL.into()));
    }
    assert_eq!(
        open(&cluster, log, "", "v4.channel.k8s.io").await.status(),
        400
    );
    cluster.shutdown().await.unwrap();
}
