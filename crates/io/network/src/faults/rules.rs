//! Decides which faults apply to the traffic from one party to another, and makes every random
//! choice.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use coracle_base::Rng;
use coracle_runtime::activity::{Activity, ActivityFeed, Contents, Message, Transport};
use coracle_runtime::{FaultId, FaultScope, FaultTarget, Link, WorkloadFault};

/// Returns the link of a network fault, and `None` for any other fault.
pub fn link_of(fault: &WorkloadFault) -> Option<&Link> {
    match FaultScope::of(fault) {
        FaultScope::Network(link) => Some(link),
        FaultScope::Machine(_) | FaultScope::Disk(_) | FaultScope::Store(_) => None,
    }
}

/// A sender or a receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Party {
    /// The embedding program, which is outside every target.
    Host,
    /// The caller of a component. It is outside every target like the host, and also subject to
    /// the faults of this node, whose member sends the call.
    Caller { node: String },
    /// A member itself, such as its API server when it calls a webhook.
    Node(String),
    Pod {
        namespace: String,
        name: String,
        node: String,
    },
}

impl Party {
    pub(super) fn is_in(&self, target: &FaultTarget) -> bool {
        match (self, target) {
            (
                Self::Caller { node } | Self::Node(node) | Self::Pod { node, .. },
                FaultTarget::Node(wanted),
            ) => node == wanted,
            (
                Self::Pod {
                    namespace, name, ..
                },
                FaultTarget::Pod {
                    namespace: wanted_namespace,
                    name: wanted_name,
                },
            ) => name == wanted_name && namespace == wanted_namespace,
            _ => false,
        }
    }

    /// Returns `None` for the host.
    fn target(&self) -> Option<FaultTarget> {
        match self {
            Self::Host | Self::Caller { .. } => None,
            Self::Node(node) => Some(FaultTarget::node(node)),
            Self::Pod {
                namespace, name, ..
            } => Some(FaultTarget::pod_in(namespace, name)),
        }
    }

    fn is_outside(&self, target: &FaultTarget) -> bool {
        matches!(self, Self::Caller { .. }) || !self.is_in(target)
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host | Self::Caller { .. } => f.write_str("the host"),
            Self::Node(name) => write!(f, "node {name}"),
            Self::Pod {
                namespace, name, ..
            } => write!(f, "pod {namespace}/{name}"),
        }
    }
}

/// One end of a [`Path`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    pub(super) const BOTH: [Self; 2] = [Self::Client, Self::Server];

    pub(super) fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

/// The two parties of a connection, a flow or a call.
#[derive(Clone, Debug)]
pub(crate) struct Path {
    pub(crate) client: Party,
    pub(crate) server: Party,
}

impl Path {
    pub(super) fn party(&self, side: Side) -> &Party {
        match side {
            Side::Client => &self.client,
            Side::Server => &self.server,
        }
    }

    pub(super) fn route(&self, sender: Side) -> Route<'_> {
        Route {
            from: self.party(sender),
            to: self.party(sender.other()),
        }
    }
}

/// One direction of a [`Path`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Route<'a> {
    pub(super) from: &'a Party,
    pub(super) to: &'a Party,
}

impl Route<'_> {
    /// Returns whether the faults of a link apply to this direction.
    pub(super) fn is_on(self, link: &Link) -> bool {
        let opposite = Route {
            from: self.to,
            to: self.from,
        };
        self.follows(link) || (!link.is_one_way && opposite.follows(link))
    }

    fn follows(self, link: &Link) -> bool {
        self.from.is_in(&link.from)
            && match &link.to {
                Some(to) => self.to.is_in(to),
                None => self.to.is_outside(&link.from),
            }
    }
}

/// What happens to one datagram, apart from its delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Fate {
    pub(super) is_lost: bool,
    pub(super) is_duplicated: bool,
    pub(super) is_overtaken: bool,
}

/// A datagram or a segment that has arrived or is lost.
#[derive(Clone, Copy)]
pub(super) struct Packet<'a> {
    pub(super) transport: Transport,
    pub(super) connection: Option<u64>,
    pub(super) bytes: &'a [u8],
    pub(super) time_in_flight: Duration,
    pub(super) is_lost: bool,
}

/// The active network faults. Whoever injects them limits their number.
#[derive(Debug)]
pub(super) struct Rules {
    faults: BTreeMap<FaultId, WorkloadFault>,
    /// The links between members that are cut without a fault.
    cuts: BTreeSet<Link>,
    rng: Rng,
    activity: ActivityFeed,
    connection_count: u64,
}

/// Returns the faults that apply to a route.
fn faults_on<'a>(
    faults: &'a BTreeMap<FaultId, WorkloadFault>,
    route: Route<'a>,
) -> impl Iterator<Item = &'a WorkloadFault> {
    faults
        .values()
        .filter(move |fault| link_of(fault).is_some_and(|link| route.is_on(link)))
}

