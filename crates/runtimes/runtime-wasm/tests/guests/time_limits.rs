//! Takes each version of WASI to the time limits in `docs/reference/limits.md`, on a paused clock.
//! WASI 0.1 has neither HTTP nor UDP, so none of them applies to it.

use std::time::Duration;

use coracle_base::Timestamp;
use coracle_runtime::{ByteStream, ContainerSpec, Runtime as _, RuntimeCommand, StreamSpec};
use coracle_runtime_wasm::{Placement, WasmOptions};
use coracle_test_targets::needs_wasm_targets;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{GATE, POD, SILENT, World, spec};
use crate::{services, sockets, wasi3};

/// An HTTP/2 client's preface, with empty settings.
const HTTP2_PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

async fn start(program: &[u8], spec: ContainerSpec) -> World {
    let mut options = WasmOptions::default();
    options.placement = Placement::Inline {
        wall: Timestamp::EPOCH,
        seed: 1,
    };
    let world = World::with(options);
    world.runtime.import(&spec.image, program).unwrap();
    let id = spec.id.clone();
    world.send(RuntimeCommand::CreateContainer(Box::new(spec)));
    world.send(RuntimeCommand::StartContainer(id));
    // The paused clock advances only once the guest waits for clients.
    sleep(Duration::from_secs(1)).await;
    world
}

/// Sends a message and then nothing more. Checks when the stream ends, and returns what arrived.
async fn assert_closed_after(seconds: u64, mut stream: ByteStream, message: &str) -> String {
    let began = Instant::now();
    stream.write_all(message.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    // A reset ends the stream too, and the assertion reports a timeout.
    let _ = timeout(Duration::from_hours(1), stream.read_to_end(&mut received)).await;
    let received = String::from_utf8_lossy(&received).into_owned();
    assert_eq!(
        began.elapsed().as_secs(),
        seconds,
        "{message:?}: {received:?}"
    );
    received
}

fn fetch_from(server_port: u16) -> String {
    format!("GET /fetch?server:{server_port} HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n")
}

async fn connect_to(world: &World, port: u16) -> ByteStream {
    let pod = POD.into();
    let spec = StreamSpec::Port {
        pod,
        port,
        from: None,
    };
    world.runtime.open(spec).await.unwrap()
}

async fn assert_time_limits_of_a_service(program: &[u8], mut service: ContainerSpec, port: u16) {
    let world = start(program, service.clone()).await;
    let connect = async || connect_to(&world, port).await;
    let partial_head = "GET /missing HTTP/1.1\r\nhost: web\r\n";
    assert_closed_after(75, connect().await, partial_head).await;
    assert_closed_after(30 + 20, connect().await, HTTP2_PREFACE).await;
    let partial_body = format!("{partial_head}content-length: 2\r\n\r\nx");
    let response = assert_closed_after(60, connect().await, &partial_body).await;
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    let response = assert_closed_after(300, connect().await, &fetch_from(SILENT)).await;
    assert!(response.starts_with("HTTP/1.1 504"), "{response}");

    // The limits of an outgoing request are longer than a handler gets by default.
    let annotations = &mut service.pod.annotations;
    annotations.insert("coracle.dev/handler-timeout".into(), "20m".into());
    let patient = start(program, service).await;
    for (server, error) in [
        (GATE, "ConnectionTimeout"),
        (SILENT, "ConnectionReadTimeout"),
    ] {
        let client = connect_to(&patient, port).await;
        let response = assert_closed_after(600, client, &fetch_from(server)).await;
        assert!(response.contains(error), "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_reaches_its_time_limits_in_wasi_0_2() {
    let service = services::web_spec("correct-horse");
    assert_time_limits_of_a_service(services::WEB, service, 3000).await;
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_service_reaches_its_time_limits_in_wasi_0_3() {
    assert_time_limits_of_a_service(&wasi3::guest("service"), spec("service"), 8080).await;
}

async fn assert_an_idle_udp_peer_is_forgotten(program: &[u8], address: &str) {
    let mut server = spec("program");
    server.args = vec!["udp-serve".to_owned(), address.to_owned()];
    let world = start(program, server).await;
    let peer = world.runtime.open(StreamSpec::Datagrams {
        pod: POD.into(),
        port: 7000,
        from: Some(([192, 0, 2, 1], 1).into()),
    });
    // A datagram follows its length.
    let answer = assert_closed_after(120, peer.await.unwrap(), "\0\x01x").await;
    assert!(!answer.is_empty());
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn an_idle_udp_peer_is_forgotten_in_wasi_0_2() {
    assert_an_idle_udp_peer_is_forgotten(sockets::program(), "0.0.0.0:7000").await;
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn an_idle_udp_peer_is_forgotten_in_wasi_0_3() {
    assert_an_idle_udp_peer_is_forgotten(&wasi3::guest("command"), "7000").await;
}
