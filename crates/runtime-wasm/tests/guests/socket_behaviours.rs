//! Compares one program's sockets on the virtual network with the same program on the machine's
//! loopback, under wasmtime's own WASI.

use coracle_test_targets::needs_wasm_targets;
use wasmtime::component::{Component, Linker, ResourceTable};
use wasmtime::{Engine, Store};
use wasmtime_wasi::p2::bindings::Command;
use wasmtime_wasi::p2::pipe::MemoryOutputPipe;
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};

use crate::sockets::build;
use crate::support::{World, spec};

struct Bare(WasiCtx, ResourceTable);

impl WasiView for Bare {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView {
            ctx: &mut self.0,
            table: &mut self.1,
        }
    }
}

async fn output_under_wasmtime(program: &[u8]) -> wasmtime::Result<String> {
    let engine = Engine::default();
    let output = MemoryOutputPipe::new(64 << 10);
    let mut linker = Linker::new(&engine);
    wasmtime_wasi::p2::add_to_linker_async(&mut linker)?;
    let wasi = WasiCtx::builder()
        .inherit_network()
        .allow_tcp(true)
        .allow_udp(true)
        .stdout(output.clone())
        .build();
    let mut store = Store::new(&engine, Bare(wasi, ResourceTable::new()));
    let command =
        Command::instantiate_async(&mut store, &Component::new(&engine, program)?, &linker).await?;
    assert_eq!(command.wasi_cli_run().call_run(&mut store).await?, Ok(()));
    Ok(String::from_utf8(output.contents().to_vec())?)
}

#[needs_wasm_targets]
#[test]
fn sockets_behave_as_under_wasmtime() {
    let program = build("socket_behaviours");
    let world = World::new();
    let theirs = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(output_under_wasmtime(&program))
        .unwrap();
    for line in [
        "first write: Ok(1)\n  later writes: Err(BrokenPipe)",
        "closing: Ok",
        "connecting: Ok",
        "datagrams: Ok",
    ] {
        assert!(theirs.contains(line), "{line}: {theirs}");
    }
    world.runtime.import("behaviours", &program).unwrap();
    let id = spec("behaviours").id;
    world.create(spec("behaviours")).unwrap();
    world.start(&id).unwrap();
    assert_eq!(world.exit(&id).code, 0);
    let ours = world.log(&id, "stdout");
    assert!(ours == theirs, "Coracle:\n{ours}\nwasmtime:\n{theirs}");
}
