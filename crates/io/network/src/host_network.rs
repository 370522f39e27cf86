//! Routes the host and its containers to Services and remote pods, if this process may change the
//! host's network.
//!
//! An nftables table redirects cluster traffic to sockets of this process, which passes it to the
//! Dialer. Routes direct the pod, Service and overflow ranges to this host. Coracle owns the table
//! and the routes, restores them if another program removes them, and deletes them on exit. If the
//! Dialer chooses a container on the client's own bridge, the kernel carries the connection instead.
//!
//! Only one process per network namespace can do this. Any other reports a node condition and
//! otherwise works normally. The process itself needs no privileges, because a helper can change
//! the network on its behalf ([`Privileged`]).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::overflow;
use coracle_api::resources::{NODES, PODS, SERVICES};
use coracle_api::well_known::HOST_NETWORK_CONDITION;
use coracle_api::{Fields, Method, ObjectKey, Request, Revision, UserInfo};
use coracle_base::Collect as _;
use coracle_store::View;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::dialer::{Protocol, Service};
use crate::reserved::ReservedPorts;
use crate::{DataPlane, Range};

mod bridge_filter;
mod check;
mod forwarding;
mod host_ports;
mod netlink;
mod passed_socket;
mod policy_rules;
mod privileged;
mod queue;
mod redirected;
mod ruleset;
pub mod shared_address;
mod source;
mod tools;
mod tracking;

pub use bridge_filter::Unfiltered;
pub use check::{CheckError, ContainerCheck};
use host_ports::ClosedPorts;
use policy_rules::Unenforced;
use privileged::HostCommand;
pub use privileged::{HelperError, Helpers, PrivilegeError, Privileged, Starting, run_helper};
use redirected::{Handshakes, Sockets};
use ruleset::{Plan, ruleset};
pub use source::SourceNat;

/// The interval between checks that the rules and routes still exist.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before the next attempt to take the host's network.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The name of the abstract socket that serves as a lock. Only one process per network namespace
/// can bind it, and the kernel releases it when that process exits.
const LOCK: &[u8] = b"coracle-host-network";
/// The condition's reason if neither this process nor a helper may change the network.
const UNPRIVILEGED: &str = "NoPrivilege";
/// The maximum number of UDP Service ports with a dedicated socket. The rest share one.
const KNOWN_MAX: usize = 1024;
/// The reasons of the node's condition that explain a failed check of containers.
const HELD_BY_ANOTHER: &str = "HeldByAnotherProcess";
const HELD_IN_PART: &str = "HeldInPart";
/// The maximum number of other programs' routes that the condition names.
const NAMED_ROUTES_MAX: usize = 3;

/// The node's condition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    /// Whether this process routes the host's network.
    holds: bool,
    reason: &'static str,
    message: String,
}

/// Why the host's network is unavailable, as the reason and message of the node condition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Refusal(&'static str, String);

/// Routes the host's network until the member stops. On failure it reports a node condition and
/// retries.
pub fn hold(plane: Arc<DataPlane>, privileged: Arc<Privileged>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let unenforced = Unenforced::new(&plane);
        let mut host = HostNetwork {
            plane,
            privileged,
            known: BTreeMap::new(),
            reported: None,
            unenforced,
        };
        host.run().await;
    })
}

/// Runs on a member that has containers but leaves the host's network alone. Reports unenforced
/// NetworkPolicies in Events until the member stops.
pub fn stay_disabled(plane: Arc<DataPlane>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut unenforced = Unenforced::new(&plane);
        let mut views = plane.views.clone();
        loop {
            let view = views.borrow_and_update().clone();
            let seen = policy_rules::changes(&view);
            unenforced
                .report(&view, "host network routing is disabled")
                .await;
            drop(view);
            tokio::select! {
                changed = views.wake_when(move |view| policy_rules::changes(view) != seen) => if changed.is_err() { return },
                () = plane.shutdown.cancelled() => return,
            }
        }
    })
}

#[derive(Debug)]
struct HostNetwork {
    plane: Arc<DataPlane>,
    /// The process or helper that changes the network.
    privileged: Arc<Privileged>,
    /// The local ports that receive datagrams for destinations with a dedicated socket.
    known: Known,
    /// The condition that was last written to the node.
    reported: Option<Condition>,
    unenforced: Unenforced,
}

