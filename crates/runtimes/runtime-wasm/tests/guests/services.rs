//! `wasi:http` services: the example guest.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use coracle_runtime::{
    ByteStream, ContainerId, ContainerSpec, Drained, ProbeAction, ProbeResult, Runtime as _,
    RuntimeCommand, StreamSpec,
};
use coracle_test_targets::needs_wasm_targets;
use futures_io::{AsyncRead, AsyncWrite};

use crate::support::{POD, World, block_on, check_truncated_response, spec};

/// The example's first release.
pub(crate) const WEB: &[u8] = include_bytes!("../../../../cli/images/web.wasm");

pub(crate) fn web_spec(password: &str) -> ContainerSpec {
    let env = [
        ("DB_HOST", "db"),
        ("DB_USER", "express"),
        ("DB_PASSWORD", password),
    ];
    ContainerSpec {
        env: env
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        ports: vec![3000],
        ..spec("web:v1")
    }
}

fn launch(world: &World, password: &str) -> ContainerId {
    world.runtime.import("web:v1", WEB).unwrap();
    let spec = web_spec(password);
    let id = spec.id.clone();
    world.create(spec).unwrap();
    world.start(&id).unwrap();
    id
}

fn get(path: &str) -> ProbeAction {
    let path = path.to_owned();
    ProbeAction::Http {
        host: None,
        port: 3000,
        path,
        https: false,
        headers: Vec::new(),
    }
}

/// Starts the service and waits until it listens.
pub(crate) fn serving(world: &World) -> ContainerId {
    let id = launch(world, "correct-horse");
    while world.probe(ProbeAction::Tcp {
        host: None,
        port: 3000,
    }) != ProbeResult::Success
    {}
    id
}

/// Sends a request over a new stream from the runtime, and returns the whole response.
fn exchange(world: &World, request: &str) -> String {
    speak(world.open(3000).unwrap(), request)
}

/// Sends a request and reads until the other side closes.
fn speak(mut stream: ByteStream, request: &str) -> String {
    use std::future::poll_fn;
    let exchanged = async {
        let mut sent = 0;
        while sent < request.len() {
            sent += poll_fn(|cx| stream.as_mut().poll_write(cx, &request.as_bytes()[sent..]))
                .await
                .unwrap();
        }
        let mut answer = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            match poll_fn(|cx| stream.as_mut().poll_read(cx, &mut buffer))
                .await
                .unwrap()
            {
                0 => break String::from_utf8(answer).unwrap(),
                read => answer.extend_from_slice(&buffer[..read]),
            }
        }
    };
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(exchanged)
}

/// Returns the two ends of an in-memory stream.
fn duplex(capacity: usize) -> (coracle_runtime::ByteStream, coracle_runtime::ByteStream) {
    let (near, far) = tokio::io::duplex(capacity);
    let stream = tokio_util::compat::TokioAsyncReadCompatExt::compat;
    (Box::pin(stream(near)), Box::pin(stream(far)))
}

#[test]
fn a_service_answers_on_its_port_and_logs() {
    let world = World::new();
    let id = serving(&world);
    let answer = exchange(
        &world,
        "GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n",
    );
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(
        answer.contains("Hello from express-api v1, served by web-0\n"),
        "{answer}"
    );
    assert!(
        world
            .log(&id, "stdout")
            .contains("connected to db as express\n")
    );
    assert_eq!(world.probe(get("/healthz")), ProbeResult::Success);
    let missing = ProbeResult::Failure("HTTP probe failed with statuscode: 404".to_owned());
    assert_eq!(world.probe(get("/missing")), missing);
    assert_eq!(world.host.listening(), ["main"]);
}

#[needs_wasm_targets]
#[test]
fn a_response_whose_handler_traps_is_truncated_and_logged_with_its_path() {
    let world = World::new();
    let id = world.launch_component("half", |_| {});
    while world.probe(ProbeAction::Tcp {
        host: None,
        port: 8080,
    }) != ProbeResult::Success
    {}
    check_truncated_response(&world, &id);
}

#[test]
fn a_guests_requests_go_through_the_hosts_dialer() {
    let world = World::new();
    serving(&world);
    let answer = exchange(
        &world,
        "GET /fetch?peer:3000 HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n",
    );
    assert!(answer.contains("Hello from express-api v1"), "{answer}");
    let answer = exchange(
        &world,
        "GET /fetch?peer:4000 HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n",
    );
    assert!(answer.starts_with("HTTP/1.1 502"), "{answer}");
    assert!(
        answer.contains("ConnectionRefused") || answer.contains("refused"),
        "{answer}"
    );
}

