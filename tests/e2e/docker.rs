//! Containers on Docker Engine.

pub(crate) mod container_abuse;
pub(crate) mod container_data;
pub(crate) mod containers;
pub(crate) mod engines;
pub(crate) mod mixed_pods;
pub(crate) mod moving_in;
pub(crate) mod neighbors;
pub(crate) mod pod_features;
pub(crate) mod stopping;
pub(crate) mod without_root;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    container_abuse::TESTS,
    container_data::TESTS,
    containers::TESTS,
    engines::TESTS,
    mixed_pods::TESTS,
    moving_in::TESTS,
    neighbors::TESTS,
    pod_features::TESTS,
    stopping::TESTS,
    without_root::TESTS,
];
