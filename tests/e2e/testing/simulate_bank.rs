//! `coracle simulate` finds each bug that is planted in `examples/bank`, and none in the correct
//! version.

use std::fs;
use std::sync::OnceLock;

use crate::harness::{Advice, CommandOutput, User, built_example, program};
use crate::tests;

tests! {
    only_the_fault_for_the_busiest_replica_is_injected: [WasmTargets, Busy],
    the_correct_bank_survives_every_kind_of_fault: [WasmTargets, Busy],
    a_partition_reveals_the_lost_update: [WasmTargets, Busy],
    a_crash_reveals_the_missing_fsync: [WasmTargets, Busy],
    latency_reveals_the_retry_that_is_not_idempotent: [WasmTargets, Busy],
    clock_skew_reveals_the_lease_that_trusts_the_clock: [WasmTargets, Busy],
}

const BANK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/bank");
/// The directory in which the example's `images.txt` expects the program.
pub(crate) const RELEASE: &str = "target/wasm32-wasip2/release";

/// Returns the example's program. It is built once per test process.
fn bank() -> &'static [u8] {
    static PROGRAM: OnceLock<Vec<u8>> = OnceLock::new();
    PROGRAM.get_or_init(|| built_example("bank", "bank.wasm"))
}

/// Returns a user whose directory has these files of the example, and the program.
fn user_with(files: &[&str]) -> User {
    let user = User::new();
    for directory in ["bugs", RELEASE] {
        fs::create_dir_all(user.path(directory)).expect("a directory is created");
    }
    for file in files {
        fs::copy(format!("{BANK}/{file}"), user.path(file)).expect("the example has the file");
    }
    fs::write(user.path(RELEASE).join("bank.wasm"), bank()).expect("a file is written");
    user
}

/// Runs `coracle simulate`. Without optimizations, it may need more than the harness's timeout for
/// a command.
pub(crate) fn simulate(user: &User, options: &str) -> CommandOutput {
    let output = program(user.directory())
        .arg("simulate")
        .args(options.split_whitespace())
        .current_dir(user.directory())
        .output()
        .expect("coracle runs");
    CommandOutput {
        command: format!("coracle simulate {options}"),
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Checks that a bug stays hidden without faults, that this kind of fault reveals it, and that the
/// replay prints the same report.
fn check_is_found(bug: &str, kind: &str) {
    let file = format!("bugs/{bug}.yaml");
    let user = user_with(&["app.yaml", "images.txt", &file]);
    // With the right kind, many seeds fail. Early faults keep the failing runs short.
    let faults = format!("--faults {kind} --duration 4s --seeds 30");
    let options = format!("-f {file} -f app.yaml --check job/verify --logs {faults}");
    let found = simulate(&user, &format!("{options} --report run.html"));
    assert_eq!(found.code, Some(1), "{found:?}");
    let verdict = found.stdout.lines().next().unwrap_or_default();
    assert!(
        verdict.contains("fails: job/verify exited with 1: \"balance is "),
        "{found:?}"
    );
    // Seed 0 is the run without faults.
    assert!(!verdict.starts_with("seed 0 "), "{found:?}");
    assert!(!found.stdout.contains("plan: no faults"), "{found:?}");

    assert!(found.stdout.contains("\" from verify-"), "{found:?}");
    let page = fs::read_to_string(user.path("run.html")).expect("there is a report");
    for part in [">db-2<", "balance is ", "<div class=\"message\"", ">FAULT "] {
        assert!(page.contains(part), "the page lacks {part}");
    }

    let replay = Advice::at(&found.stdout, "coracle simulate");
    let replayed = simulate(&user, &replay.arguments()[1..].join(" "));
    assert_eq!(replayed.code, Some(1), "{replayed:?}");
    assert!(replayed.stdout == found.stdout, "{found:?}\n{replayed:?}");
}

fn the_correct_bank_survives_every_kind_of_fault() {
    let user = user_with(&["app.yaml", "images.txt"]);
    let options = "-f app.yaml --check job/verify --seeds 12";
    let report = simulate(&user, options).ok();
    assert!(report.starts_with("12 seeds pass, with "), "{report}");
    assert!(!report.contains("a message was lost: never"), "{report}");
}

fn only_the_fault_for_the_busiest_replica_is_injected() {
    let user = user_with(&["app.yaml", "images.txt"]);
    // With this partition, `db-1` has to take part in every round.
    let plan = "partition db-0 from db-2 at 0s for 9s
        pause db-0 at 8s if db-0 is busiest for 1s
        pause db-1 at 8s if db-1 is busiest for 1s
        pause db-2 at 8s if db-2 is busiest for 1s";
    let mut words = vec!["simulate", "-f", "app.yaml", "--check", "job/verify"];
    words.extend(["--seed", "1", "--logs", "--plan", plan]);
    let report = user.coracle(&words).ok();
    assert!(
        report.starts_with("seed 1 passes, with 2 faults"),
        "{report}"
    );
    assert!(report.contains("> pause db-1"), "{report}");
}

fn a_partition_reveals_the_lost_update() {
    check_is_found("lost-update", "partition");
}

fn a_crash_reveals_the_missing_fsync() {
    check_is_found("no-fsync", "crash");
}

fn latency_reveals_the_retry_that_is_not_idempotent() {
    check_is_found("retry", "latency");
}

fn clock_skew_reveals_the_lease_that_trusts_the_clock() {
    check_is_found("lease", "clock-skew");
}
