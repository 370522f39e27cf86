//! The binary's everyday commands, and its dashboard.

pub(crate) mod advice;
pub(crate) mod cli;
pub(crate) mod compose;
pub(crate) mod dashboard;
pub(crate) mod defaults;
pub(crate) mod develop;
pub(crate) mod diagnosis;
pub(crate) mod everyday;
pub(crate) mod mistakes;
pub(crate) mod service;
pub(crate) mod starts;
pub(crate) mod verdict;
pub(crate) mod waits;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    advice::TESTS,
    advice::containers::TESTS,
    advice::machine::TESTS,
    advice::repairs::TESTS,
    advice::workloads::TESTS,
    cli::TESTS,
    compose::TESTS,
    dashboard::TESTS,
    defaults::TESTS,
    develop::TESTS,
    diagnosis::TESTS,
    everyday::TESTS,
    mistakes::TESTS,
    service::TESTS,
    starts::TESTS,
    verdict::TESTS,
    waits::TESTS,
];