#[test]
fn a_service_whose_startup_fails_exits_with_its_code_and_never_listens() {
    let world = World::new();
    let id = launch(&world, "wrong");
    assert_eq!(world.exit(&id).code, 1);
    assert!(
        world
            .log(&id, "stderr")
            .contains("password authentication failed for user \"express\"")
    );
    let refused =
        "Get \"http://10.42.0.5:3000/\": dial tcp 10.42.0.5:3000: connect: connection refused";
    assert_eq!(
        world.probe(get("/")),
        ProbeResult::Failure(refused.to_owned())
    );
    assert!(world.host.listening().is_empty());
}

#[test]
fn a_panicking_request_is_500_and_the_service_goes_on() {
    let world = World::new();
    let id = serving(&world);
    let crashed = ProbeResult::Failure("HTTP probe failed with statuscode: 500".to_owned());
    assert_eq!(world.probe(get("/crash")), crashed);
    assert!(world.log(&id, "stderr").contains("asked to crash"));
    assert_eq!(world.probe(get("/")), ProbeResult::Success);
}

#[test]
fn a_stopped_service_refuses_connections_and_exits_with_0() {
    let world = World::new();
    let id = serving(&world);
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 0);
    assert!(world.open(3000).is_err());
}

#[test]
fn a_stopped_service_finishes_its_in_flight_requests() {
    let world = World::new();
    let id = serving(&world);
    let mut stream = world.open(3000).unwrap();
    let answer = std::thread::spawn(move || {
        answer_once(
            &mut stream,
            "GET /fetch?gate:5000 HTTP/1.1\r\nhost: web\r\n\r\n",
        )
    });
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(world.host.gate_reached());
    world.send(RuntimeCommand::StopContainer(id.clone()));
    while world.open(3000).is_ok() {}
    world.host.open_gate();
    let answer = answer.join().unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 502"),
        "the guest's own answer, not a broken connection: {answer}"
    );
    assert_eq!(world.exit(&id).code, 0);
}

#[test]
fn a_killed_service_is_137() {
    let world = World::new();
    let id = serving(&world);
    world.send(RuntimeCommand::KillContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 137);
}

#[test]
fn a_stopped_service_returns_the_connections_that_it_has_not_started() {
    let world = World::new();
    let id = serving(&world);
    let mut fresh = world.open(3000).unwrap();
    let mut idle = world.open(3000).unwrap();
    let answer = answer_once(&mut idle, "GET /missing HTTP/1.1\r\nhost: web\r\n\r\n");
    assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 0);
    for stream in [&mut fresh, &mut idle] {
        let error = read_some(stream).unwrap_err();
        assert!(Drained::is_cause_of(&error), "{error}");
    }
}

#[test]
fn a_client_is_served_on_its_own_stream_and_comes_back_when_the_service_ends() {
    let world = World::new();
    let id = serving(&world);
    let port = StreamSpec::Port {
        pod: POD.into(),
        port: 3000,
        from: None,
    };
    let (mut client, its_end) = duplex(64 << 10);
    let served = world.runtime.serve(&port, its_end).ok().unwrap();
    let answer = answer_once(&mut client, "GET /missing HTTP/1.1\r\nhost: web\r\n\r\n");
    assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 0);
    let mut back = block_on(served).unwrap();
    assert!(back.sent.is_empty());
    block_on(std::future::poll_fn(|cx| {
        back.client.as_mut().poll_write(cx, b"still open")
    }))
    .unwrap();
    assert_eq!(read_some(&mut client).unwrap(), b"still open");
    assert!(world.runtime.serve(&port, back.client).is_err());
}

#[test]
fn a_request_is_canceled_with_the_task_that_waits_for_its_client() {
    let world = World::new();
    let id = serving(&world);
    let port = StreamSpec::Port {
        pod: POD.into(),
        port: 3000,
        from: None,
    };
    let (mut client, its_end) = duplex(64 << 10);
    let served = world.runtime.serve(&port, its_end).ok().unwrap();
    let request = b"GET /fetch?gate:5000 HTTP/1.1\r\nhost: web\r\n\r\n";
    block_on(std::future::poll_fn(|cx| {
        client.as_mut().poll_write(cx, request)
    }))
    .unwrap();
    block_on(world.host.gate_reached());
    drop(served);
    // The gate stays shut, so the service can exit only because the connection was dropped.
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 0);
}

