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

#[needs_wasm_targets]
#[test]
fn reads_and_writes_through_one_handle_share_a_position() {
    let world = world();
    let steps = [
        ("alternate:/tmp/a", "11bb22"),
        ("alternate-with-seek:/tmp/a", "11bb22"),
        ("shuffle:/tmp/a", "ok"),
    ];
    for program in ["wasi1", "wasi2"] {
        check(&world, program, "alternates", &[], &steps);
    }
}

/// The node cannot tell this from a read at the end of the file. If a new toolchain fails this test,
/// update "File positions" in the guests' reference, and Rust's page.
#[needs_wasm_targets]
#[test]
fn wasi_libc_still_reads_nothing_from_a_file_that_it_appends_to_on_wasi_2() {
    let world = world();
    for (program, read) in [("wasi1", "+"), ("wasi2", "")] {
        let steps = [("append:/tmp/a", "ok"), ("read-journal:/tmp/a", read)];
        check(&world, program, "journal", &[], &steps);
    }
}
