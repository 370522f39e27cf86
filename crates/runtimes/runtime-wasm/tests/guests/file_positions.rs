//! The position in an open file, for Rust programs on WASI 0.1 and 0.2.

use coracle_test_targets::needs_wasm_targets;

use crate::mounts::{check, world};

#[needs_wasm_targets]
#[test]
fn a_reader_at_the_end_of_a_file_sees_what_is_appended_later() {
    let world = world();
    let steps = [
        ("append:/tmp/log", "ok"),
        ("hold:/tmp/log", "ok"),
        ("read-held:/tmp/log", "+"),
        ("read-held:/tmp/log", ""),
        ("append:/tmp/log", "ok"),
        ("read-held:/tmp/log", "+"),
    ];
    for program in ["wasi1", "wasi2"] {
        check(&world, program, "follows", &[], &steps);
    }
}

/// If a new toolchain fails this test, update "File positions" in the guests' reference, and Rust's
/// page.
#[needs_wasm_targets]
#[test]
fn wasi_libc_still_loses_the_position_on_wasi_2_and_the_node_warns_once() {
    let world = world();
    let right = [
        ("alternate:/tmp/a", "11bb22"),
        ("read-journal:/tmp/a", "11bb22"),
    ];
    check(&world, "wasi1", "right", &[], &right);
    let remedy = [("alternate-with-seek:/tmp/a", "11bb22")];
    check(&world, "wasi2", "remedy", &[], &remedy);
    let wrong = [
        ("alternate:/tmp/a", "1122cc"),
        ("alternate:/tmp/b", "1122cc"),
        ("read-journal:/tmp/a", ""),
    ];
    check(&world, "wasi2", "wrong", &[], &wrong);
    assert_eq!(world.host.misplaced_writes(), ["wasi2-wrong"]);
}