/// A stream that breaks on demand. Like a socket, it wakes only its last reader.
struct Fragile {
    stream: ByteStream,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_broken: bool,
    reader: Option<Waker>,
}

impl AsyncRead for Fragile {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.state.lock().unwrap();
        if state.is_broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        state.reader = Some(cx.waker().clone());
        drop(state);
        self.stream.as_mut().poll_read(cx, bytes)
    }
}

impl AsyncWrite for Fragile {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_close(cx)
    }
}

#[test]
fn a_request_ends_with_its_connection_also_when_others_were_answered_before() {
    let world = World::new();
    let id = serving(&world);
    let port = StreamSpec::Port {
        pod: POD.into(),
        port: 3000,
        from: None,
    };
    let (mut client, its_end) = duplex(64 << 10);
    let state = Arc::<Mutex<State>>::default();
    let stream = Fragile {
        stream: its_end,
        state: Arc::clone(&state),
    };
    let _served = world.runtime.serve(&port, Box::pin(stream)).ok().unwrap();
    let answer = answer_once(&mut client, "GET /missing HTTP/1.1\r\nhost: web\r\n\r\n");
    assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
    let request = b"GET /fetch?gate:5000 HTTP/1.1\r\nhost: web\r\n\r\n";
    block_on(std::future::poll_fn(|cx| {
        client.as_mut().poll_write(cx, request)
    }))
    .unwrap();
    block_on(world.host.gate_reached());
    let mut state = state.lock().unwrap();
    state.is_broken = true;
    let reader = state.reader.take();
    drop(state);
    reader.unwrap().wake();
    // The gate stays shut, as below.
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 0);
}

fn read_some(stream: &mut ByteStream) -> std::io::Result<Vec<u8>> {
    let mut buffer = vec![0; 4096];
    let read = std::future::poll_fn(|cx| stream.as_mut().poll_read(cx, &mut buffer));
    let count = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(read)?;
    buffer.truncate(count);
    Ok(buffer)
}

/// Sends a request and reads its chunked response, leaving the stream open.
fn answer_once(stream: &mut ByteStream, request: &str) -> String {
    let sent = std::future::poll_fn(|cx| stream.as_mut().poll_write(cx, request.as_bytes()));
    let sent = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(sent)
        .unwrap();
    assert_eq!(sent, request.len());
    let mut answer = String::new();
    while !answer.ends_with("\r\n0\r\n\r\n") {
        let piece = read_some(stream).unwrap();
        assert!(!piece.is_empty(), "the answer ends after {answer:?}");
        answer.push_str(std::str::from_utf8(&piece).unwrap());
    }
    answer
}

#[test]
fn a_request_ends_with_its_client() {
    let world = World::new();
    let id = serving(&world);
    let mut stream = world.open(3000).unwrap();
    let request = b"GET /fetch?gate:5000 HTTP/1.1\r\nhost: web\r\n\r\n";
    let sent = std::future::poll_fn(|cx| stream.as_mut().poll_write(cx, request));
    assert_eq!(block_on(sent).unwrap(), request.len());
    block_on(world.host.gate_reached());
    drop(stream);
    // The gate stays shut, so only the client's disconnect lets the service exit.
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 0);
}

#[test]
fn a_service_terminates_with_its_runtime() {
    let world = World::new();
    serving(&world);
    world.end();
}

#[test]
fn one_client_address_cannot_take_all_connections_of_a_service() {
    let world = World::new();
    serving(&world);
    let open = |host: u8| {
        let from = Some(([192, 0, 2, host], 0).into());
        let spec = coracle_runtime::StreamSpec::Port {
            pod: crate::support::POD.into(),
            port: 3000,
            from,
        };
        crate::support::block_on(world.runtime.open(spec))
    };
    let stalled: Vec<_> = (0..1_100).filter_map(|_| open(1).ok()).collect();
    assert!(
        open(2).is_ok() && world.open(3000).is_ok(),
        "{} connections fill the service",
        stalled.len()
    );
}
