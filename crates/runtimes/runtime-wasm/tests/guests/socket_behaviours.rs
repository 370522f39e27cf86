//! Compares one program's sockets on the virtual network with the same program on the machine's
//! loopback, under wasmtime's own WASI. Also takes each version of WASI to the limit of sockets.

use coracle_runtime::{ByteStream, ContainerId};
use coracle_test_targets::needs_wasm_targets;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};
use wasmtime::component::{Component, Linker, ResourceTable};
use wasmtime::{Config, Engine, Store};
use wasmtime_wasi::p2::pipe::MemoryOutputPipe;
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView, p2, p3};

use crate::sockets::{self, build};
use crate::support::{World, block_on, spec};
use crate::wasi3;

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
    let engine = Engine::new(Config::new().wasm_component_model_async(true))?;
    let output = MemoryOutputPipe::new(64 << 10);
    let mut linker = Linker::new(&engine);
    p2::add_to_linker_async(&mut linker)?;
    p3::add_to_linker(&mut linker)?;
    let wasi = WasiCtx::builder()
        .args(&["program", "behaviours"])
        .inherit_network()
        .allow_tcp(true)
        .allow_udp(true)
        .stdout(output.clone())
        .build();
    let mut store = Store::new(&engine, Bare(wasi, ResourceTable::new()));
    let component = Component::new(&engine, program)?;
    let instance = linker.instantiate_async(&mut store, &component).await?;
    let mut interfaces = ["wasi:cli/run@0.2.0", "wasi:cli/run@0.3.0"].into_iter();
    let interface = interfaces.find_map(|name| component.get_export_index(None, name));
    let run = component
        .get_export_index(interface.as_ref(), "run")
        .unwrap();
    let run = instance.get_typed_func::<(), (Result<(), ()>,)>(&mut store, run)?;
    assert_eq!(run.call_async(&mut store, ()).await?, (Ok(()),));
    Ok(String::from_utf8(output.contents().to_vec())?)
}

pub(crate) fn launch(world: &World, program: &[u8], args: &[&str]) -> ContainerId {
    world.runtime.import("program", program).unwrap();
    let mut spec = spec("program");
    spec.args = args.iter().map(|arg| (*arg).to_owned()).collect();
    let id = spec.id.clone();
    world.create(spec).unwrap();
    world.start(&id).unwrap();
    id
}

fn assert_same_output(program: &[u8], expected_lines: &[&str]) {
    let theirs = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(output_under_wasmtime(program))
        .unwrap();
    for line in expected_lines {
        assert!(theirs.contains(line), "{line}: {theirs}");
    }
    let world = World::new();
    let id = launch(&world, program, &["behaviours"]);
    let exit = world.exit(&id);
    let ours = world.log(&id, "stdout");
    assert!(ours == theirs, "Coracle:\n{ours}\nwasmtime:\n{theirs}");
    assert_eq!(exit.code, 0);
}

#[needs_wasm_targets]
#[test]
fn sockets_behave_as_under_wasmtime() {
    let lines = [
        "first write: Ok(1)\n  later writes: Err(BrokenPipe)",
        "closing: Ok",
        "connecting: Ok",
        "datagrams: Ok",
    ];
    assert_same_output(&build("socket_behaviours"), &lines);
}

#[needs_wasm_targets]
#[test]
fn the_sockets_of_wasi_0_3_behave_as_under_wasmtime() {
    assert_same_output(
        &wasi3::guest("command"),
        &["ConnectionReset", "ConnectionRefused"],
    );
}

/// Like the task `greet` of `programs/sockets.rs`, at port 7000. It exits with a read's error.
const GREETING_MODULE: &str = r#"(module
    (import "wasi_snapshot_preview1" "sock_accept" (func $accept (param i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_close" (func $close (param i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_fdstat_get" (func $stat (param i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
    (memory (export "memory") 1)
    (data (i32.const 0) "\20\00\00\00\01\00\00\00")
    (func $receive (param $fd i32) (local $error i32)
        (local.set $error (call $read (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8)))
        (if (local.get $error) (then (call $exit (local.get $error)))))
    (func $send (param $fd i32)
        (drop (call $write (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8))))
    (func (export "_start") (local $fd i32) (local $first i32)
        (drop (call $stat (i32.const 107000) (i32.const 64)))
        (call $send (i32.const 1))
        (loop $again
            (if (call $accept (i32.const 107000) (i32.const 0) (i32.const 16))
                (then (call $receive (local.get $first))
                    (drop (call $close (local.get $first)))
                    (br $again)))
            (local.set $fd (i32.load (i32.const 16)))
            (if (i32.eqz (local.get $first)) (then (local.set $first (local.get $fd))))
            (call $receive (local.get $fd))
            (call $send (local.get $fd))
            (br $again))))"#;

fn assert_a_client_beyond_the_limit_waits(program: &[u8], args: &[&str]) {
    let world = World::new();
    world.wait_for_output(&launch(&world, program, args));
    let is_answered = |client: &mut ByteStream| {
        block_on(client.write_all(b"x")).is_ok() && block_on(client.read_exact(&mut [0])).is_ok()
    };
    let mut clients = Vec::new();
    // The listener is one of the sockets.
    for number in 1..1_024 {
        let mut client = world.open(7000).unwrap();
        assert!(is_answered(&mut client), "connection {number}");
        clients.push(client);
    }
    // Only a guest that accepts no more lets its backlog fill up.
    let mut waiting: Vec<_> = (0..200).map_while(|_| world.open(7000).ok()).collect();
    assert!((128..=129).contains(&waiting.len()), "{}", waiting.len());
    drop(clients.remove(0));
    assert!(is_answered(&mut waiting[0]));
}

#[test]
fn a_client_beyond_the_limit_waits_in_wasi_0_1() {
    assert_a_client_beyond_the_limit_waits(GREETING_MODULE.as_bytes(), &[]);
}

#[needs_wasm_targets]
#[test]
fn a_client_beyond_the_limit_waits_in_wasi_0_2() {
    assert_a_client_beyond_the_limit_waits(sockets::program(), &["greet", "0.0.0.0:7000"]);
}

#[needs_wasm_targets]
#[test]
fn a_client_beyond_the_limit_waits_in_wasi_0_3() {
    assert_a_client_beyond_the_limit_waits(&wasi3::guest("command"), &["serve", "7000"]);
}

#[needs_wasm_targets]
#[test]
fn a_socket_beyond_the_limit_is_an_error_in_wasi_0_3() {
    let world = World::new();
    let id = launch(&world, &wasi3::guest("command"), &["many"]);
    world.wait_for_log(&id, "stdout", "sockets: 1024");
}

#[test]
fn a_guest_reads_an_error_if_its_client_is_aborted() {
    const ECONNRESET: i32 = 15;
    let world = World::new();
    let id = launch(&world, GREETING_MODULE.as_bytes(), &[]);
    world.wait_for_output(&id);
    coracle_os::abort::abort(world.open(7000).unwrap());
    assert_eq!(world.exit(&id).code, ECONNRESET);
}
