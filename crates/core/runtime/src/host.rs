//! What a runtime may ask of the node that hosts it.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;

use coracle_api::Uid;
use coracle_base::Timestamp;

use crate::barrier::Barrier;
use crate::{
    Connecting, ConnectingHttp, ConnectingStream, ContainerId, DatabaseError, DatabaseHost,
    Destination, FaultTarget, KeyValueCall, KeyValueFuture, LogStream, Login, OpenError, OpenPort,
    ReservePooled, RoutingRequest, RuntimeError, RuntimeEvent, budget,
};

/// A future that completes when the faults of a machine change.
pub type FaultChange = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The maximum number of concurrent name lookups that a node's pods make in the machine's resolver.
/// Each blocks a thread of the async runtime, which therefore needs this many spare threads.
pub const LOOKUPS_MAX: u64 = 64;

/// A pending name lookup, which yields at least one address on success.
pub type Resolving = Pin<Box<dyn Future<Output = Result<Vec<IpAddr>, OpenError>> + Send>>;

/// A pending lookup of registry logins.
pub type LoginsFuture = Pin<Box<dyn Future<Output = Vec<Login>> + Send>>;

/// The host of a runtime. This is the driver, which delivers events to the agent, stores logs and
/// opens connections for guests.
pub trait RuntimeHost: fmt::Debug + Send + Sync {
    /// Reports an event.
    fn event(&self, event: RuntimeEvent);

    /// Returns the budgets that the runtime shares with the rest of the process. A runtime asks
    /// once for each budget.
    fn budgets(&self) -> budget::Budgets;

    /// Stores a container's output, which need not consist of whole lines.
    fn log(&self, container: &ContainerId, stream: LogStream, bytes: &[u8]);

    /// Like [`Self::log`], but with the time when the output was written. The last line may be
    /// incomplete.
    fn log_at(&self, container: &ContainerId, stream: LogStream, at: Timestamp, bytes: &[u8]);

    /// Reports that some of a container's output before this time may never reach the host.
    fn log_lost(&self, container: &ContainerId, before: Timestamp);

    /// Whether a client must get all output of a pod's containers.
    fn awaits_log_reader(&self, _pod: &Uid) -> bool {
        false
    }

    /// Whether a client that must get all of a container's output has room for more. Otherwise,
    /// this wakes `waker` later, and a runtime that can should make the container wait until then.
    fn has_log_room(&self, _container: &ContainerId, _waker: &std::task::Waker) -> bool {
        true
    }

    /// Returns the time of a stream's last stored output. The runtime resumes an adopted
    /// container's log from there.
    fn logged_until(&self, container: &ContainerId, stream: LogStream) -> Option<Timestamp>;

    /// Opens a TCP connection for a pod's guest. The host's dialer decides where it goes.
    fn connect(&self, from: &Uid, to: Destination) -> Connecting;

    /// Opens a connection for a guest's HTTP requests. With `is_tls`, the host handles TLS and
    /// verifies the server.
    fn connect_http(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingHttp;

    /// Like [`Self::connect_http`], for one request without TLS. If the host chooses a pod of
    /// another member, it asks `reserve` for a pooled connection before it opens one.
    fn route_request(&self, from: &Uid, to: Destination, reserve: ReservePooled) -> RoutingRequest;

    /// Like [`Self::connect_http`], for another protocol. It never goes through a proxy.
    fn connect_stream(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingStream;

    /// Returns the registry logins of the user who runs the node. The runtime only asks when it has
    /// to pull, and tries them after the pod's own.
    fn logins(&self, image: &str) -> LoginsFuture;

    /// Performs a guest's call on one of the key-value buckets of the pod's ServiceAccount. A read
    /// sees every write that was acknowledged before its barrier, anywhere in the cluster.
    fn key_value(
        &self,
        from: &Uid,
        bucket: &str,
        call: KeyValueCall,
        barrier: Barrier,
    ) -> KeyValueFuture;

    /// Returns the node's access to SQLite databases.
    ///
    /// # Errors
    ///
    /// Fails with the reason if the node cannot provide databases.
    fn databases(&self) -> Result<std::sync::Arc<dyn DatabaseHost>, DatabaseError>;

    /// Checks that a pod may import these host interfaces, whose names include their versions.
    ///
    /// # Errors
    ///
    /// Returns a message for the container's status.
    fn check_imports(&self, pod: &Uid, interfaces: &[String]) -> Result<(), RuntimeError>;

    /// Opens a channel for a guest's UDP datagrams from its local `port`, framed as for
    /// [`crate::StreamSpec::Datagrams`].
    fn datagrams(&self, from: &Uid, port: u16, to: SocketAddr) -> Connecting;

    /// Resolves a name for a pod's guest.
    fn resolve(&self, from: &Uid, name: &str) -> Resolving;

    /// Opens a TCP or UDP port for a guest in another runtime's sandbox. The host delivers clients
    /// through [`crate::Runtime::open`] or [`crate::Runtime::serve`]. Port 0 picks a free port.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be bound, because the port is in use or the network does not
    /// exist here.
    fn open_port(&self, pod: &Uid, at: SocketAddr, datagrams: bool) -> std::io::Result<OpenPort>;

    /// Reports that a pod's sandbox has exited, so other runtimes' containers in it have lost their
    /// network.
    fn network_lost(&self, pod: &Uid);

    /// Returns `None` if a pod's guests may run. Otherwise a fault has paused the pod or its node,
    /// and the runtime asks again when the future completes. It only asks under virtual time.
    fn paused(&self, pod: &FaultTarget) -> Option<FaultChange>;

    /// Returns how far faults have set the wall clock of a pod's guests ahead, or back if the
    /// number is negative. The runtime only asks under virtual time.
    fn clock_skew_millis(&self, pod: &FaultTarget) -> i64;

    /// Reports that a guest has set a timer or a timeout of this length. It matters only under
    /// virtual time.
    fn timer_set(&self, length: std::time::Duration);
}
