//! The tools with which users test their own controllers and applications.

pub(crate) mod envtest;
pub(crate) mod faults;
pub(crate) mod replay;
pub(crate) mod search;
pub(crate) mod simulate;
pub(crate) mod simulate_bank;
pub(crate) mod simulate_examples;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    envtest::TESTS,
    faults::TESTS,
    replay::TESTS,
    search::TESTS,
    simulate::TESTS,
    simulate_bank::TESTS,
    simulate_examples::TESTS,
];
