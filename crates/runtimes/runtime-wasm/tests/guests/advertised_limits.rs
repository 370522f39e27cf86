//! Takes each version of WASI to the limits in `docs/reference/limits.md`, to show that no other
//! limit lies below them. `socket_behaviours.rs` does so for the number of sockets.

use coracle_runtime::{ByteStream, Limits, ProbeAction, ProbeResult, Runtime as _, StreamSpec};
use coracle_test_targets::needs_wasm_targets;
use futures_util::future::join_all;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};
use http_body_util::BodyExt as _;

use crate::socket_behaviours::launch;
use crate::support::{GATE, POD, World, block_on};
use crate::{http2, services, sockets, wasi3};

const EINVAL: i32 = 28;

/// A running service that has the path `/fetch`, but not `/missing`.
struct Service {
    world: World,
    port: u16,
}

impl Service {
    fn of_wasi_0_2() -> Self {
        let world = World::new();
        services::serving(&world);
        Self { world, port: 3000 }
    }

    fn of_wasi_0_3() -> Self {
        let world = World::new();
        world
            .runtime
            .import("service", &wasi3::guest("service"))
            .unwrap();
        wasi3::serving(&world, Limits::default());
        Self { world, port: 8080 }
    }

    fn assert_limits_of_a_request(&self) {
        let status = |padding| status_of(&mut self.world.open(self.port).unwrap(), padding);
        assert_eq!(status(63 << 10), "HTTP/1.1 404");
        assert_eq!(status(65 << 10), "HTTP/1.1 431");

        let is_invalid = |host_bytes| {
            let path = format!("/fetch?{}:1", "a".repeat(host_bytes));
            let body = block_on(async {
                let mut sender = http2::connect(&self.world, self.port).await;
                let response = sender.send_request(http2::request("GET", &path, b"")).await;
                response.unwrap().collect().await.unwrap().to_bytes()
            });
            String::from_utf8_lossy(&body).contains("HttpRequestUriInvalid")
        };
        assert!(!is_invalid(254));
        assert!(is_invalid(255));
    }

    fn assert_1_024_connections_are_served(&self) {
        let mut clients = Vec::new();
        while let Ok(mut client) = self.world.open(self.port) {
            assert_eq!(status_of(&mut client, 1), "HTTP/1.1 404");
            clients.push(client);
            assert!(clients.len() <= 1_024);
        }
        assert_eq!(clients.len(), 1_024);
        let probe = ProbeAction::Tcp {
            host: None,
            port: self.port,
        };
        assert_eq!(self.world.probe(probe), ProbeResult::Success);
    }

    /// Fills eight connections with requests that wait in their handlers, or for an instance.
    fn assert_1_024_http2_requests_are_served(&self) {
        let Self { world, port } = self;
        let path = format!("/fetch?gate:{GATE}");
        let statuses = block_on(async {
            let mut responses = Vec::new();
            for count in [128; 8].into_iter().chain([1]) {
                let mut sender = http2::connect(world, *port).await;
                let send = |_| sender.send_request(http2::request("GET", &path, b""));
                responses.extend((0..count).map(send));
            }
            // Only the request beyond the limit is answered while the gate is shut.
            let statuses = responses.into_iter().map(async |response| {
                let status = response.await.unwrap().status().as_u16();
                world.host.open_gate();
                status
            });
            join_all(statuses).await
        });
        let count = |wanted| statuses.iter().filter(|status| **status == wanted).count();
        assert_eq!([502, 503].map(count), [1_024, 1]);
    }
}

/// Sends a request with a header of this many bytes, and returns the start of its status line.
fn status_of(client: &mut ByteStream, padding: usize) -> String {
    let padding = "x".repeat(padding);
    let request = format!("GET /missing HTTP/1.1\r\nhost: web\r\npadding: {padding}\r\n\r\n");
    // The service may answer before it has read everything.
    let _ = block_on(client.write_all(request.as_bytes()));
    let mut status = [0; 12];
    block_on(client.read_exact(&mut status)).unwrap();
    String::from_utf8_lossy(&status).into_owned()
}

