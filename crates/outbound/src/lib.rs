//! The one client for servers outside the cluster: registries, webhooks, the servers of guests, and
//! Redis.
//!
//! - [`Reach`] says where a tenant may make the member connect.
//! - [`Route`] resolves a name once, checks the addresses, and connects to those addresses or
//!   through the proxy of the environment.
//! - [`TlsClient`] verifies servers with the machine's CAs or with given ones, and explains a
//!   failed handshake.
//! - [`HttpClient`] sends requests over the three, and checks every redirect again.
//!
//! The crate knows no pods and no Services. The Dialer decides whether a name is outside the
//! cluster, and applies NetworkPolicies.

mod client;
mod proxy;
mod reach;
mod route;
mod tls;

pub use client::{HttpClient, HttpError, Request, Response};
pub use proxy::ProxyError;
pub use reach::{RESTRICTED, Reach, is_restricted};
pub use route::{ConnectError, Route, Scheme, lookup, tcp};
pub use tls::{
    Alpn, Authorities, BundleError, HandshakeError, IdentityError, Pem, TlsClient, Trust,
    certified_key, provider,
};

pub use rustls::sign::CertifiedKey;
