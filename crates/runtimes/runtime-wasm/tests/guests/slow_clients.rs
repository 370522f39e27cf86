//! Clients that do not read their responses.

use std::sync::Arc;

use coracle_runtime::budget::SpareMemory;
use coracle_runtime::{ByteStream, ContainerId, ProbeAction, ProbeResult};
use coracle_runtime_wasm::{NodeMemory, WasmOptions};
use coracle_test_targets::needs_wasm_targets;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt as _};

use crate::support::{World, block_on};

const MIB: u64 = 1 << 20;

/// A client that has read only the status of its response.
struct Stalled {
    status: String,
    _stream: Compat<ByteStream>,
}

fn ask(world: &World, id: &ContainerId) -> Stalled {
    let mut stream = match world.open(8080) {
        Ok(stream) => stream.compat(),
        Err(error) => panic!("{error}; the log: {}", world.log(id, "stderr")),
    };
    let mut head = [0; "HTTP/1.1 200".len()];
    let answered = block_on(async {
        let request = b"GET / HTTP/1.1\r\nhost: web\r\n\r\n";
        stream.write_all(request).await?;
        stream.read_exact(&mut head).await
    });
    if let Err(error) = answered {
        panic!("{error}; the log: {}", world.log(id, "stderr"));
    }
    // An instance ends only after it has responded. On a busy machine, several could otherwise
    // overlap, and exceed the limit together.
    while world.usage().memory_bytes >= MIB {}
    Stalled {
        status: String::from_utf8_lossy(&head[9..]).into_owned(),
        _stream: stream,
    }
}

#[needs_wasm_targets]
#[test]
fn unread_responses_outlive_their_instances_only_up_to_the_containers_limit() {
    let spare = SpareMemory::default();
    let mut options = WasmOptions::default();
    options.memory = Arc::new(NodeMemory::new(1024 * MIB).with_spare_memory(spare.clone()));
    let world = World::with(options);
    let id = world.launch_component("bulky", |spec| spec.limits.memory = Some(16 * MIB));
    let probe = || ProbeAction::Tcp {
        host: None,
        port: 8080,
    };
    while world.probe(probe()) != ProbeResult::Success {}

    let mut clients = vec![ask(&world, &id)];
    assert!(spare.lent() > MIB);
    // On a slow machine, the first clients are disconnected before the memory is full.
    while clients.len() < 100 && clients.last().unwrap().status == "200" {
        clients.push(ask(&world, &id));
        assert!(spare.lent() < 30 * MIB);
    }
    if clients.last().unwrap().status == "507" {
        let log = world.log(&id, "stderr");
        assert!(log.contains("requests use all 16.0 MiB"), "{log}");
    }
    // The stalled clients make room for one that reads.
    while ask(&world, &id).status != "200" {}

    drop(clients);
    while spare.lent() > 0 {
        std::thread::yield_now();
    }
}