#[test]
fn a_request_reaches_its_limits_in_wasi_0_2() {
    Service::of_wasi_0_2().assert_limits_of_a_request();
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_service_reaches_its_limits_in_wasi_0_2() {
    Service::of_wasi_0_2().assert_1_024_connections_are_served();
    Service::of_wasi_0_2().assert_1_024_http2_requests_are_served();
}

#[needs_wasm_targets]
#[test]
fn a_request_reaches_its_limits_in_wasi_0_3() {
    Service::of_wasi_0_3().assert_limits_of_a_request();
}

#[needs_wasm_targets]
#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_service_reaches_its_limits_in_wasi_0_3() {
    Service::of_wasi_0_3().assert_1_024_connections_are_served();
    Service::of_wasi_0_3().assert_1_024_http2_requests_are_served();
}

fn assert_1_024_udp_peers_are_answered(program: &[u8], address: &str) {
    let world = World::new();
    world.wait_for_output(&launch(&world, program, &["udp-serve", address]));
    let answered_peer = |port| {
        let spec = StreamSpec::Datagrams {
            pod: POD.into(),
            port: 7000,
            from: Some(([192, 0, 2, 1], port).into()),
        };
        let mut peer = block_on(world.runtime.open(spec)).ok()?;
        // A datagram follows its length.
        block_on(peer.write_all(b"\0\x01x")).unwrap();
        block_on(peer.read_exact(&mut [0; 3])).unwrap();
        Some(peer)
    };
    let peers: Vec<_> = (1..1_100).map_while(answered_peer).collect();
    assert_eq!(peers.len(), 1_024);
}

#[needs_wasm_targets]
#[test]
fn a_udp_socket_reaches_its_limit_of_peers_in_wasi_0_2() {
    assert_1_024_udp_peers_are_answered(sockets::program(), "0.0.0.0:7000");
}

#[needs_wasm_targets]
#[test]
fn a_udp_socket_reaches_its_limit_of_peers_in_wasi_0_3() {
    assert_1_024_udp_peers_are_answered(&wasi3::guest("command"), "7000");
}

#[test]
fn a_wait_reaches_its_limit_of_subscriptions_in_wasi_0_1() {
    let errno = |count: u32| {
        // A subscription of zeros is a timer that has expired.
        let module = format!(
            r#"(module
                (import "wasi_snapshot_preview1" "poll_oneoff" (func $poll (param i32 i32 i32 i32) (result i32)))
                (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
                (memory (export "memory") 32)
                (func (export "_start")
                    (call $exit (call $poll (i32.const 8) (i32.const 0x100000) (i32.const {count}) (i32.const 0)))))"#
        );
        World::new().run(&module, |_| {}).code
    };
    assert_eq!([4_096, 4_097].map(errno), [0, EINVAL]);
}

#[test]
fn a_write_reaches_its_limit_of_buffers_in_wasi_0_1() {
    let errno = |count: u32| {
        let module = format!(
            r#"(module
                (import "wasi_snapshot_preview1" "sock_accept" (func $accept (param i32 i32 i32) (result i32)))
                (import "wasi_snapshot_preview1" "fd_fdstat_get" (func $stat (param i32 i32) (result i32)))
                (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
                (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
                (memory (export "memory") 1)
                (data (i32.const 64) "\30\00\00\00\01\00\00\00")
                (func (export "_start")
                    (drop (call $stat (i32.const 107000) (i32.const 0)))
                    (drop (call $write (i32.const 1) (i32.const 64) (i32.const 1) (i32.const 8)))
                    (drop (call $accept (i32.const 107000) (i32.const 0) (i32.const 0)))
                    (call $exit (call $write (i32.load (i32.const 0)) (i32.const 64) (i32.const {count}) (i32.const 8)))))"#
        );
        let world = World::new();
        let id = world.launch(&module, |_| {});
        world.wait_for_output(&id);
        let _client = world.open(7000).unwrap();
        world.exit(&id).code
    };
    assert_eq!([1_024, 1_025].map(errno), [0, EINVAL]);
}
