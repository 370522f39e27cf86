//! The backtrace of a trap in a container's log.

use std::fmt::Write as _;
use std::process::Command;

use coracle_test_targets::needs_wasm_targets;

use crate::libraries::{running, wave};
use crate::support::{World, block_on, filler, spec};

/// Runs a program until it traps, and returns its log.
fn log_of(program: &[u8]) -> String {
    let world = World::new();
    world.runtime.import("guest", program).unwrap();
    let spec = spec("guest");
    let id = spec.id.clone();
    world.create(spec).unwrap();
    world.start(&id).unwrap();
    assert_eq!(world.exit(&id).code, 134);
    world.log(&id, "stderr")
}

/// Returns custom sections that place all of a module's code at `shop.c:42`. They are in DWARF 4.
fn debug_sections() -> String {
    // The start and the length of the code.
    const RANGE: &[u8] = b"\x01\0\0\0\xff\x3f\0\0";
    let with_length = |bytes: &[u8]| {
        let length = u32::try_from(bytes.len()).unwrap();
        [length.to_le_bytes().as_slice(), bytes].concat()
    };
    let abbreviations = [
        // 1 is a unit with a line table and a range.
        b"\x01\x11\x01\x10\x17\x11\x01\x12\x06\0\0".as_slice(),
        // 2 is a function with a range.
        b"\x02\x2e\x01\x11\x01\x12\x06\0\0\0",
    ]
    .concat();
    let unit = [
        b"\x04\0\0\0\0\0\x04".as_slice(),
        b"\x01\0\0\0\0",
        RANGE,
        b"\x02",
        RANGE,
        b"\0\0",
    ]
    .concat();
    let line_header = [
        // The usual parameters and opcodes, and no directories.
        b"\x01\x01\x01\xfb\x0e\x0d\0\x01\x01\x01\x01\0\0\0\x01\0\0\x01\0".as_slice(),
        b"shop.c\0\0\0\0\0",
    ]
    .concat();
    let line_table = [
        b"\x04\0".as_slice(),
        &with_length(&line_header),
        // Set the address, advance 41 lines, add a row, advance to the end, and end the sequence.
        b"\0\x05\x02\x01\0\0\0\x03\x29\x01\x02\xff\x7f\0\x01\x01",
    ]
    .concat();

    let mut text = String::new();
    for (name, bytes) in [
        (".debug_abbrev", abbreviations),
        (".debug_info", with_length(&unit)),
        (".debug_line", with_length(&line_table)),
    ] {
        write!(text, "(@custom {name:?} \"").unwrap();
        for byte in bytes {
            write!(text, "\\{byte:02x}").unwrap();
        }
        text.push_str("\")");
    }
    text
}

#[needs_wasm_targets]
#[test]
fn a_panic_shows_the_file_and_line_of_its_caller_first() {
    check_panic("wasm32-wasip1");
}

#[needs_wasm_targets]
#[test]
fn a_panic_in_a_component_shows_the_file_and_line_of_its_caller_first() {
    check_panic("wasm32-wasip2");
}

fn check_panic(target: &str) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/panics.rs");
    let directory = tempfile::tempdir().unwrap();
    let built = directory.path().join("panics.wasm");
    let status = Command::new("rustc")
        .args(["--target", target, "-g", source, "-o"])
        .arg(&built)
        .status();
    assert!(status.unwrap().success(), "the program does not build");

    let log = log_of(&std::fs::read(built).unwrap());
    let (_, backtrace) = log.split_once("wasm backtrace:").expect(&log);
    let (above, below) = backtrace.split_once("panics::parse_port").expect(&log);
    assert!(below.contains("panics.rs:9"), "{log}");
    assert!(above.contains("frames of the panic are omitted"), "{log}");
    assert!(
        !above.contains("panicking") && !above.contains("abort"),
        "{log}"
    );
    assert!(!log.contains("WASMTIME_BACKTRACE_DETAILS"), "{log}");
}

#[test]
fn each_failed_call_has_its_line_in_the_log_but_not_in_the_callers_error() {
    let library = format!(
        r#"(component
            (core module $other (func))
            (core module $m {} (func $fail (export "fail") unreachable))
            (core instance $i (instantiate $m))
            (func (export "fail") (canon lift (core func $i "fail"))))"#,
        debug_sections()
    );
    let world = World::new();
    let id = world.launch(&library, |_| ());
    for calls in 1..=2 {
        let error = block_on(wave(&running(&world), "fail()")).unwrap_err();
        let message = error.to_string();
        assert!(message.contains("!fail"), "{message}");
        assert!(!message.contains("shop.c"), "{message}");
        world.wait_for_log_times(&id, "stderr", "at shop.c:42", calls);
    }
}

#[test]
fn a_call_that_fails_during_the_lookup_for_another_has_its_line_too() {
    let library = format!(
        r#"(component
            (core module $m {} (func (export "one") unreachable) (func (export "two") unreachable))
            (core instance $i (instantiate $m))
            (func (export "one") (canon lift (core func $i "one")))
            (func (export "two") (canon lift (core func $i "two"))))"#,
        debug_sections()
    );
    let world = World::new();
    let id = world.launch(&library, |_| ());
    let library = running(&world);
    let both = futures_util::future::join(wave(&library, "one()"), wave(&library, "two()"));
    let (one, two) = block_on(both);
    assert!(one.is_err() && two.is_err());
    world.wait_for_log_times(&id, "stderr", "at shop.c:42", 2);
}

/// A line is looked up by its offset, and a command never leaves the code that it started on.
#[test]
fn quick_code_has_offsets_if_its_module_has_line_numbers() {
    let module = format!(
        r#"(module (@custom ".debug_line" "")
            (func (export "_start") unreachable)
            (func return {}))"#,
        filler()
    );
    let log = log_of(module.as_bytes());
    assert!(log.contains(" 0x"), "{log}");
    assert!(!log.contains("WASMTIME_BACKTRACE_DETAILS"), "{log}");
}
