//! Tests the binary's output, and that a seed gives the same run in any process.

#![expect(clippy::disallowed_types, reason = "the test runs a binary")]

use std::process::{Command, Output};

fn run(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_coracle-swarm"))
        .args(arguments)
        .output()
        .expect("the binary runs")
}

/// The printed digest covers every event, every stored byte and all container output.
#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_seed_is_the_same_run_in_two_processes() {
    for seed in ["5", "8"] {
        let first = run(&["--seed", seed]);
        let second = run(&["--seed", seed]);
        assert!(
            first.status.success(),
            "{}",
            String::from_utf8_lossy(&first.stderr)
        );
        assert_eq!(
            String::from_utf8_lossy(&first.stdout),
            String::from_utf8_lossy(&second.stdout)
        );
    }
}

#[test]
fn seeds_are_counted_and_their_rate_is_printed() {
    let output = run(&["--seeds", "2", "--steady"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("2 seeds,") && text.contains("virtual seconds"),
        "{text}"
    );
}

#[test]
fn the_swarm_of_volumes_runs_and_takes_only_its_own_mutations() {
    let output = run(&["--volumes", "--seeds", "2"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.starts_with("2 seeds: "),
        "{text}"
    );
    let foreign = run(&["--volumes", "--mutation", "SkippedFsync"]);
    assert_eq!(foreign.status.code(), Some(2));
}

#[test]
fn an_invalid_argument_prints_the_usage() {
    let output = run(&["--sedes", "2"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).starts_with("usage: coracle-swarm"));
}