fn happens(rng: &mut Rng, percent: u8) -> bool {
    rng.below(100) < u64::from(percent)
}

impl Rules {
    pub(super) fn new(rng: Rng, activity: ActivityFeed) -> Self {
        Self {
            faults: BTreeMap::new(),
            cuts: BTreeSet::new(),
            rng,
            activity,
            connection_count: 0,
        }
    }

    pub(super) fn add(&mut self, id: FaultId, fault: WorkloadFault) {
        self.faults.insert(id, fault);
    }

    pub(super) fn remove(&mut self, id: FaultId) {
        self.faults.remove(&id);
    }

    pub(super) fn cut(&mut self, link: Link) {
        self.cuts.insert(link);
    }

    pub(super) fn repair(&mut self, link: &Link) {
        self.cuts.remove(link);
    }

    pub(super) fn is_cut(&self, route: Route<'_>) -> bool {
        self.cuts.iter().any(|link| route.is_on(link))
            || faults_on(&self.faults, route)
                .any(|fault| matches!(fault, WorkloadFault::Partition(_)))
    }

    /// Returns whether a connection is subject to resets. A reset closes both directions, so a
    /// one-way link selects the connections that its sender has opened.
    pub(super) fn resets(&self, path: &Path) -> bool {
        faults_on(&self.faults, path.route(Side::Client))
            .any(|fault| matches!(fault, WorkloadFault::Reset(_)))
    }

    /// Returns whether any rule can stall, delay, split or reset a connection, or whether its
    /// segments must be reported.
    pub(super) fn affects_connection(&self, path: &Path) -> bool {
        let is_slowed = |sender| {
            let route = path.route(sender);
            self.is_cut(route)
                || faults_on(&self.faults, route).any(|fault| {
                    matches!(
                        fault,
                        WorkloadFault::Latency { .. } | WorkloadFault::SplitSegments { .. }
                    )
                })
        };
        self.activity.is_observed() || self.resets(path) || Side::BOTH.into_iter().any(is_slowed)
    }

    /// Chooses how long one packet is in flight. The delays of several faults add up.
    pub(super) fn delay(&mut self, route: Route<'_>) -> Duration {
        let mut total = Duration::ZERO;
        for fault in faults_on(&self.faults, route) {
            if let WorkloadFault::Latency { delay, jitter, .. } = fault {
                // Timers count whole milliseconds, so a finer choice would never pick zero.
                let jitter_millis = u64::try_from(jitter.as_millis()).unwrap_or(u64::MAX);
                let extra = Duration::from_millis(self.rng.below(jitter_millis.saturating_add(1)));
                total = total.saturating_add(*delay).saturating_add(extra);
            }
        }
        total
    }

    /// Chooses what happens to a datagram that is sent now.
    pub(super) fn fate(&mut self, route: Route<'_>) -> Fate {
        let mut fate = Fate {
            is_lost: self.is_cut(route),
            ..Fate::default()
        };
        for fault in faults_on(&self.faults, route) {
            match fault {
                WorkloadFault::DatagramLoss { percent, .. } => {
                    fate.is_lost |= happens(&mut self.rng, *percent);
                }
                WorkloadFault::DatagramDuplication { percent, .. } => {
                    fate.is_duplicated |= happens(&mut self.rng, *percent);
                }
                WorkloadFault::DatagramReordering { percent, .. } => {
                    fate.is_overtaken |= happens(&mut self.rng, *percent);
                }
                _ => {}
            }
        }
        fate
    }

    /// Chooses the length of the first piece, if a segment of this length arrives in two.
    pub(super) fn split(&mut self, route: Route<'_>, length: usize) -> Option<usize> {
        let is_split = faults_on(&self.faults, route).any(|fault| match fault {
            WorkloadFault::SplitSegments { percent, .. } => happens(&mut self.rng, *percent),
            _ => false,
        });
        (is_split && length > 1).then(|| 1 + self.rng.below(length as u64 - 1) as usize)
    }

    pub(super) fn next_connection_number(&mut self) -> u64 {
        self.connection_count += 1;
        self.connection_count
    }

    pub(super) fn report_sent(&self, route: Route<'_>) {
        self.activity.report(|| Activity::Sent {
            from: route.from.target(),
        });
    }

    pub(super) fn report(&self, route: Route<'_>, packet: Packet<'_>) {
        self.activity.report(|| {
            Activity::Message(Message {
                from: route.from.target(),
                to: route.to.target(),
                transport: packet.transport,
                connection: packet.connection,
                contents: Contents::of(packet.bytes),
                time_in_flight: packet.time_in_flight,
                is_lost: packet.is_lost,
            })
        });
    }

    /// Returns `true` in this percentage of cases.
    pub(super) fn happens(&mut self, percent: u8) -> bool {
        happens(&mut self.rng, percent)
    }
}

#[cfg(test)]
pub(super) mod tests;
