//! Tests that start a whole cluster and then reach into the crates below `coracle`.

use std::sync::Arc;

use coracle::Cluster;
use coracle_member::member_set::MemberSet;
use coracle_server::http::HttpServer;

mod admin;
mod batches;
mod control_loop;
mod dashboard;
mod isolation;
mod join;
mod keyring;
mod metrics;
mod node;
mod requests;
mod routes;
mod settings;
mod shutdown;
mod signer;
mod start;
mod starting;
mod upload;
mod websocket;
mod workers;

/// The parts of a cluster that the public API hides.
trait Internals {
    fn member_set(&self) -> &MemberSet;

    fn server(&self) -> Arc<HttpServer> {
        self.member_set().server()
    }
}

impl Internals for Cluster {
    fn member_set(&self) -> &MemberSet {
        coracle::cli::member_set(self)
    }
}
