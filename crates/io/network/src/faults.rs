//! The network faults of a cluster under virtual time. The Dialer passes every connection, flow of
//! datagrams and call between two parties through [`NetworkFaults`].
//!
//! | decides, without IO or a clock | carries it out |
//! | --- | --- |
//! | `rules`: which faults apply to a route, and every random choice | this module |
//! | `tcp`: what each end of a connection sees, and when | `stream`, and `call` on top of it |
//! | `udp`: which datagrams arrive, and when | `flow` |

mod call;
mod flow;
mod rules;
mod stream;
mod tcp;
mod udp;

use std::sync::Arc;
use std::time::Duration;

use coracle_base::{Instant, Rng};
use coracle_runtime::activity::ActivityFeed;
use coracle_runtime::{
    ByteStream, Connecting, FaultId, FaultTarget, Link, OpenError, ResetFlag, WorkloadFault,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{sleep, sleep_until};

pub use call::{CallConnection, MessageLost};
pub use rules::link_of;
pub(crate) use rules::{Party, Path};
use rules::{Route, Rules, Side};
use stream::{OpenStreams, Stream};

/// How often a client sends its first packet before it gives up. The pause starts at a second and
/// doubles, which adds up to 127 seconds, as on Linux.
const CONNECT_ATTEMPTS: u32 = 7;

/// The faults of the network that the members of one process share.
#[derive(Debug)]
pub struct NetworkFaults {
    /// A stream locks this while it holds its own lock, so never do the reverse.
    rules: Mutex<Rules>,
    streams: OpenStreams,
    origin: tokio::time::Instant,
    /// The cluster's async runtime. A test may cut a link from outside it.
    tasks: Handle,
}

impl NetworkFaults {
    /// Creates a network without faults. Call this within the cluster's async runtime.
    pub fn new(rng: Rng, activity: ActivityFeed) -> Self {
        Self {
            rules: Mutex::new(Rules::new(rng, activity)),
            streams: OpenStreams::default(),
            origin: tokio::time::Instant::now(),
            tasks: Handle::current(),
        }
    }

    /// Applies a fault that has a [link](link_of) to all traffic, including open connections.
    pub fn inject(&self, id: FaultId, fault: &WorkloadFault) {
        self.rules.lock().add(id, fault.clone());
        for stream in self.streams.all() {
            let path = stream.path();
            match fault {
                WorkloadFault::Reset(link) if path.route(Side::Client).is_on(link) => {
                    stream.change(tcp::Connection::reset);
                }
                WorkloadFault::Silence(link) => {
                    for sender in Side::BOTH {
                        if path.route(sender).is_on(link) {
                            stream.change(|connection| connection.silence(sender));
                        }
                    }
                }
                _ => stream.follow_rules(),
            }
        }
    }

    pub fn heal(&self, id: FaultId) {
        self.rules.lock().remove(id);
        self.rules_changed();
    }

    /// Cuts a link until it is repaired. Unlike faults, several cuts of one link don't add up.
    pub fn cut(&self, link: Link) {
        self.rules.lock().cut(link);
        self.rules_changed();
    }

    pub fn repair(&self, link: &Link) {
        self.rules.lock().repair(link);
        self.rules_changed();
    }

    /// Returns whether nothing gets from one node itself to another.
    pub fn is_cut_between_nodes(&self, from: &str, to: &str) -> bool {
        let route = Route {
            from: &Party::Node(from.to_owned()),
            to: &Party::Node(to.to_owned()),
        };
        self.rules.lock().is_cut(route)
    }

    /// Makes the target's end of each open connection disappear without a close.
    pub fn abandon_connections(&self, target: &FaultTarget) {
        for stream in self.streams.all() {
            for side in Side::BOTH {
                if stream.path().party(side).is_in(target) {
                    stream.change(|connection| connection.crash(side));
                }
            }
        }
    }

    /// Records that a pod runs, so that it answers with a reset on its abandoned connections.
    pub(crate) fn pod_started(&self, pod: &FaultTarget) {
        for stream in self.streams.all() {
            for side in Side::BOTH {
                if stream.path().party(side).is_in(pod) && stream.is_down(side) {
                    stream.change(|connection| connection.restart(side));
                }
            }
        }
    }

    /// Opens a TCP connection. `open` runs when the client's first packet reaches the server.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        path: Path,
        open: impl FnOnce(ResetFlag) -> Connecting,
    ) -> Result<ByteStream, OpenError> {
        self.reach_server(&path).await?;
        let reset = ResetFlag::default();
        let opened = open(reset.clone()).await;
        let answer_delay = self.rules.lock().delay(path.route(Side::Server));
        // Track the connection now, because a fault may hit it while the answer is on its way.
        let client = opened.map(|server| Stream::open(self, path, server, reset).client());
        wait(answer_delay).await;
        client
    }

    /// Waits until the client's first packet has arrived over a path that works both ways.
    async fn reach_server(&self, path: &Path) -> Result<(), OpenError> {
        for attempt in 0..CONNECT_ATTEMPTS {
            if self.is_passable(path) {
                let delay = self.rules.lock().delay(path.route(Side::Client));
                wait(delay).await;
                // A partition may have begun while the packet was in flight.
                if self.is_passable(path) {
                    return Ok(());
                }
            }
            sleep(Duration::from_secs(1 << attempt)).await;
        }
        Err(OpenError::timed_out(format!(
            "dial tcp {}: connect: connection timed out",
            path.server
        )))
    }

    fn is_passable(&self, path: &Path) -> bool {
        let rules = self.rules.lock();
        !rules.is_cut(path.route(Side::Client)) && !rules.is_cut(path.route(Side::Server))
    }

    fn rules_changed(&self) {
        for stream in self.streams.all() {
            stream.follow_rules();
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _entered = self.tasks.enter();
        coracle_os::task::spawn(task);
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.origin.elapsed()
    }

    fn on_tokio(&self, instant: Instant) -> tokio::time::Instant {
        self.origin + Duration::from_nanos(instant.as_nanos())
    }

    /// Waits until an instant, or forever if there is none.
    async fn wake_at(&self, due: Option<Instant>) {
        match due {
            Some(due) => sleep_until(self.on_tokio(due)).await,
            None => std::future::pending().await,
        }
    }
}

async fn wait(delay: Duration) {
    // A timer may take up to a millisecond even for no delay.
    if !delay.is_zero() {
        sleep(delay).await;
    }
}
