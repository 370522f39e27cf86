//! Libraries: checking them, unloading them, and the proposals that they may use.

use std::path::Path;
use std::time::Duration;

use coracle_base::Timestamp;
use coracle_runtime::budget::{Owner, SpareMemory};
use coracle_runtime::{ContainerError, RuntimeCommand};
use coracle_runtime_wasm::wasmtime::component::Val;
use coracle_runtime_wasm::{
    Attempt, CallError, CallErrorKind, CallOptions, CheckedLibrary, FuelCounting, Interface,
    Invocation, Job, LibraryContainer, LibraryError, Metered, Placement, Stubs, Value, WasmOptions,
};
use tokio::time::sleep;

use crate::support::{POD, World, block_on, spec};

/// A library with these imports, whose function `answer` returns a byte of its data.
fn library(imports: &str) -> String {
    format!(
        r#"(component {imports}
            (core module $m (memory 1) (data (i32.const 0) "\2a")
                (func (export "answer") (result i32) (i32.load8_u (i32.const 0))))
            (core instance $i (instantiate $m))
            (func (export "answer") (result u32) (canon lift (core func $i "answer"))))"#
    )
}

/// `echo` returns its map, and `high` returns the upper half of a 128-bit product.
const MODERN: &str = r#"(component
    (core module $m (memory (export "memory") 1) (global $next (mut i32) (i32.const 16))
        (func (export "realloc") (param i32 i32 i32 i32) (result i32)
            (global.get $next)
            (global.set $next (i32.add (global.get $next) (i32.const 256))))
        (func (export "echo") (param i32 i32) (result i32)
            (i32.store (i32.const 0) (local.get 0))
            (i32.store (i32.const 4) (local.get 1))
            (i32.const 0))
        (func (export "high") (param i64 i64) (result i64) (local $high i64)
            (i64.mul_wide_u (local.get 0) (local.get 1))
            (local.set $high)
            (drop)
            (local.get $high)))
    (core instance $i (instantiate $m))
    (alias core export $i "memory" (core memory $memory))
    (alias core export $i "realloc" (core func $realloc))
    (type $prices (map string u32))
    (func (export "echo") (param "prices" $prices) (result $prices)
        (canon lift (core func $i "echo") (memory $memory) (realloc $realloc)))
    (func (export "high") (param "a" u64) (param "b" u64) (result u64)
        (canon lift (core func $i "high"))))"#;

pub(crate) fn running(world: &World) -> LibraryContainer {
    world.runtime.library::<()>(&POD.into(), None).unwrap()
}

async fn invoke(
    library: &LibraryContainer,
    invocation: Invocation,
) -> Result<Metered<Option<Value>>, CallError> {
    match library.invoke(invocation, CallOptions::default(), 0).await {
        Attempt::Ended(outcome) => outcome,
        Attempt::Refused((), refusal) => panic!("the call was refused: {refusal}"),
    }
}

pub(crate) async fn wave(library: &LibraryContainer, call: &str) -> Result<String, CallError> {
    let result = invoke(library, Invocation::Wave(call.to_owned())).await?;
    let Some(Value::String(text)) = result.value else {
        panic!("the result is not text")
    };
    Ok(text)
}

fn check(world: &World, text: &str) -> Result<CheckedLibrary, LibraryError> {
    world.runtime.import("guest", text.as_bytes()).unwrap();
    block_on(world.runtime.check_library("guest", FuelCounting::On))
}

fn count_files(dir: &Path) -> usize {
    std::fs::read_dir(dir).unwrap().count()
}

#[test]
fn a_check_compiles_the_code_that_the_pod_needs_and_names_the_grants() {
    let state = tempfile::tempdir().unwrap();
    let mut options = WasmOptions::default();
    options.state_dir = Some(state.path().to_owned());
    options.interfaces.push(Interface::new(
        ["acme:shop/stock@1.0.0"],
        |linker, _| {
            let mut stock = linker.instance("acme:shop/stock@1.0.0")?;
            stock.func_wrap("f", |_, (): ()| Ok(()))
        },
        |_| (),
    ));
    let world = World::with(options);
    let compiled = state.path().join("compiled");

    check(&world, &library("")).unwrap();
    assert_eq!(count_files(&compiled), 1);
    let mut metered = spec("guest");
    metered.limits.fuel = Some(1_000_000);
    world.create(metered).unwrap();
    assert_eq!(count_files(&compiled), 1);

    let stock = r#"(import "acme:shop/stock@1.0.0" (instance (export "f" (func))))"#;
    let checked = check(&world, &library(stock)).unwrap();
    assert_eq!(checked.restricted_imports, ["acme:shop/stock@1.0.0"]);
}

