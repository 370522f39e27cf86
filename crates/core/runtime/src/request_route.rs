//! Lets a runtime pool its HTTP connections by endpoint, while the host chooses the endpoint of each
//! request.

use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use coracle_api::Uid;

use crate::{ByteStream, HttpConnectError, HttpConnection};

/// The other end of a connection. An address alone is not enough, because it may belong to another
/// pod later.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointKey {
    pub address: SocketAddr,
    /// The pod's node and uid.
    pub pod: Option<(String, Uid)>,
}

/// What the host knows about a connection that may be pooled.
pub trait EndpointConnection: fmt::Debug + Send + Sync {
    /// Returns the connection's endpoint, or `None` if the connection must not be reused.
    fn endpoint_key(&self) -> Option<&EndpointKey>;

    /// Whether the pod is about to exit. Its server may wait for idle connections to close.
    fn is_ending(&self) -> bool;
}

/// Reserves a pooled connection to an endpoint for a request. Returns `false` if there is none.
pub type ReservePooled = Box<dyn Fn(&EndpointKey) -> bool + Send + Sync>;

/// Counts a request as a call of its Service until it is dropped.
pub type CallGuard = Box<dyn Send + Sync>;

/// The connection for one request.
pub enum RequestRoute {
    /// The one that [`ReservePooled`] has reserved.
    Reserved(CallGuard),
    /// A new one to a pod of another member.
    Remote {
        stream: ByteStream,
        connection: Arc<dyn EndpointConnection>,
        call: CallGuard,
    },
    /// A new one to any other destination.
    Other(HttpConnection),
}

impl fmt::Debug for RequestRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reserved(_) => f.write_str("Reserved"),
            Self::Remote { connection, .. } => connection.fmt(f),
            Self::Other(connection) => connection.fmt(f),
        }
    }
}

/// A future that resolves to the connection for one request.
pub type RoutingRequest =
    Pin<Box<dyn Future<Output = Result<RequestRoute, HttpConnectError>> + Send>>;