impl HostNetwork {
    async fn run(&mut self) {
        let shutdown = self.plane.shutdown.clone();
        let privileged = Arc::clone(&self.privileged);
        let mut conditions = privileged.condition.subscribe();
        conditions.mark_changed();
        // Only one member of this process manages the network. While the others wait for their
        // turn, they copy its condition to their own nodes.
        let _holder = loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                holder = privileged.holder.lock() => break holder,
                _ = tokio::time::timeout(RETRY_AFTER, conditions.changed()) => {}
            }
            let Some(condition) = conditions.borrow().clone() else {
                continue;
            };
            if condition.holds {
                self.filter_bridges().await;
            } else {
                let view = self.plane.view();
                self.unenforced.report(&view, &condition.message).await;
            }
            self.write_condition(condition).await;
        };
        loop {
            let Err(Refusal(reason, message)) = self.try_hold().await else {
                return;
            };
            let view = self.plane.view();
            self.unenforced.report(&view, &message).await;
            drop(view);
            self.report(false, reason, message).await;
            tokio::select! {
                () = tokio::time::sleep(RETRY_AFTER) => {}
                () = shutdown.cancelled() => return,
            }
        }
    }

    /// Acquires and manages the host's network. Returns `Ok` when the member stops.
    async fn try_hold(&mut self) -> Result<(), Refusal> {
        // Test the lock first, to avoid starting a helper for nothing. Then release it, so that a
        // process without a working helper does not hold it.
        drop(acquire()?);
        let privileged = Arc::clone(&self.privileged);
        let shutdown = self.plane.shutdown.clone();
        let reporting = async {
            tokio::time::sleep(privileged::SLOW_START).await;
            let message = "the member is waiting for Docker Engine, which is slow to start the \
                           helper that routes containers and this machine to Services";
            self.report(false, "HelperStarting", message.into()).await;
            std::future::pending::<!>().await
        };
        let ready = tokio::select! {
            ready = privileged.ready() => ready,
            () = shutdown.cancelled() => return Ok(()),
            never = reporting => match never {},
        };
        ready.map_err(|error| Refusal(UNPRIVILEGED, error.to_string()))?;
        let _lock = acquire()?;
        let held = self.hold().await;
        if held.is_ok() {
            // After a failure, the helper is kept for the next attempt, or exits by itself.
            self.privileged.rest().await;
        }
        held
    }

    /// Serves redirected traffic, and removes the rules and routes afterward. Returns `Ok` when the
    /// member stops.
    async fn hold(&mut self) -> Result<(), Refusal> {
        let failed = |error: io::Error| Refusal("RulesFailed", error.to_string());
        let sockets = Sockets::open().map_err(failed)?;
        let ports = sockets.ports().map_err(failed)?;
        let closed = self.plane.shutdown.child_token();
        let _guard = closed.clone().drop_guard();
        let plane = Arc::clone(&self.plane);
        let handshakes = Arc::default();
        coracle_os::task::spawn(sockets.serve(
            plane,
            Arc::clone(&self.privileged),
            Arc::clone(&handshakes),
            closed.clone(),
        ));
        let result = self.maintain(ports, &handshakes, &closed).await;
        for order in ranges(&self.plane)
            .into_iter()
            .map(HostCommand::RemoveRoute)
            .chain([HostCommand::Remove])
        {
            if let Err(error) = self.privileged.execute(order).await {
                tracing::debug!(%error, "cannot remove some rules or routes of the host network");
            }
        }
        result
    }

    /// Installs the rules and routes, and reapplies them when they disappear or the cluster
    /// changes.
    async fn maintain(
        &mut self,
        ports: [u16; 3],
        handshakes: &Arc<Handshakes>,
        closed: &CancellationToken,
    ) -> Result<(), Refusal> {
        let failed = |error: io::Error| Refusal("RulesFailed", error.to_string());
        let mut views = self.plane.views.clone();
        let mut unknown_networks = self.plane.exposure.closed.subscribe();
        let mut applied: Option<(Plan, String)> = None;
        let mut verdicts: Option<JoinHandle<()>> = None;
        let mut queues = Ok(());
        let mut check = Instant::now();
        loop {
            let view = views.borrow_and_update().clone();
            let seen = changes(&view);
            let closes_ports = !unknown_networks.borrow_and_update().is_empty();
            let pods_seen = view.last_change(&PODS);
            let is_outdated = move |view: &View| {
                changes(view) != seen || (closes_ports && view.last_change(&PODS) != pods_seen)
            };
            self.follow(&view).map_err(failed)?;
            let mut plan = plan(&self.plane, &view, ports, &self.known);
            drop(view);
            self.filter_bridges().await;
            let routes = tools::routes().await.map_err(failed)?;
            let foreign = tools::foreign_routes(&routes, &plan.cluster, &plan.bridges);
            plan.neighbors = foreign.iter().map(|route| route.to).collect();
            // A more specific route wins by itself, but an equal one would be replaced or hidden.
            let taken: Vec<Range> = plan
                .cluster
                .extract_if(.., |range| plan.neighbors.contains(range))
                .collect();
            for range in taken {
                if tools::are_routed(&routes, &[range]) {
                    let removal = self.privileged.execute(HostCommand::RemoveRoute(range));
                    removal.await.map_err(failed)?;
                }
            }
            // Comparing with the listing taken after the last apply detects changes by other
            // programs.
            let is_there = match &applied {
                Some((was, listed)) if *was == plan => self
                    .privileged
                    .execute(HostCommand::List)
                    .await
                    .is_ok_and(|now| now == *listed),
                _ => false,
            };
            if !is_there {
                if applied.as_ref().is_some_and(|(was, _)| *was == plan) {
                    tracing::warn!("the table inet coracle was modified externally; restoring it");
                }
                self.privileged
                    .execute(HostCommand::Apply(ruleset(&plan)))
                    .await
                    .map_err(failed)?;
                applied = Some((
                    plan.clone(),
                    self.privileged
                        .execute(HostCommand::List)
                        .await
                        .map_err(failed)?,
                ));
            }
            if !tools::are_routed(&routes, &plan.cluster) {
                for range in &plan.cluster {
                    self.privileged
                        .execute(HostCommand::AddRoute(*range))
                        .await
                        .map_err(failed)?;
                }
            }
            if Instant::now() >= check {
                queues = self
                    .privileged
                    .execute(HostCommand::AddQueueRules)
                    .await
                    .map(drop);
                if queues.is_ok() && verdicts.as_ref().is_none_or(JoinHandle::is_finished) {
                    let task = Arc::clone(handshakes).follow(
                        Arc::clone(&self.plane),
                        &self.privileged,
                        closed.clone(),
                    );
                    queues = task.await.map(|task| verdicts = Some(task));
                }
                check = Instant::now() + CHECK_INTERVAL;
            }
            // Services still work without the packet queue, so its failure only adds to the
            // message.
            let lack = queues
                .as_ref()
                .err()
                .map(|reason| format!(", but a closed port accepts before it resets: {reason}"));
            let yielded = describe_yielded(&foreign);
            let reason = if yielded.is_some() {
                HELD_IN_PART
            } else {
                "Held"
            };
            let message = format!(
                "the host and its containers reach Services and pods{}{}",
                yielded.unwrap_or_default(),
                lack.unwrap_or_default()
            );
            self.report(true, reason, message).await;
            tokio::select! {
                changed = views.wake_when(is_outdated) => if changed.is_err() { return Ok(()) },
                Ok(()) = unknown_networks.changed() => {}
                () = sleep_until(check) => {}
                () = closed.cancelled() => return Ok(()),
            }
        }
    }

    /// Makes policies apply between the containers that are already running, or reports why not.
    async fn filter_bridges(&mut self) {
        if bridge_filter::is_on_for_all() {
            return;
        }
        let view = self.plane.view();
        let bridges = bridges(&view, &self.plane.node);
        if !policy_rules::of(&view, &bridges).is_empty()
            && let Err(error) = bridge_filter::ensure(&self.privileged, &bridges).await
        {
            self.unenforced.report(&view, &error.to_string()).await;
        }
    }

    /// Keeps a socket for each UDP Service port and for the DNS server. With those sockets, there
    /// is no need to ask the kernel for a datagram's original destination.
    ///
    /// All other datagrams go to one socket. A transparent proxy would keep their destination, but
    /// the kernel loses that state under `br_netfilter`, which policies need. It keeps NAT state.
    fn follow(&mut self, view: &View) -> io::Result<()> {
        let desired = datagrams(&self.plane, view);
        self.known.retain(|at, _| desired.contains(at));
        for at in desired {
            if let Entry::Vacant(vacant) = self.known.entry(at) {
                let closed = self.plane.shutdown.child_token();
                let port = redirected::know(&self.plane, at.into(), &closed)?;
                vacant.insert((port, closed.drop_guard()));
            }
        }
        Ok(())
    }

    /// Reports a condition in the log, and on all nodes of this process.
    async fn report(&mut self, holds: bool, reason: &'static str, message: String) {
        let condition = Condition {
            holds,
            reason,
            message: message.clone(),
        };
        let is_new = self
            .privileged
            .condition
            .send_replace(Some(condition.clone()))
            .as_ref()
            != Some(&condition);
        if is_new && holds {
            tracing::info!(reason, message, "acquired the host network");
        } else if is_new && reason == UNPRIVILEGED {
            // This is normal without root, and WebAssembly pods do not need the host network.
            tracing::info!(reason, message, "not using the host network");
        } else if is_new {
            tracing::warn!(
                reason,
                message,
                "containers and the host do not reach Services"
            );
        }
        self.write_condition(condition).await;
    }

    /// Updates the node's condition if it has changed.
    async fn write_condition(&mut self, condition: Condition) {
        let reported = Some(condition.clone());
        if self.reported == reported {
            return;
        }
        let node = &self.plane.node;
        let now = self.plane.api.now().wall.rfc3339();
        let condition = json!({
            "type": HOST_NETWORK_CONDITION,
            "status": if condition.holds { "True" } else { "False" },
            "reason": condition.reason,
            "message": condition.message,
            "lastHeartbeatTime": now,
            "lastTransitionTime": now,
        });
        let request = Request::new(
            Method::Patch,
            format!("/api/v1/nodes/{node}/status"),
            UserInfo::node(node),
        )
        .content_type("application/strategic-merge-patch+json")
        .json(json!({"status": {"conditions": [condition]}}));
        match self.plane.api.respond(request).await.failure() {
            None => self.reported = reported,
            Some(status) => tracing::debug!(%status, "cannot update the node condition"),
        }
    }
}

