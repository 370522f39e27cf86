//! Checks the paths between this process and a container, in which a helper runs the probes.
//!
//! A dropped packet looks like a busy machine. So a failure takes several attempts in a row, each
//! with twice the time of the last.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{NETWORK_POLICIES, PODS};
use coracle_api::{Object, ObjectKey};
use coracle_runtime::ByteStream;
use coracle_store::View;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{Instant, sleep_until, timeout};

use super::bridge_filter::{self, Unfiltered};
use super::privileged::{Helper, HostCommand, Privileged};
use super::{CHECK_INTERVAL, HELD_BY_ANOTHER, HELD_IN_PART};
use crate::{Range, dialer, dns};

/// The time limits of the attempts that must all fail. They outlast the repair of lost rules.
const ATTEMPT_SECONDS: [u64; 5] = [1, 2, 4, 8, 16];
/// Accepting all redirected traffic opens no other port to containers, and none to other machines.
const INPUT_REMEDY: &str = "a firewall probably drops it; put `iifname \"coracle*\" ct status dnat accept` first in its input chain, \
    as in `sudo nft insert rule inet filter input iifname 'coracle*' ct status dnat accept`";

/// Why containers cannot use the cluster's network.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The message of the node's condition.
    #[error("{0}")]
    NotRouted(String),
    #[error("a container does not reach {target} ({cause}): {INPUT_REMEDY}")]
    Blocked {
        target: &'static str,
        cause: io::Error,
    },
    #[error(
        "the node does not reach a container ({cause}); a firewall must allow output to the bridge, as with \
         `sudo iptables -I OUTPUT -o coracle+ -j ACCEPT`, and `ip route get {address}` must name the bridge"
    )]
    Unreachable { address: Ipv4Addr, cause: io::Error },
    #[error("{error}; or a route is in the way: {routes}")]
    BesideRoutes { error: Box<Self>, routes: String },
}

/// A step of the check that runs in the container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Probe {
    /// Listen for a while. The reply is the port.
    Listen,
    /// Query a DNS server over UDP.
    Resolve(SocketAddr),
    /// Open a TCP connection.
    Connect(SocketAddr),
}

impl Probe {
    pub(super) async fn run(self, limit: Duration) -> io::Result<String> {
        match self {
            Self::Listen => {
                let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
                let port = listener.local_addr()?.port();
                coracle_os::task::spawn(
                    async move { drop(timeout(limit, listener.accept()).await) },
                );
                return Ok(port.to_string());
            }
            Self::Resolve(server) => timeout(limit, resolve(server)).await??,
            Self::Connect(to) => drop(timeout(limit, TcpStream::connect(to)).await??),
        }
        Ok(String::new())
    }
}

/// Asks for a record that the node has itself, even without a majority or an upstream resolver.
async fn resolve(server: SocketAddr) -> io::Result<()> {
    let name = Name::from_ascii(dns::names::CLUSTER_DOMAIN).map_err(io::Error::other)?;
    let mut query = Message::query();
    query.add_query(Query::query(name, RecordType::SOA));
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(server).await?;
    socket
        .send(&query.to_vec().map_err(io::Error::other)?)
        .await?;
    let mut reply = [0; 512];
    let length = socket.recv(&mut reply).await?;
    let reply = Message::from_vec(&reply[..length]).map_err(io::Error::other)?;
    if reply.answers.is_empty() {
        return Err(io::Error::other("another server answers"));
    }
    Ok(())
}

/// Returns the other pods of a pod's node that are on its bridge, or may be soon.
fn neighbors<'a>(
    view: &'a View,
    pod: &'a Object,
    bridge: Range,
) -> impl Iterator<Item = &'a Arc<Object>> {
    let of_node = view.indexed(&PODS, "spec.nodeName", pod.attribute("spec.nodeName"));
    of_node.filter(move |other| {
        let address = other.attribute("status.podIP").parse().ok();
        other.key() != pod.key()
            && !matches!(other.attribute("status.phase"), "Succeeded" | "Failed")
            && address.is_none_or(|address| bridge.contains(address))
    })
}

/// The check of one node.
#[derive(Clone, Debug)]
pub struct ContainerCheck {
    pub privileged: Arc<Privileged>,
    /// The address of the DNS Service. Its TCP port stands for all Services.
    pub dns: Option<IpAddr>,
    /// The pods with a policy that have started on a bridge without a filter.
    pub unfiltered: Arc<Mutex<BTreeSet<ObjectKey>>>,
}

impl ContainerCheck {
    /// Makes sure that the policies between a new pod and its neighbors apply on their bridge.
    ///
    /// # Errors
    ///
    /// Fails if they cannot, and would deny something there. The pod must not start then.
    pub async fn protect(
        &self,
        view: &View,
        pod: &ObjectKey,
        bridge: Range,
    ) -> Result<(), Unfiltered> {
        // A pod that the view lacks comes from a checkpoint, and may have policies.
        let Some(object) = view.object(pod) else {
            return bridge_filter::ensure(&self.privileged, &[bridge]).await;
        };
        if view.count(&NETWORK_POLICIES, None) == 0 || bridge_filter::is_on_for_all() {
            return Ok(());
        }
        let has_policy = dialer::about(view, object).next().is_some();
        if !has_policy && !self.has_separate_neighbor(view, object, bridge) {
            return Ok(());
        }
        let Err(error) = bridge_filter::ensure(&self.privileged, &[bridge]).await else {
            return Ok(());
        };
        let mut unfiltered = self.unfiltered.lock();
        let mut others = neighbors(view, object, bridge);
        if !has_policy || others.any(|other| dialer::separates(view, object, other)) {
            return Err(error);
        }
        unfiltered.retain(|pod| view.object(pod).is_some());
        unfiltered.insert(pod.clone());
        Ok(())
    }

