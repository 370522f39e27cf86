//! Requests that reach a service over HTTP/2, or without a connection.

use bytes::Bytes;
use coracle_runtime::{
    HttpBody, Limits, ProbeAction, ProbeResult, Runtime as _, RuntimeCommand, StreamSpec,
};
use coracle_test_targets::needs_wasm_targets;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use crate::support::{POD, World, block_on};
use crate::wasi3::{serving, world};

/// A gRPC message of two bytes.
const MESSAGE: &[u8] = b"\0\0\0\0\x02hi";

pub(crate) fn request(method: &str, path: &str, body: &'static [u8]) -> Request<HttpBody> {
    let body = Box::pin(Full::new(Bytes::from_static(body)).map_err(Into::into)) as HttpBody;
    Request::builder()
        .method(method)
        .uri(format!("http://web{path}"))
        .body(body)
        .unwrap()
}

pub(crate) async fn connect(world: &World, port: u16) -> SendRequest<HttpBody> {
    let stream = world
        .runtime
        .open(StreamSpec::Port {
            pod: POD.into(),
            port,
            from: None,
        })
        .await
        .unwrap();
    let (sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream.compat()))
            .await
            .unwrap();
    tokio::spawn(connection);
    sender
}

#[needs_wasm_targets]
#[test]
fn one_connection_carries_concurrent_requests_and_trailers_and_ends_after_the_last_answer() {
    let world = world();
    let id = serving(&world, Limits::default());
    block_on(async {
        let mut sender = connect(&world, 8080).await;
        let waiting = sender.send_request(request("GET", "/fetch?gate:5000", b""));
        world.host.gate_reached().await;
        let answer = sender
            .send_request(request("POST", "/test.Echo/Thrice", MESSAGE))
            .await
            .unwrap();
        let body = answer.collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        assert_eq!(body.to_bytes(), MESSAGE.repeat(3));
        let head = sender
            .send_request(request("HEAD", "/count", b""))
            .await
            .unwrap();
        assert_eq!(head.collect().await.unwrap().to_bytes(), "");
        world.send(RuntimeCommand::StopContainer(id.clone()));
        while world
            .runtime
            .open(StreamSpec::Port {
                pod: POD.into(),
                port: 8080,
                from: None,
            })
            .await
            .is_ok()
        {}
        world.host.open_gate();
        let answer = waiting.await.unwrap();
        assert_eq!(answer.status(), 502, "the guest's own answer");
        answer.collect().await.unwrap();
    });
    assert_eq!(world.exit(&id).code, 0);
}

#[needs_wasm_targets]
#[test]
fn a_service_of_wasi_0_2_speaks_http2_and_the_main_of_wstd_does_not_stop_it() {
    let world = World::new();
    let id = world.launch_component("placeholder", |_| {});
    while world.probe(ProbeAction::Tcp {
        host: None,
        port: 8080,
    }) != ProbeResult::Success
    {
        assert_eq!(world.log(&id, "stderr"), "");
    }
    let body = block_on(async {
        connect(&world, 8080)
            .await
            .send_request(request("GET", "/", b""))
            .await
            .unwrap()
            .collect()
            .await
            .unwrap()
    });
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
}

#[needs_wasm_targets]
#[test]
fn a_stopping_service_answers_the_request_that_it_has_admitted_and_admits_no_other() {
    let world = world();
    let id = serving(&world, Limits::default());
    let admit = || {
        world.runtime.responder(&StreamSpec::Port {
            pod: POD.into(),
            port: 8080,
            from: None,
        })
    };
    let responder = admit().unwrap();
    world.send(RuntimeCommand::StopContainer(id.clone()));
    while admit().is_some() {}
    let body = block_on(async {
        responder(request("POST", "/test.Echo/Once", MESSAGE))
            .await
            .collect()
            .await
            .unwrap()
    });
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    assert_eq!(body.to_bytes(), MESSAGE);
    assert_eq!(world.exit(&id).code, 0);
}