/// Takes the lock, which is held until the socket is dropped.
fn lock() -> io::Result<UnixListener> {
    UnixListener::bind_addr(&UnixAddress::from_abstract_name(LOCK)?)
}

fn acquire() -> Result<UnixListener, Refusal> {
    lock().map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => Refusal(
            HELD_BY_ANOTHER,
            "another process of this host has the host's network; if that is another cluster, stop it with `coracle down`, \
             or start this one with `--host-network off` to run containers without DNS and Services".into(),
        ),
        _ => Refusal("RulesFailed", error.to_string()),
    })
}

const OVERFLOW: Range = Range {
    network: overflow::NETWORK,
    prefix: overflow::PREFIX,
};

/// The ranges of pods and services.
fn ranges(plane: &DataPlane) -> Vec<Range> {
    vec![plane.pod_range, plane.service_range, OVERFLOW]
}

/// Names the routes to which the cluster has given way, for the node's condition.
fn describe_yielded(routes: &[tools::Route]) -> Option<String> {
    let of_others = routes.iter().filter(|route| !route.is_to_bridge());
    let named: Vec<String> = of_others
        .take(NAMED_ROUTES_MAX)
        .map(ToString::to_string)
        .collect();
    (!named.is_empty()).then(|| format!(", except at the addresses of {}", named.join(", ")))
}

