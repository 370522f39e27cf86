//! The cluster's DNS: names of the cluster's domain are answered out of the view, others by the
//! machine's resolvers.
//!
//! Every node answers for itself: its Wasm pods ask in the process, others over UDP and TCP.
//! Answers come from the same code.

use std::net::IpAddr;

use coracle_api::ObjectKey;
use coracle_api::resources::SERVICES;

mod answer;
mod message;
pub(crate) mod names;
mod server;
mod upstream;
mod zone;

#[cfg(target_os = "linux")]
pub(crate) use answer::answer;
pub(crate) use answer::connect;
#[cfg(target_os = "linux")]
pub(crate) use message::Transport;
pub use server::Server;
#[cfg(target_os = "linux")]
pub(crate) use server::serve_datagrams;
pub use upstream::Upstream;

/// The Service by which pods find the DNS.
pub(crate) fn service() -> ObjectKey {
    ObjectKey::new(SERVICES, "kube-system", "kube-dns")
}

/// The address at which containers find the DNS: that of the Service `kube-dns`.
pub fn address(view: &coracle_store::View) -> Option<IpAddr> {
    crate::dialer::service(view, &service())?.address()
}

/// The port of DNS.
pub(crate) const PORT: u16 = 53;
