//! Links with a bandwidth and a queue, for this swarm and the cluster's.
//!
//! Each pair of nodes has the real outbox and assembler. All connections of a node share its uplink,
//! whose queue stands for the buffers of its sockets and its router, and is never reordered.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::Instant;
use coracle_raft::link::{Assembler, Fragment, Outbox, Traffic};

/// The headers of Ethernet, IP, TCP and TLS.
const OVERHEAD_BYTES: usize = 100;

/// The speed of each node's uplink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkSpeed {
    /// At least 1.
    pub bits_per_second: u64,
    /// The delay in each direction.
    pub delay: Duration,
}

impl LinkSpeed {
    /// The slowest link that Coracle supports.
    pub const SLOWEST: Self = Self {
        bits_per_second: 1_000_000,
        delay: Duration::from_millis(100),
    };
    /// A poor wireless network.
    pub const WIRELESS: Self = Self {
        bits_per_second: 10_000_000,
        delay: Duration::from_millis(10),
    };

    /// How long this many bytes occupy the link.
    pub fn time_for(self, bytes: usize) -> Duration {
        let bits = 8 * (bytes + OVERHEAD_BYTES) as u64;
        Duration::from_micros(bits * 1_000_000 / self.bits_per_second)
    }
}

/// The direction of a connection's messages, as the indexes of two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub from: usize,
    pub to: usize,
}

/// Data on its way. The caller passes it to [`Links::arrive`] after its delay.
#[derive(Clone, Debug)]
pub struct Packet {
    pub route: Route,
    pub delay: Duration,
    connection: u64,
    payload: Payload,
}

#[derive(Clone, Debug)]
enum Payload {
    Fragment(Fragment),
    /// It travels against the route.
    Acknowledgment,
    Whole(Bytes),
}

/// The connections between all nodes.
#[derive(Debug)]
pub struct Links {
    pub speed: LinkSpeed,
    connections: BTreeMap<Route, Connection>,
    opened: u64,
    /// When each node's uplink has sent all that is in its queue.
    idle_at: BTreeMap<usize, Instant>,
    packets: Vec<Packet>,
}

#[derive(Debug)]
struct Connection {
    number: u64,
    outbox: Outbox,
    assembler: Assembler,
}

impl Links {
    pub fn new(speed: LinkSpeed) -> Self {
        Self {
            speed,
            connections: BTreeMap::new(),
            opened: 0,
            idle_at: BTreeMap::new(),
            packets: Vec::new(),
        }
    }

    /// Queues a message, and returns `false` if there is no room for it.
    pub fn send(&mut self, now: Instant, route: Route, traffic: Traffic, message: Bytes) -> bool {
        let is_queued = self
            .connection(route)
            .outbox
            .push("", traffic, message.into());
        self.drain(now, route);
        is_queued
    }

    /// Puts a message straight into the uplink's queue.
    pub(crate) fn bypass_outbox(&mut self, now: Instant, route: Route, message: Bytes) {
        self.transmit(now, route, Payload::Whole(message));
    }

    /// Returns the message that a packet completes.
    pub fn arrive(&mut self, now: Instant, packet: Packet) -> Option<Bytes> {
        let connection = self.connections.get_mut(&packet.route);
        let connection = connection.filter(|it| it.number == packet.connection)?;
        match packet.payload {
            Payload::Whole(message) => Some(message),
            Payload::Acknowledgment => {
                connection.outbox.acknowledge(now);
                self.drain(now, packet.route);
                None
            }
            Payload::Fragment(fragment) => {
                let message = connection.assembler.add(&fragment);
                if fragment.wants_acknowledgment {
                    self.transmit(now, packet.route, Payload::Acknowledgment);
                }
                message.expect("fragments arrive as they were sent")
            }
        }
    }

    /// Breaks a connection, which loses its messages. The next message opens another.
    pub fn disconnect(&mut self, route: Route) {
        self.connections.remove(&route);
    }

    pub fn disconnect_all(&mut self) {
        self.connections.clear();
    }

    /// Returns the packets that have left since the last call.
    pub fn take_packets(&mut self) -> Vec<Packet> {
        std::mem::take(&mut self.packets)
    }

    fn connection(&mut self, route: Route) -> &mut Connection {
        self.connections.entry(route).or_insert_with(|| {
            self.opened += 1;
            Connection {
                number: self.opened,
                outbox: Outbox::default(),
                assembler: Assembler::new(usize::MAX),
            }
        })
    }

    fn drain(&mut self, now: Instant, route: Route) {
        while let Some(fragment) = self.connection(route).outbox.pop(now) {
            self.transmit(now, route, Payload::Fragment(fragment));
        }
    }

    fn transmit(&mut self, now: Instant, route: Route, payload: Payload) {
        let (sender, bytes) = match &payload {
            Payload::Fragment(fragment) => (route.from, fragment.bytes.len()),
            Payload::Whole(message) => (route.from, message.len()),
            Payload::Acknowledgment => (route.to, 0),
        };
        let idle_at = self.idle_at.entry(sender).or_default();
        *idle_at = now.max(*idle_at) + self.speed.time_for(bytes);
        let packet = Packet {
            route,
            delay: idle_at.saturating_since(now) + self.speed.delay,
            connection: self.connection(route).number,
            payload,
        };
        self.packets.push(packet);
    }
}