/// Returns the parts of a range that this machine already routes elsewhere, as far as it can tell.
pub async fn routed_parts(range: Range) -> Vec<Range> {
    let routes = tools::routes().await.unwrap_or_default();
    let foreign = tools::foreign_routes(&routes, &[range], &[]);
    foreign.into_iter().map(|route| route.to).collect()
}

/// The revisions that the rules depend on.
fn changes(view: &View) -> ([Revision; 2], [Revision; 3]) {
    (
        [view.last_change(&NODES), view.last_change(&SERVICES)],
        policy_rules::changes(view),
    )
}

/// The Node fields that locate its containers. Decoding whole Nodes in a large cluster would flush
/// the cache of typed values.
const PLACE: Fields = Fields::Only(&[
    ("spec", Fields::Only(&[("podCIDR", Fields::All)])),
    (
        "status",
        Fields::Only(&[
            ("addresses", Fields::All),
            ("nodeInfo", Fields::Only(&[("bootID", Fields::All)])),
        ]),
    ),
]);

type Known = BTreeMap<(Ipv4Addr, u16), (u16, DropGuard)>;

fn plan(plane: &DataPlane, view: &View, [tcp, udp, closed]: [u16; 3], known: &Known) -> Plan {
    let bridges = bridges(view, &plane.node);
    let datagrams = known.iter().map(|(at, (port, _))| (*at, *port)).collect();
    let rules = policy_rules::of(view, &bridges);
    let cluster = ranges(plane);
    let external = external(plane, view);
    Plan {
        cluster,
        external,
        bridges,
        neighbors: Vec::new(),
        rules,
        host_ports: ClosedPorts::of(view, &plane.node, &plane.exposure.closed.borrow()),
        tcp,
        closed,
        udp,
        datagrams,
    }
}

