//! Long runs against real members, which `design/testing.md` describes. Each takes its own
//! arguments, as in `cargo test --workspace --test stress -- endure --for 3m`.

use std::io::Write as _;
use std::process::ExitCode;

use coracle_test_support as harness;

mod endurance;
mod owner;
mod small_machine;

fn main() -> ExitCode {
    match std::env::args().nth(1).as_deref() {
        Some(endurance::COMMAND) => endurance::run(),
        Some(owner::COMMAND) => owner::run(),
        Some(small_machine::COMMAND) => small_machine::run(),
        _ => {
            let runs = [endurance::COMMAND, owner::COMMAND, small_machine::COMMAND].join(", ");
            let _ = writeln!(std::io::stderr(), "error: name one of these runs: {runs}");
            ExitCode::FAILURE
        }
    }
}
