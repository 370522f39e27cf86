//! End to end: the real kubectl and real WebAssembly guests, against the binary or a cluster in
//! this process.
//!
//! The tests have their own runner (`harness/suite.rs`), which takes libtest's arguments. Each
//! module declares its tests and their requirements in a table. `tests/README.md` explains how to
//! write one.
//!
//! If the first argument is `endure`, the binary runs the hour-long endurance test (`endurance.rs`)
//! instead. If it is `small-machine`, it runs `budgets/small_machine.rs`.

use std::process::ExitCode;

mod access;
mod audit;
mod backup;
mod bad_input;
mod behaviors;
mod bridges;
mod budgets;
mod cli;
mod commands;
mod compose;
mod container_abuse;
mod containers;
mod dashboard;
mod develop;
mod diagnosis;
mod disasters;
mod disk;
mod dns;
mod endurance;
mod engines;
mod envtest;
mod everyday;
mod extensions;
mod faults;
mod functions;
#[cfg(target_os = "linux")]
mod fuse;
mod graceful;
mod grpc;
mod guest_sockets;
mod guide;
mod guide_on_three;
mod harness;
mod host_environment;
mod host_network;
mod hosts;
mod image_copies;
mod key_values;
mod kill_loop;
mod kubectl_apply;
mod language_jobs;
mod languages;
mod local_images;
mod machines;
mod manifests;
mod members;
mod mixed_pods;
mod network;
mod observability;
mod outbound;
mod pod_features;
mod pods;
mod pressure;
mod registry;
mod replay;
mod replicated_backups;
mod replicated_claims;
mod revocation;
mod rollout;
mod scale_to_zero;
mod search;
mod services;
mod sessions;
mod shell_guides;
mod shop;
mod simulate;
mod simulate_bank;
mod simulate_examples;
mod small_members;
mod spin;
mod sqlite;
mod starts;
mod storage;
mod terminals;
mod top;
mod upgrade;
mod volume_moves;
mod without_root;
mod workers;

/// The tests that a plain `cargo test` runs: one for each use of Coracle that the README lists.
const SMOKE_TESTS: &[&str] = &[
    // Three laptops.
    "machines::a_suspended_leader_is_replaced_and_follows_when_it_resumes",
    // A Rust host.
    "shop::a_shop_that_starts_again_repeats_an_image_name_only_for_the_same_rule",
    // YAML over HTTP.
    "manifests::the_curl_lines_of_the_readme_apply_and_delete_a_file",
    // A cluster inside a test.
    "behaviors::pods_behave_on_the_scripted_runtime",
];

fn main() -> ExitCode {
    match std::env::args().nth(1).as_deref() {
        Some(endurance::COMMAND) => return endurance::run(),
        Some(budgets::small_machine::COMMAND) => return budgets::small_machine::run(),
        _ => {}
    }
    let modules = [
        access::TESTS,
        audit::TESTS,
        backup::TESTS,
        bad_input::TESTS,
        behaviors::TESTS,
        bridges::TESTS,
        budgets::TESTS,
        cli::TESTS,
        commands::TESTS,
        compose::TESTS,
        container_abuse::TESTS,
        containers::TESTS,
        dashboard::TESTS,
        develop::TESTS,
        diagnosis::TESTS,
        disasters::TESTS,
        disk::TESTS,
        engines::TESTS,
        envtest::TESTS,
        everyday::TESTS,
        extensions::TESTS,
        faults::TESTS,
        functions::TESTS,
        #[cfg(target_os = "linux")]
        fuse::TESTS,
        graceful::TESTS,
        grpc::TESTS,
        guest_sockets::TESTS,
        guide::TESTS,
        guide_on_three::TESTS,
        harness::mask::TESTS,
        host_network::TESTS,
        hosts::TESTS,
        key_values::TESTS,
        kill_loop::TESTS,
        kubectl_apply::TESTS,
        language_jobs::TESTS,
        languages::TESTS,
        image_copies::TESTS,
        local_images::TESTS,
        machines::TESTS,
        manifests::TESTS,
        members::TESTS,
        mixed_pods::TESTS,
        dns::TESTS,
        network::TESTS,
        observability::TESTS,
        outbound::TESTS,
        pod_features::TESTS,
        pods::TESTS,
        pressure::TESTS,
        registry::TESTS,
        replay::TESTS,
        replicated_backups::TESTS,
        replicated_claims::TESTS,
        rollout::TESTS,
        scale_to_zero::TESTS,
        search::TESTS,
        services::TESTS,
        sessions::TESTS,
        shell_guides::TESTS,
        shop::TESTS,
        simulate::TESTS,
        simulate_bank::TESTS,
        simulate_examples::TESTS,
        small_members::TESTS,
        spin::TESTS,
        sqlite::TESTS,
        starts::TESTS,
        storage::TESTS,
        volume_moves::TESTS,
        workers::TESTS,
        terminals::TESTS,
        host_environment::TESTS,
        revocation::TESTS,
        top::TESTS,
        upgrade::TESTS,
        without_root::TESTS,
    ];
    harness::run(&modules, SMOKE_TESTS)
}