#[test]
fn a_check_says_why_an_image_is_no_library_for_this_node() {
    let world = World::new();
    let absent = block_on(world.runtime.check_library("absent", FuelCounting::Off));
    assert!(matches!(absent, Err(LibraryError::NotFound)), "{absent:?}");

    let command = r#"(component (instance $run) (export "wasi:cli/run@0.2.0" (instance $run)))"#;
    let unknown = library(r#"(import "acme:shop/tax" (instance (export "f" (func))))"#);
    let mismatched = library(r#"(import "wasi:cli/exit@0.2.0" (instance (export "exit" (func))))"#);
    for (text, reason) in [
        ("(module)", "it is a core module, but"),
        ("(component)", "it is a component without any function, but"),
        (command, "it is a wasi:cli command, but"),
        (unknown.as_str(), "does not offer: acme:shop/tax"),
        (mismatched.as_str(), "wasi:cli/exit@0.2.0"),
    ] {
        let refusal = check(&world, text).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unloaded_library_answers_after_its_image_is_gone_and_leaves_no_file() {
    let mut options = WasmOptions::default();
    options.placement = Placement::Inline {
        wall: Timestamp::EPOCH,
        seed: 1,
    };
    let world = World::with(options);
    let unloaded = world.runtime.state_dir().unwrap().join("unloaded");
    let text = library("");
    world.runtime.import("guest", text.as_bytes()).unwrap();
    world.send(RuntimeCommand::CreateContainer(Box::new(spec("guest"))));
    world.send(RuntimeCommand::StartContainer(spec("guest").id));
    sleep(Duration::from_mins(1)).await;
    assert_eq!(count_files(&unloaded), 1);

    assert!(world.runtime.remove("guest").unwrap());
    assert_eq!(wave(&running(&world), "answer()").await.unwrap(), "42");
    world.send(RuntimeCommand::RemoveSandbox(POD.into()));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(count_files(&unloaded), 0);
}

#[test]
fn a_library_starts_while_the_node_has_no_free_instance() {
    let mut options = WasmOptions::default();
    options.max_instances = 1;
    let world = World::with(options);
    world.launch(r#"(module (func (export "_start") (loop (br 0))))"#, |_| {});
    world.launch(&library(""), |spec| spec.id.instance = 1);
}

#[test]
fn a_library_may_use_maps_and_wide_arithmetic() {
    let world = World::new();
    world.launch(MODERN, |_| {});
    let library = running(&world);
    let high = block_on(wave(&library, "high(9223372036854775808, 6)"));
    assert_eq!(high.unwrap(), "3");

    let echo = |prices: Value| {
        let invocation = Invocation::Values("echo".into(), vec![prices]);
        block_on(invoke(&library, invocation))
    };
    let prices = Value::Map(vec![(Value::String("A7".into()), Value::U32(3))]);
    assert_eq!(echo(prices.clone()).unwrap().value, Some(prices));
    let mistyped = Value::Map(vec![(Value::U32(3), Value::U32(3))]);
    let refusal = echo(mistyped).unwrap_err().to_string();
    assert!(
        refusal.contains("echo(prices: map<string, u32>)"),
        "{refusal}"
    );
    let echoed = block_on(wave(&library, r#"echo({"A7": 3})"#));
    assert_eq!(echoed.unwrap(), r#"{"A7": 3}"#);
}

#[test]
fn a_map_passes_through_the_stub_of_another_member() {
    let world = World::new();
    world.launch(MODERN, |_| {});
    let library = running(&world);
    let prices = Val::Map(vec![(Val::String("A7".into()), Val::U32(3))]);
    let arguments = [prices.clone()];
    let job = Job::new(async move |mut store, instance| {
        let echo = instance.get_func(&mut store, "echo").unwrap();
        let mut results = [Val::Bool(false)];
        echo.call_async(&mut store, &arguments, &mut results)
            .await?;
        Ok(results)
    });
    let output = block_on(async {
        let signature = library.signature::<()>().await.unwrap();
        let stubs = Stubs::default();
        let stub = stubs.add((POD.into(), None), signature).await.unwrap();
        let send = |invocation| invoke(&library, invocation);
        let spare = SpareMemory::default();
        let owner = Owner::pod("default", "caller");
        stub.run(job, &spare, &owner, send).await.unwrap().value
    });
    assert_eq!(output.downcast_ref::<[Val; 1]>(), Some(&[prices]));
}

#[test]
fn a_stub_reuses_only_sound_instances_and_gives_their_memory_back() {
    let world = World::new();
    world.launch(MODERN, |_| {});
    let library = running(&world);
    let spare = SpareMemory::default();
    let owner = Owner::pod("default", "caller");
    block_on(async {
        let signature = library.signature::<()>().await.unwrap();
        let stubs = Stubs::default();
        let stub = stubs.add((POD.into(), None), signature).await.unwrap();
        let echo = async |key: String, calls: usize| {
            let arguments = [Val::Map(vec![(Val::String(key), Val::U32(3))])];
            let job = Job::new(async move |mut store, instance| {
                let echo = instance.get_func(&mut store, "echo").unwrap();
                let mut results = [Val::Bool(false)];
                for call in 0..calls {
                    let called = echo.call_async(&mut store, &arguments, &mut results);
                    assert_eq!(called.await.is_ok(), call == 0);
                }
                assert_eq!(results, arguments);
                Ok(())
            });
            let send = |invocation| invoke(&library, invocation);
            stub.run(job, &spare, &owner, send).await.unwrap();
            spare.lent()
        };
        let lent = echo("k".repeat(2_000), 1).await;
        assert!(lent > 0);
        for number in 0..20 {
            assert_eq!(echo(format!("{number:2000}"), 1).await, lent);
        }
        // The second call traps, and the closure hides that.
        assert_eq!(echo("trap".into(), 2).await, 0);
        assert_eq!(echo("next".into(), 1).await, lent);
        assert_eq!(spare.recall(1, 0), lent);
        assert_eq!(spare.lent(), 0);
    });
}

#[test]
fn a_built_in_image_with_an_unsupported_proposal_is_refused_with_its_name() {
    let mut options = WasmOptions::default();
    let text = b"(component (type (list u8 4)))";
    options.builtin_images = Some(std::sync::Arc::new(move |_: &str| Some(text[..].into())));
    let world = World::with(options);
    let Err(ContainerError::Create(message)) = world.create(spec("guest")) else {
        panic!("it must not be created")
    };
    assert!(
        message.contains("the proposal \"component-model-fixed-length-lists\""),
        "{message}"
    );
}

#[test]
fn a_call_times_out_in_wasi_0_2_and_0_3() {
    let spinning = r#"(component
        (core module $m (func (export "run") (loop (br 0))))
        (core instance $i (instantiate $m))
        (func (export "run") (canon lift (core func $i "run"))))"#;
    // The code 1 yields to the event loop.
    let yielding = r#"(component
        (core module $m
            (func (export "run") (result i32) (i32.const 1))
            (func (export "resume") (param i32 i32 i32) (result i32) (i32.const 1)))
        (core instance $i (instantiate $m))
        (alias core export $i "resume" (core func $resume))
        (func (export "run") async (canon lift (core func $i "run") async (callback $resume))))"#;
    for text in [spinning, yielding] {
        let world = World::new();
        world.launch(text, |spec| {
            spec.pod
                .annotations
                .insert("coracle.dev/handler-timeout".into(), "100ms".into());
        });
        let error = block_on(wave(&running(&world), "run()")).unwrap_err();
        assert_eq!(error.kind(), CallErrorKind::Timeout, "{error}");
    }
}
