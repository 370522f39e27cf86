//! WebAssembly programs from real toolchains.

pub(crate) mod language_jobs;
pub(crate) mod languages;
pub(crate) mod observability;
pub(crate) mod shop;
pub(crate) mod spin;
pub(crate) mod terminals;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    language_jobs::TESTS,
    languages::TESTS,
    observability::TESTS,
    shop::TESTS,
    spin::TESTS,
    terminals::TESTS,
];
