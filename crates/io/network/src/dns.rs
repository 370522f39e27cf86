//! The cluster's DNS. Names in the cluster's domain are answered from the view, and all others by
//! the host's resolvers.
//!
//! Every node runs its own DNS. Wasm pods query it in-process and other pods over UDP and TCP, but
//! the same code answers both.

use std::net::IpAddr;

use coracle_api::ObjectKey;
use coracle_api::resources::SERVICES;

#[cfg(feature = "daemon")]
mod answer;
pub(crate) mod compose;
#[cfg(feature = "daemon")]
mod message;
#[cfg(feature = "daemon")]
pub mod multicast;
pub(crate) mod names;
#[cfg(feature = "daemon")]
mod server;
#[cfg(feature = "daemon")]
mod upstream;
#[cfg(feature = "daemon")]
mod zone;

#[cfg(all(feature = "daemon", target_os = "linux"))]
pub(crate) use answer::answer;
#[cfg(feature = "daemon")]
pub(crate) use answer::connect;
#[cfg(all(feature = "daemon", target_os = "linux"))]
pub(crate) use message::Transport;
#[cfg(feature = "daemon")]
pub use server::Server;
#[cfg(all(feature = "daemon", target_os = "linux"))]
pub(crate) use server::serve_datagrams;
#[cfg(feature = "daemon")]
pub use upstream::Upstream;

/// The Service through which pods reach the DNS server.
pub(crate) fn service() -> ObjectKey {
    ObjectKey::new(SERVICES, "kube-system", "kube-dns")
}

/// The address at which containers reach the DNS server, which is that of the `kube-dns` Service.
pub fn address(view: &coracle_store::View) -> Option<IpAddr> {
    crate::dialer::service(view, &service())?.address()
}

/// A connection to the DNS server in a build that does not include one. The connection is already
/// closed.
///
/// Guests that resolve names through WASI never get here, because the Dialer answers them.
#[cfg(not(feature = "daemon"))]
pub(crate) fn connect(
    _plane: &std::sync::Arc<crate::DataPlane>,
    _client: coracle_runtime::budget::Owner,
) -> coracle_runtime::ByteStream {
    use tokio_util::compat::TokioAsyncReadCompatExt as _;

    tracing::warn!("a pod sent a DNS query, but Coracle was built without the feature `daemon`");
    let (closed, _) = tokio::io::duplex(1);
    Box::pin(closed.compat())
}

/// The port of DNS.
pub(crate) const PORT: u16 = 53;
/// The UDP port of multicast DNS, by which clients find the cluster and members find each other.
pub const MULTICAST_PORT: u16 = 5353;
