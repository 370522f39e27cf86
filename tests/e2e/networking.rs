//! How clients reach pods, and how pods reach each other.

pub(crate) mod bridges;
pub(crate) mod dns;
pub(crate) mod grpc;
pub(crate) mod guest_sockets;
pub(crate) mod held;
pub(crate) mod host_network;
pub(crate) mod network;
pub(crate) mod services;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    bridges::TESTS,
    dns::TESTS,
    grpc::TESTS,
    guest_sockets::TESTS,
    held::TESTS,
    host_network::TESTS,
    network::TESTS,
    services::TESTS,
];
