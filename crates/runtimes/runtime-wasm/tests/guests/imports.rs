//! Guests with imports that the node lacks.

use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_runtime::{ContainerError, RuntimeEvent};
use coracle_runtime_wasm::{Interface, WasmOptions};

use crate::support::{World, spec};

/// The names in the report about missing imports.
fn reported(world: &World) -> String {
    world.host.wait("MissingImports", |event| match event {
        RuntimeEvent::MissingImports { message, .. } => {
            Some(message.split_once("fails: ").unwrap().1.to_owned())
        }
        _ => None,
    })
}

/// A command with these imports, whose `run` function is `body`. In the body, `$f` is the function
/// `f` of the instance `$called`.
fn command(imports: &str, body: &str) -> String {
    format!(
        r#"(component {imports}
            (core func $f (canon lower (func $called "f")))
            (core module $m (import "" "f" (func $f)) (func (export "run") (result i32) {body} (i32.const 0)))
            (core instance $i (instantiate $m (with "" (instance (export "f" (func $f))))))
            (func $run (result (result)) (canon lift (core func $i "run")))
            (instance $exported (export "run" (func $run)))
            (export "wasi:cli/run@0.2.0" (instance $exported)))"#
    )
}

fn importing(interface: &str) -> String {
    format!(r#"(import "{interface}" (instance $called (export "f" (func))))"#)
}

#[test]
fn a_module_runs_until_it_calls_a_missing_import() {
    let world = World::new();
    let run = |body: &str, instance| {
        let imports =
            r#"(import "env" "teleport" (func)) (import "wasi_snapshot_preview1" "fly" (func))"#;
        world.run(
            &format!(r#"(module {imports} (func (export "_start") {body}))"#),
            |spec| spec.id.instance = instance,
        )
    };
    assert_eq!(run("", 0).code, 0);
    assert_eq!(
        reported(&world),
        "env::teleport, wasi_snapshot_preview1::fly"
    );
    let exit = run("(call 0)", 1);
    let message = exit.message.unwrap();
    assert!(
        exit.code == 134 && message.contains("missing import env::teleport: module \"env\" is "),
        "{message}"
    );
}

#[test]
fn a_module_that_imports_a_memory_is_refused_with_its_name() {
    let world = World::new();
    world
        .runtime
        .import(
            "guest",
            br#"(module (import "env" "memory" (memory 1)) (func (export "_start")))"#,
        )
        .unwrap();
    let Err(ContainerError::Create(message)) = world.create(spec("guest")) else {
        panic!("it must not be created")
    };
    assert!(
        message.starts_with("image \"guest\": it imports env::memory, which is not a function"),
        "{message}"
    );
}

#[test]
fn a_component_runs_until_it_calls_a_missing_interface() {
    let world = World::new();
    let old = importing("wasi:filesystem/types@0.1.0");
    assert_eq!(world.run(&command(&old, ""), |_| {}).code, 0);
    assert_eq!(reported(&world), "wasi:filesystem/types@0.1.0");
    assert_eq!(
        world
            .runtime
            .inspect("guest")
            .unwrap()
            .unwrap()
            .missing_imports,
        ["wasi:filesystem/types@0.1.0"]
    );
    let exit = world.run(&command(&old, "(call $f)"), |spec| spec.id.instance = 1);
    let told = "the guest called the missing import wasi:filesystem/types@0.1.0#f: this node offers wasi:filesystem/types@0.2.12";
    assert_eq!((exit.code, exit.message.as_deref()), (134, Some(told)));
}

#[test]
fn missing_imports_may_be_asynchronous_have_resources_and_use_those_of_others() {
    let imports = r#"
        (import "wasi:io/poll@0.2.0" (instance $poll (export "pollable" (type (sub resource)))))
        (alias export $poll "pollable" (type $pollable))
        (import "acme:queue/client" (instance
            (export "pollable" (type (eq $pollable))) (export "queue" (type (sub resource))) (export "next" (func async))))
        (import "acme:queue/types" (instance (type (record (field "a" u8))) (export "r" (type (eq 0)))))
        (import "pollable" (type (eq $pollable)))
        (import "plain" (func))
        (import "wasi:cli/exit@0.2.0" (instance $called (export "exit" (func (param "status" (result)))) (export "f" (func))))"#;
    let world = World::new();
    assert_eq!(world.run(&command(imports, ""), |_| {}).code, 0);
    assert_eq!(
        reported(&world),
        "acme:queue/client, plain, wasi:cli/exit@0.2.0#f"
    );
}

#[test]
fn an_interface_that_the_host_links_but_does_not_name_is_out_of_reach() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    let mut options = WasmOptions::default();
    let interface = Interface::new(
        ["acme:shop/open@1.0.0"],
        |linker, _| {
            ["acme:shop/open@1.0.0", "acme:shop/secret@1.1.0"]
                .into_iter()
                .try_for_each(|name| {
                    linker.instance(name)?.func_wrap("f", |_, (): ()| {
                        Ok(_ = CALLS.fetch_add(1, Ordering::SeqCst))
                    })
                })
        },
        |_| (),
    );
    options.interfaces.push(interface.unrestricted());
    let world = World::with(options);
    let call = |name, instance| {
        world.run(&command(&importing(name), "(call $f)"), |spec| {
            spec.id.instance = instance;
        })
    };
    for (name, instance) in [
        "acme:shop/secret@1.1.0",
        "acme:shop/secret@1.0.0",
        "acme:shop/secret@1.2.0",
    ]
    .into_iter()
    .zip(1..)
    {
        let exit = call(name, instance);
        assert!(
            exit.message
                .is_some_and(|message| message.contains(&format!("missing import {name}#f"))),
            "{name}"
        );
    }
    assert_eq!(CALLS.load(Ordering::SeqCst), 0);
    assert_eq!(
        (
            call("acme:shop/open@1.0.0", 0).code,
            CALLS.load(Ordering::SeqCst)
        ),
        (0, 1)
    );
}

#[test]
fn only_an_image_that_changes_the_imports_causes_a_report() {
    let world = World::new();
    let import = |name: &str, text: &str| world.runtime.import(name, text.as_bytes()).unwrap();
    // Waits for a report of this many images, and returns how many reports came before it.
    let reports_before = |count: usize| {
        let size = |event: &RuntimeEvent| match event {
            RuntimeEvent::ImageImports(imports) => Some(imports.len()),
            _ => None,
        };
        let is_awaited = |event: &RuntimeEvent| (size(event) == Some(count)).then_some(());
        world.host.wait("ImageImports", is_awaited);
        let mut earlier = 0;
        world.host.wait("ImageImports", |event| {
            let found = is_awaited(event).map(|()| earlier);
            earlier += usize::from(size(event).is_some());
            found
        })
    };
    let needy = format!("(component {})", importing("acme:shop/stock@1.0.0"));
    import("first", &needy);
    assert_eq!(reports_before(1), 0);
    for number in 0..20 {
        import(&format!("plain:{number}"), "(module)");
    }
    import("second", &needy);
    assert_eq!(reports_before(2), 1);
    import("first", "(module)");
    assert!(world.runtime.remove("second").unwrap());
    assert!(reports_before(0) <= 3);
}
