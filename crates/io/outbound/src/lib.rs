//! The one client for servers outside the cluster: registries, webhooks, the servers of guests, and
//! Redis.
//!
//! - [`AddressScope`] defines which addresses a tenant may make the member connect to.
//! - [`Route`] resolves a name once, checks the addresses, and connects to them directly or through
//!   the environment's proxy.
//! - [`TlsClient`] verifies servers with the host's CAs or given ones, and explains failed
//!   handshakes.
//! - [`HttpClient`] builds on these three to send requests, and checks every redirect again.
//!
//! This crate knows nothing about pods or Services. The Dialer decides whether a name is outside
//! the cluster, and applies NetworkPolicies.

mod client;
mod proxy;
#[cfg(feature = "redis")]
pub mod redis;
mod route;
mod scope;
mod tls;

pub use client::{HttpClient, HttpError, Request, Response};
pub use proxy::ProxyError;
pub use route::{ConnectError, Route, Scheme, lookup, tcp};
pub use scope::{AddressScope, RESTRICTED, is_restricted};
pub use tls::{
    Alpn, BundleError, CaCertificates, HandshakeError, IdentityError, NoProvider, Pem, TlsClient,
    Trust, certified_key, provider, try_provider,
};

pub use rustls::sign::CertifiedKey;
