//! Connections that the node opens for a guest, for interfaces whose protocol it speaks itself.

use std::sync::Arc;

use coracle_runtime::{ByteStream, Destination, HttpConnectError, OpenError};
use tokio_util::task::AbortOnDropHandle;

use crate::wasi::outgoing::HOST_MAX;
use crate::wasi::sockets::GuestNetwork;

/// A server to connect to.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The protocol's URL scheme, such as `redis`, for an application's router.
    pub scheme: &'static str,
    /// A name, or an address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// Whether the node speaks TLS, with the pod's CAs and client certificate.
    pub is_tls: bool,
}

/// Why a [`Connector`] opened no connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The pod's allowed hosts or the application's router forbid the server. The container's log
    /// says which.
    #[error("the host is not allowed")]
    Denied,
    /// The dial or the TLS handshake failed.
    #[error(transparent)]
    Failed(#[from] HttpConnectError),
}

/// Opens connections as a container. They follow the same rules as its sockets: the allowed hosts,
/// NetworkPolicies, and the limit on file descriptors.
#[derive(Clone, Debug)]
pub struct Connector(pub(crate) GuestNetwork);

impl Connector {
    /// Opens a TCP connection. The caller must limit the time, and the number of connections.
    ///
    /// # Errors
    ///
    /// Fails if the server is not allowed, cannot be reached, or is not trusted.
    pub async fn connect(&self, to: &Endpoint) -> Result<ByteStream, ConnectError> {
        let net = &self.0;
        let hosts = &net.platform.hosts;
        // The pod's list of allowed hosts does not apply to its own addresses.
        let is_allowed = to.host.len() <= HOST_MAX
            && hosts.router_allows_protocol(to.scheme, &to.host, to.port)
            && (net.is_own(&to.host) || hosts.allows_connection(&to.host, to.port));
        if !is_allowed {
            return Err(ConnectError::Denied);
        }
        let destination = Destination {
            host: to.host.clone(),
            port: to.port,
        };
        let is_tls = to.is_tls;
        let host = Arc::clone(net.host());
        let pod = net.uid().clone();
        let files = net.pod.files.clone();
        // The connection must belong to the I/O runtime, because a guest's thread may block or exit.
        let dialing = net.io.spawn(async move {
            let descriptor = files.acquire().map_err(OpenError::from)?;
            let stream = host.connect_stream(&pod, destination, is_tls).await?;
            Ok::<_, HttpConnectError>(descriptor.attach(stream))
        });
        let dialed = AbortOnDropHandle::new(dialing)
            .await
            .map_err(|error| HttpConnectError::from(OpenError::other(error.to_string())))?;
        Ok(dialed?)
    }
}
