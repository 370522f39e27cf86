//! The files in `data` are complete logs of real guests on a node. `tests/e2e/guests/language_jobs.rs`
//! compiles and crashes more programs.

use super::*;

const RUST_ASSERT: &str = include_str!("data/rust-assert.txt");
const RUST_DEEP: &str = include_str!("data/rust-deep.txt");
const PYTHON_CHAIN: &str = include_str!("data/python-chain.txt");
const GO_NIL: &str = include_str!("data/go-nil.txt");
const C_WILD: &str = include_str!("data/c-wild.txt");

const ABORT: &str = "wasm trap: wasm `unreachable` instruction executed";
const MEMORY_FAULT: &str = "wasm trap: out of bounds memory access";

fn lines(log: &str) -> Vec<String> {
    log.lines().map(str::to_owned).collect()
}

#[test]
fn the_quote_of_an_abort_is_the_programs_error_and_not_the_backtrace() {
    let custom_exception = PYTHON_CHAIN.replace("RuntimeError", "app.Unset");
    for (log, expected) in [
        (
            RUST_ASSERT,
            "assertion `left == right` failed left: 1 right: 7 (a panic at crash.rs:6:21)",
        ),
        (PYTHON_CHAIN, "RuntimeError: no configuration"),
        (custom_exception.as_str(), "app.Unset: no configuration"),
    ] {
        let quote = before_trap(&lines(log)).unwrap();
        assert_eq!(quote.text, expected);
        assert!(quote.explains(ABORT));
    }
}

#[test]
fn a_panic_of_several_lines_is_quoted_from_its_beginning() {
    let table = format!("bad input:{}", "\nrow".repeat(2 * RECENT_MAX));
    for (message, expected) in [
        ("\nDB_URL is not set", "DB_URL is not set"),
        (
            "invalid configuration\n\nCaused by:\n    no port",
            "invalid configuration Caused by: no port",
        ),
        (
            "cannot read a.toml\nsee the error guide",
            "cannot read a.toml see the error guide",
        ),
        (table.as_str(), "bad input: row row"),
    ] {
        let log = RUST_ASSERT.replace(
            "assertion `left == right` failed\n  left: 1\n right: 7",
            message,
        );
        assert_eq!(
            before_trap(&lines(&log)).unwrap().text,
            format!("{expected} (a panic at crash.rs:6:21)")
        );
    }
}

#[test]
fn no_output_explains_a_memory_fault() {
    let without_line_feed = C_WILD.replace("starting\n", "starting");
    for (log, expected) in [
        (RUST_DEEP, "warning: an earlier connection failed, retrying"),
        (C_WILD, "starting"),
        (without_line_feed.as_str(), "starting"),
    ] {
        let quote = before_trap(&lines(log)).unwrap();
        assert_eq!(quote.text, expected);
        assert!(!quote.explains(MEMORY_FAULT));
    }
    assert_eq!(before_trap(&lines(&C_WILD.replace("starting\n", ""))), None);
}

#[test]
fn the_quote_of_an_exit_is_the_error_and_not_its_stack() {
    let quoted = |log: &str| before_exit(&lines(log)).map(|quote| quote.text);
    assert_eq!(
        quoted(GO_NIL).unwrap(),
        "panic: runtime error: invalid memory address or nil pointer dereference"
    );
    assert_eq!(
        quoted("Error: refused\n    at onError (a.js:1)\n\nNode.js v22").unwrap(),
        "Error: refused"
    );
    assert_eq!(
        quoted("thread 'main' panicked at a.rs:1:\nno port\nnote: run with").unwrap(),
        "no port (a panic at a.rs:1)"
    );
    assert_eq!(
        quoted(&format!(
            "error: once\n{}bye",
            "serving\n".repeat(RECENT_MAX)
        ))
        .unwrap(),
        "bye"
    );
    assert_eq!(quoted(" \n"), None);
}

#[test]
fn an_excerpt_shows_the_panic_and_the_trap_however_long_the_backtrace_is() {
    let shown = excerpt(&lines(RUST_ASSERT));
    assert_eq!(shown.len(), SHOWN_MAX);
    assert!(
        shown.contains(&" right: 7".to_owned()) && shown.contains(&"...".to_owned()),
        "{shown:#?}"
    );
    assert_eq!(shown.last().unwrap().trim(), ABORT);
    assert_eq!(excerpt(&lines(C_WILD)), lines(C_WILD));
}
