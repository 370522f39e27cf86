//! The shared state of the data plane, and the traits that the driver implements.

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use coracle_api::{Request, Response, Uid};
use coracle_base::{Now, Rng};
use coracle_runtime::{Connecting, Runtime};
use coracle_store::View;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Range;
use crate::dialer::{Addresses, PodPort, Turns};
use crate::scale_to_zero::Scaler;
use crate::traffic::Traffic;

/// The data plane of one member. The driver makes one for each member.
#[derive(Debug)]
pub struct DataPlane {
    /// The name of the member's node, whether or not the node runs pods.
    pub node: String,
    /// The state, as the member has applied it.
    pub views: watch::Receiver<View>,
    /// Whether the member leads.
    pub leads: watch::Receiver<bool>,
    /// The addresses of pods.
    pub pod_range: Range,
    /// The addresses of Services.
    pub service_range: Range,
    /// Where the API server listens, for clients of the Service `default/kubernetes`; `None` where
    /// it has no socket.
    pub api_address: Option<SocketAddr>,
    /// The ways to pods.
    pub pods: Arc<dyn Pods>,
    /// The API server of the member.
    pub api: Arc<dyn Api>,
    /// The order in which endpoints of Services are tried.
    pub turns: Turns,
    /// Services and nodes by their addresses.
    pub addresses: Addresses,
    /// The counters of connections to Services.
    pub traffic: Arc<Traffic>,
    /// The held connections, and the Deployments that they start.
    pub scaler: Scaler,
    /// The resolvers for names outside the cluster.
    #[cfg(feature = "daemon")]
    pub upstream: crate::dns::Upstream,
    /// Cancelled when the member stops: everything that is served here ends.
    pub shutdown: CancellationToken,
}

impl DataPlane {
    /// The newest view.
    pub(crate) fn view(&self) -> View {
        self.views.borrow().clone()
    }

    /// Whether an address belongs to the pods or Services, so that it must not be looked for
    /// outside.
    pub(crate) fn is_in_cluster(&self, address: IpAddr) -> bool {
        self.pod_range.contains(address) || self.service_range.contains(address)
    }
}

/// Reaches pods through the runtimes of this process, and through other members.
pub trait Pods: Debug + Send + Sync {
    /// The runtime of a node of this process.
    fn runtime(&self, node: &str) -> Option<Arc<dyn Runtime>>;

    /// The node and the uid of the pod of this process that has an address.
    fn pod_at(&self, address: IpAddr) -> Option<(String, Uid)>;

    /// The address of a pod of this process, which the pod's status has only later.
    fn address_of(&self, pod: &Uid) -> Option<IpAddr>;

    /// Whether a node belongs to a member on another machine.
    fn is_elsewhere(&self, node: &str) -> bool;

    /// Whether a node belongs to a member on another machine that does not answer at the moment.
    fn is_silent(&self, node: &str) -> bool;

    /// Opens a connection to a port of a pod on another machine; `None` where the pod's node
    /// belongs to no other member.
    fn dial(&self, to: &PodPort) -> Option<Connecting>;

    /// A connection to the API server of another member. `None`: this member serves the API itself.
    fn dial_api_server(&self) -> Option<Connecting> {
        None
    }

    /// Sends an encoded call to the member of a node on another machine, once. `None` where the
    /// node belongs to no other member.
    fn call(
        &self,
        node: &str,
        request: Bytes,
    ) -> Option<BoxFuture<'static, Result<Bytes, Unanswered>>> {
        let _ = (node, request);
        None
    }
}

/// Why another member has not answered a call. Each text names the cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// The call has not left this member.
    NotSent(String),
    /// The other member may have run the call.
    Lost(String),
}

/// A pending response of the API server.
pub type Responding = Pin<Box<dyn Future<Output = Response> + Send>>;

/// The API server of a member, and the services that its clients need.
pub trait Api: Debug + Send + Sync {
    /// The time of the cluster.
    fn now(&self) -> Now;

    /// A generator for one task.
    fn fork_rng(&self) -> Rng;

    /// The addresses at which the members listen, as far as this member knows them.
    fn member_addresses(&self) -> Vec<SocketAddr>;

    /// Answers a request of the user that the request names. It must be one that ends in a whole
    /// response.
    fn respond(&self, request: Request) -> Responding;
}

/// Which member serves ports of the machine, where several members of one process would want the
/// same ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opens {
    /// This member, always.
    Always,
    /// This member while it leads.
    WhileLeading,
}
