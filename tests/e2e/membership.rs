//! Clusters of several members: joining, failing, recovering and upgrading.

pub(crate) mod backup;
pub(crate) mod disasters;
pub(crate) mod handover;
pub(crate) mod host_environment;
pub(crate) mod hosts;
pub(crate) mod kill_loop;
pub(crate) mod machines;
pub(crate) mod members;
pub(crate) mod releases;
pub(crate) mod revocation;
pub(crate) mod silence;
pub(crate) mod sleep;
pub(crate) mod stopping;
pub(crate) mod upgrade;
pub(crate) mod workers;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    backup::TESTS,
    disasters::TESTS,
    handover::TESTS,
    host_environment::TESTS,
    hosts::addresses::TESTS,
    hosts::outages::TESTS,
    hosts::restarts::TESTS,
    kill_loop::TESTS,
    machines::TESTS,
    members::TESTS,
    revocation::TESTS,
    silence::TESTS,
    sleep::TESTS,
    stopping::TESTS,
    releases::TESTS,
    upgrade::TESTS,
    workers::TESTS,
];