    /// Whether a pod that has already started must be kept apart from this one. One that has not
    /// started does not count, because it is the one to wait.
    fn has_separate_neighbor(&self, view: &View, pod: &Arc<Object>, bridge: Range) -> bool {
        let unfiltered = self.unfiltered.lock();
        neighbors(view, pod, bridge).any(|other| {
            let has_started =
                other.attribute("status.phase") == "Running" || unfiltered.contains(other.key());
            has_started && dialer::separates(view, pod, other)
        })
    }

    /// Repeats the check with the helper in the container at `address`, until that helper exits.
    /// Without one, the verdicts only say whether the rules are in place.
    pub fn verdicts(
        self,
        helper: Option<ByteStream>,
        address: Ipv4Addr,
    ) -> BoxStream<'static, Result<(), CheckError>> {
        let starting = async move {
            let helper = if let Some(stream) = helper {
                Some(Helper::in_container(stream).await?)
            } else {
                tracing::warn!(
                    "no helper runs on the bridge, so the node cannot notice a firewall that blocks containers"
                );
                None
            };
            let prober = Prober {
                check: self,
                helper,
                address,
                schedule: Schedule::new(),
            };
            Some(stream::unfold(prober, |mut prober| async move {
                Some((prober.next_verdict().await?, prober))
            }))
        };
        stream::once(starting)
            .filter_map(std::future::ready)
            .flatten()
            .boxed()
    }
}

/// When to make the next attempt, and how long it may take.
struct Schedule {
    failures: usize,
    next: Instant,
}

impl Schedule {
    fn new() -> Self {
        Self {
            failures: 0,
            next: Instant::now(),
        }
    }

    /// Waits for an attempt's turn, and returns its time limit.
    async fn begin(&mut self) -> Duration {
        sleep_until(self.next).await;
        let limit = Duration::from_secs(ATTEMPT_SECONDS[self.failures]);
        // An attempt that is refused at once uses up its time too.
        self.next = Instant::now() + limit;
        limit
    }

    /// Returns whether an attempt's outcome is a verdict.
    fn finish(&mut self, has_passed: bool) -> bool {
        let is_last = self.failures + 1 == ATTEMPT_SECONDS.len();
        if has_passed {
            self.failures = 0;
            self.next = Instant::now() + CHECK_INTERVAL;
        } else if !is_last {
            self.failures += 1;
        }
        has_passed || is_last
    }
}

struct Prober {
    check: ContainerCheck,
    helper: Option<Helper>,
    address: Ipv4Addr,
    schedule: Schedule,
}

impl Prober {
    async fn next_verdict(&mut self) -> Option<Result<(), CheckError>> {
        loop {
            let limit = self.schedule.begin().await;
            let outcome = self.attempt(limit).await;
            if self.helper.as_ref().is_some_and(Helper::has_exited) {
                return None;
            }
            if self.schedule.finish(outcome.is_ok()) {
                return Some(outcome);
            }
        }
    }

    async fn attempt(&self, limit: Duration) -> Result<(), CheckError> {
        // This comes first because it also keeps the helper from exiting as idle.
        let reached = self.reach_container(limit).await;
        let mut conditions = self.check.privileged.condition.subscribe();
        let _ = conditions.wait_for(Option::is_some).await.is_ok();
        let Some(condition) = conditions.borrow().clone() else {
            return reached;
        };
        // The other process may be a member of this cluster, which routes for both.
        let may_be_shared = condition.reason == HELD_BY_ANOTHER && self.helper.is_some();
        if !condition.holds && !may_be_shared {
            return Err(CheckError::NotRouted(condition.message));
        }
        let outcome = match reached {
            Ok(()) => self.reach_cluster(limit).await,
            failed => failed,
        };
        outcome.map_err(|error| match condition.reason {
            HELD_BY_ANOTHER => CheckError::NotRouted(condition.message),
            HELD_IN_PART => CheckError::BesideRoutes {
                error: Box::new(error),
                routes: condition.message,
            },
            _ => error,
        })
    }

    async fn reach_container(&self, limit: Duration) -> Result<(), CheckError> {
        let Some(helper) = &self.helper else {
            return Ok(());
        };
        let address = self.address;
        let connecting = async {
            let port = helper
                .execute(HostCommand::Probe(Probe::Listen, limit))
                .await?;
            let port: u16 = port.parse().map_err(io::Error::other)?;
            Probe::Connect((address, port).into())
                .run(limit)
                .await
                .map(drop)
        };
        connecting
            .await
            .map_err(|cause| CheckError::Unreachable { address, cause })
    }

    async fn reach_cluster(&self, limit: Duration) -> Result<(), CheckError> {
        let (Some(helper), Some(server)) = (&self.helper, self.check.dns) else {
            return Ok(());
        };
        let server = SocketAddr::new(server, dns::PORT);
        for (target, probe) in [
            ("the cluster's DNS", Probe::Resolve(server)),
            ("Services", Probe::Connect(server)),
        ] {
            let probed = helper.execute(HostCommand::Probe(probe, limit)).await;
            probed.map_err(|cause| CheckError::Blocked { target, cause })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_is_a_verdict_only_after_it_has_outlasted_the_repair_of_rules() {
        let mut schedule = Schedule::new();
        for _ in 0..2 {
            let began = schedule.next;
            let mut verdicts = Vec::new();
            for _ in ATTEMPT_SECONDS {
                schedule.begin().await;
                verdicts.push(schedule.finish(false));
            }
            assert_eq!(verdicts, [false, false, false, false, true]);
            assert!(began.elapsed() > CHECK_INTERVAL);
            assert!(schedule.finish(true), "one success is enough");
        }
    }
}
