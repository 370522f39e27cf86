//! The Kubernetes API and whole manifests, as kubectl and curl see them.

pub(crate) mod access;
pub(crate) mod audit;
pub(crate) mod bad_input;
pub(crate) mod extensions;
pub(crate) mod kubectl_apply;
pub(crate) mod manifests;
pub(crate) mod top;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    access::TESTS,
    audit::TESTS,
    bad_input::TESTS,
    extensions::TESTS,
    kubectl_apply::TESTS,
    manifests::TESTS,
    top::TESTS,
];
