//! The parts of HTTP that Coracle's clients, proxies and servers share.
//!
//! - [`client`] starts HTTP/1.1 or HTTP/2 on an open stream.
//! - [`pool`] keeps such connections for later requests.
//! - [`headers`] has the rules about headers: hop-by-hop headers, cookies, upgrades, gRPC.
//! - [`body`] has the boxed body of requests, and a workaround for hyper that streamed bodies need.
//! - [`buffers`] charges what a server holds for its clients to a pod or a Service.
//!
//! The crate opens no connections and knows nothing about TLS or Kubernetes.

pub mod body;
pub mod buffers;
pub mod client;
pub mod headers;
pub mod heads;
pub mod pool;