/// Returns up to [`KNOWN_MAX`] UDP destinations that get a dedicated socket: Service ports, and
/// port 53 on each bridge's gateway.
fn datagrams(plane: &DataPlane, view: &View) -> BTreeSet<(Ipv4Addr, u16)> {
    let mut all: BTreeSet<(Ipv4Addr, u16)> = bridges(view, &plane.node)
        .into_iter()
        .map(|bridge| (bridge.gateway(), crate::dns::PORT))
        .collect_set();
    for service in view
        .list(&SERVICES, None)
        .filter_map(|object| view.decode::<Service>(object))
    {
        let ports = service
            .spec
            .ports
            .iter()
            .flatten()
            .filter(|port| port.protocol() == Some(Protocol::Udp));
        let ports: Vec<u16> = ports.filter_map(|port| port.port).collect();
        let addresses = service
            .address()
            .into_iter()
            .chain(service.spec.external_ips.iter().flatten().copied());
        for address in addresses {
            if let IpAddr::V4(address) = address {
                all.extend(ports.iter().map(|port| (address, *port)));
            }
        }
    }
    let reserved = ReservedPorts::of(plane);
    all.retain(|&to| !reserved.covers(plane, view, to.into(), Protocol::Udp));
    all.into_iter().take(KNOWN_MAX).collect()
}

/// Returns the container ranges of all nodes on this host, which are those with the same boot ID
/// and internal IP.
fn bridges(view: &View, own: &str) -> Vec<Range> {
    let host = |node: &Value| {
        let boot = node["status"]["nodeInfo"]["bootID"]
            .as_str()
            .filter(|boot| !boot.is_empty())?
            .to_owned();
        let mut addresses = node["status"]["addresses"].as_array().into_iter().flatten();
        let address = addresses
            .find(|address| address["type"] == "InternalIP")
            .map(|address| address["address"].clone());
        Some((boot, address))
    };
    let here = view
        .object(&ObjectKey::new(NODES, "", own))
        .and_then(|node| host(&node.fields(PLACE)));
    let mut bridges: Vec<Range> = view
        .list(&NODES, None)
        .map(|node| (&*node.key().name == own, node.fields(PLACE)))
        .filter(|(is_own, node)| *is_own || (here.is_some() && host(node) == here))
        .filter_map(|(_, node)| Range::parse(node["spec"]["podCIDR"].as_str()?))
        .map(Range::lower_half)
        .collect();
    // Plans are compared for equality, so the order must be stable.
    bridges.sort_unstable();
    bridges
}

/// The range of a node's containers.
fn own_bridge(view: &View, node: &str) -> Option<Range> {
    let node = view.object(&ObjectKey::new(NODES, "", node))?.value(None);
    Range::parse(node["spec"]["podCIDR"].as_str()?).map(Range::lower_half)
}

/// Returns the external IPs of Services with their TCP ports. Load balancer addresses need no
/// rules: they are node addresses with real listeners.
fn external(plane: &DataPlane, view: &View) -> Vec<(Ipv4Addr, u16)> {
    let mut all: Vec<_> =
        view.list(&SERVICES, None)
            .filter_map(|object| view.decode::<Service>(object))
            .flat_map(|service| {
                let addresses =
                    service.spec.external_ips.iter().flatten().filter_map(
                        |address| match address {
                            IpAddr::V4(address) => Some(*address),
                            IpAddr::V6(_) => None,
                        },
                    );
                let ports = service
                    .spec
                    .ports
                    .iter()
                    .flatten()
                    .filter(|port| port.protocol() == Some(Protocol::Tcp));
                let ports: Vec<u16> = ports.filter_map(|port| port.port).collect();
                addresses
                    .flat_map(|address| {
                        ports
                            .iter()
                            .map(move |port| (address, *port))
                            .collect::<Vec<_>>()
                    })
                    .collect::<Vec<_>>()
            })
            .collect();
    let reserved = ReservedPorts::of(plane);
    all.retain(|&to| !reserved.covers(plane, view, to.into(), Protocol::Tcp));
    all.sort_unstable();
    all.dedup();
    all
}

#[cfg(test)]
mod tests;
