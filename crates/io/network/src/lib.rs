//! A member's data plane: every route to a pod, a Service or an Ingress.
//!
//! The [`dialer`] finds the endpoint behind a name or an address and opens the connection. Machine
//! ports ([`services`]), Ingresses (`ingress`), the cluster's DNS ([`dns`]), the host's network
//! (`host_network`) and clients of the API server ([`tunnel`]) use it. All of them work over one
//! [`DataPlane`].
//!
//! This crate reads cluster state from views, and writes only status and Events, through the API.
//! It knows nothing about consensus, the API server's handlers or the peer transport. The driver
//! provides those through [`Pods`] and [`Api`].
//!
//! The parts that serve clients outside the process need the feature `daemon`: the ports of
//! Services, Ingresses, the DNS server and the host's network.

#![cfg_attr(
    not(feature = "daemon"),
    allow(
        dead_code,
        unused_imports,
        reason = "the Dialer shares its modules with the servers"
    )
)]

pub mod accept;
mod buffers;
pub mod copy;
pub mod dialer;
pub mod dns;

pub mod exposure;
pub mod extension;
mod failover;
pub mod faults;
mod framing;
pub mod guest_http;
#[cfg(all(feature = "daemon", target_os = "linux"))]
pub mod host_network;
#[cfg(feature = "daemon")]
pub mod ingress;
mod plane;
mod range;
mod reporter;
mod reserved;
pub mod scale_to_zero;
mod secrets;
pub mod services;
#[cfg(test)]
mod testing;
pub mod traffic;
pub mod tunnel;
mod unread;

pub use buffers::ServiceBuffers;
pub use plane::{Api, CallFailure, DataPlane, ListenPolicy, Pods, ResponseFuture};
pub use range::Range;
pub use reporter::Reporter;
pub use unread::{HandlerBody, discard_unread};
