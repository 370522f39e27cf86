//! The guides, followed step by step.

pub(crate) mod any_laptop;
pub(crate) mod commands;
pub(crate) mod guide;
pub(crate) mod guide_on_three;
pub(crate) mod releasing;
pub(crate) mod shell_guides;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    any_laptop::QUICK_TESTS,
    commands::TESTS,
    guide::TESTS,
    guide_on_three::TESTS,
    releasing::TESTS,
    shell_guides::TESTS,
];
