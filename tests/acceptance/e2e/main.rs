//! The acceptance tests that use other programs. They have the runner of `tests/e2e`, which can
//! ignore a test when Docker Engine or curl is missing.

use std::process::ExitCode;

mod behaviors;
mod readme;
#[path = "../../cluster/support/requests.rs"]
mod requests;
#[path = "../../cluster/support/waiting.rs"]
#[expect(dead_code, reason = "this program shares only the deadline")]
mod waiting;

#[path = "../../e2e/harness"]
#[expect(dead_code, reason = "`tests/e2e` uses all of it")]
mod harness {
    pub(crate) mod address;
    mod cgroup;
    mod concurrency;
    pub(crate) mod docker;
    pub(crate) mod guest;
    pub(crate) mod kubectl;
    mod names;
    mod needs;
    mod panics;
    mod suite;

    use cgroup::MemoryCgroup;
    pub(crate) use needs::Need;
    pub(crate) use suite::{Test, run};
}

fn main() -> ExitCode {
    harness::run(&[behaviors::TESTS, readme::TESTS], None)
}
