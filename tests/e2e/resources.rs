//! Machines that run short of memory or disk space.

pub(crate) mod budgets;
pub(crate) mod disk;
pub(crate) mod pressure;
pub(crate) mod small_members;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    budgets::TESTS,
    disk::TESTS,
    pressure::TESTS,
    small_members::TESTS,
];
