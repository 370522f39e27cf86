//! End to end: the real kubectl and real WebAssembly guests, against the binary or a cluster in
//! this process.
//!
//! The tests have their own runner (`harness/suite.rs`), which takes libtest's arguments. Each
//! module declares its tests and their requirements in a table. `tests/README.md` explains how to
//! write one.
//!
//! If the first argument is `endure`, the binary runs the hour-long endurance test (`endurance.rs`)
//! instead. If it is `small-machine`, it runs `resources/budgets/small_machine.rs`, and if it is
//! `owner`, the random sequences of commands in `owner.rs`.

use std::process::ExitCode;

mod api;
mod command_line;
mod data;
mod docker;
mod endurance;
mod guests;
mod guides;
mod harness;
mod images;
mod membership;
mod networking;
mod owner;
#[path = "../cluster/support/requests.rs"]
mod requests;
mod resources;
mod testing;
mod what_works_where;
mod workloads;

use resources::budgets::small_machine;

/// The tests that `cargo test --workspace` runs.
const SMOKE_TESTS: &[&str] = &[
    // Three laptops.
    "membership::machines::a_suspended_leader_is_replaced_and_follows_when_it_resumes",
    // A Rust host.
    "guests::shop::a_shop_that_starts_again_repeats_an_image_name_only_for_the_same_rule",
];

fn main() -> ExitCode {
    match std::env::args().nth(1).as_deref() {
        Some(endurance::COMMAND) => return endurance::run(),
        Some("python-plugin") => return guests::languages::python_plugin(),
        Some(owner::COMMAND) => return owner::run(),
        Some(small_machine::COMMAND) => return small_machine::run(),
        Some(what_works_where::COMMAND) => return what_works_where::run_column(),
        Some(filter) if filter.starts_with("any_laptop") => {
            return harness::run(&[guides::any_laptop::TESTS], None);
        }
        _ => {}
    }
    let subjects = [
        api::MODULES,
        command_line::MODULES,
        data::MODULES,
        docker::MODULES,
        guests::MODULES,
        guides::MODULES,
        images::MODULES,
        membership::MODULES,
        networking::MODULES,
        resources::MODULES,
        testing::MODULES,
        workloads::MODULES,
        &[what_works_where::TESTS, harness::mask::TESTS],
    ];
    harness::run(&subjects.concat(), Some(SMOKE_TESTS))
}
