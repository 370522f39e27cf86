//! Carries messages, and tells the copies about their links as a driver must.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use coracle_base::Instant;
use coracle_raft::link::Traffic;
use coracle_volume::copy::{Input, Limits, Message};

use super::faults::Fault;
use super::{Checked, Event, NODES, NodeEvent, World};
use crate::volume::{LinkSpeed, Links, Mutation, Packet, Route, Violation};

/// How many times larger real batches and blocks are than the swarm's.
const SCALE: usize = 256;
/// The size up to which a message has no data worth scaling.
const HEADER_BYTES: usize = 40;

#[derive(Debug, Default)]
pub(super) struct Network {
    /// Until when messages from one node to another are dropped.
    pub(super) cut_until: BTreeMap<(usize, usize), Instant>,
    /// Until when messages are lost, duplicated and delayed at random.
    pub(super) unreliable_until: Instant,
    /// The nodes that have yet to learn that their link to another has lost a message.
    lossy: BTreeSet<(usize, usize)>,
    /// Without these, the bandwidth has no limit.
    links: Option<Links>,
    /// Whether slow links are the run's only trouble, so that no call may time out.
    pub(super) is_only_slow: bool,
    pub(super) backlog: Backlog,
}

/// The entries that copies still lack when the pods stop writing. An only voter does not wait for
/// its learners, so a slow link can need minutes for them.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The writer's applied index when the pods stopped, and zero until then.
    pub(super) end: u64,
    /// Each node's applied index when it last received an append that counted.
    applied: [u64; NODES.len()],
    /// How long these entries have occupied the links.
    pub(super) link_time: Duration,
}

/// Encodes a message after its length, and pads its data to the size that it has with real limits.
fn padded(message: &Message) -> Bytes {
    let encoded = message.clone().encode().concat();
    let padding = if message.traffic().is_urgent() {
        0
    } else {
        encoded.len().saturating_sub(HEADER_BYTES) * SCALE
    };
    let padding = vec![0; padding.min(Limits::default().batch_bytes)];
    let length = (encoded.len() as u32).to_be_bytes();
    [&length[..], &encoded, &padding].concat().into()
}

impl World {
    /// Gives three of ten seeds slow links, and one of those no faults.
    pub(super) fn choose_links(&mut self, seed: u64) {
        let speed = match seed % 10 {
            3 | 9 => LinkSpeed::SLOWEST,
            6 => LinkSpeed::WIRELESS,
            _ => return,
        };
        self.network.links = Some(Links::new(speed));
        self.totals.count("runs on slow links");
        // These times must suit the real sizes.
        let real = Limits::default();
        self.plan.limits.heartbeat = real.heartbeat;
        self.plan.limits.blocking_time = real.blocking_time;
        // The other mutations are there to test the checks of safety, which need faults.
        let checks_progress = matches!(self.plan.mutation, None | Some(Mutation::QueuedHeartbeats));
        if seed % 10 == 3 && checks_progress {
            self.network.is_only_slow = true;
            self.plan.faults = vec![Fault::Join];
            self.plan.faults_end = Instant::ZERO + Duration::from_secs(90);
        }
        self.note(format!("{speed:?} changes the plan to {:?}", self.plan));
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        let until = self.network.cut_until.get(&(from, to));
        until.is_some_and(|until| self.now < *until)
    }

    pub(super) fn send(&mut self, from: usize, to: usize, message: &Message) {
        let Some(links) = &mut self.network.links else {
            return self.deliver(from, to, &message.clone().encode().concat());
        };
        let route = Route { from, to };
        if self.plan.mutation == Some(Mutation::QueuedHeartbeats) {
            links.bypass_outbox(self.now, route, padded(message));
        } else if !links.send(self.now, route, message.traffic(), padded(message)) {
            self.network.lossy.insert((from, to));
        }
        for packet in links.take_packets() {
            self.schedule(packet.delay, Event::Packet(packet));
        }
    }

    pub(super) fn packet_arrived(&mut self, packet: Packet) {
        let Route { from, to } = packet.route;
        let is_broken = self.is_cut(from, to) || self.is_down(from) || self.is_down(to);
        let links = self.network.links.as_mut().expect("a link has sent it");
        if is_broken {
            links.disconnect(packet.route);
            self.network.lossy.extend([(from, to), (to, from)]);
            return;
        }
        let speed = links.speed;
        let message = links.arrive(self.now, packet);
        for packet in links.take_packets() {
            self.schedule(packet.delay, Event::Packet(packet));
        }
        if let Some(mut padded) = message {
            let link_time = speed.time_for(padded.len());
            let length = padded.get_u32() as usize;
            let encoded = &padded.slice(..length);
            self.count_backlog(to, encoded, link_time);
            self.deliver(from, to, encoded);
        }
    }

    /// An append counts only if its receiver has advanced since the last one, so a copy that is
    /// stuck gains no time from retries.
    fn count_backlog(&mut self, to: usize, encoded: &Bytes, link_time: Duration) {
        let backlog = &mut self.network.backlog;
        let message = Message::decode(encoded).expect("a message can be decoded");
        if matches!(message.traffic(), Traffic::Entries(_))
            && let Some(running) = &self.nodes[to].running
        {
            let applied = running.copy.progress().applied;
            if backlog.applied[to] < applied && applied < backlog.end {
                backlog.applied[to] = applied;
                backlog.link_time += link_time;
            }
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: &[u8]) {
        let is_unreliable = self.now < self.network.unreliable_until;
        if self.is_cut(from, to) || self.is_down(to) || (is_unreliable && self.one_in(5)) {
            self.network.lossy.extend([(from, to), (to, from)]);
            return;
        }
        let copies = if is_unreliable && self.one_in(5) {
            2
        } else {
            1
        };
        for _ in 0..copies {
            let longest = if is_unreliable && self.one_in(4) {
                3000
            } else {
                1
            };
            let delay = self.millis(longest);
            let bytes = message.to_vec();
            self.schedule(delay, Event::Node(to, NodeEvent::Message { from, bytes }));
        }
    }

    /// A session begins on the leader, and only a fault or a later epoch may depose that.
    pub(super) fn check_leadership(&self, node: usize) -> Checked {
        if self.network.is_only_slow
            && let Some(running) = &self.nodes[node].running
            && running.client.session().is_some()
            && self.view(node).epoch == self.control.placement().epoch
            && self.control.placement().writer == Some(running.identity.copy)
            && !running.copy.progress().is_leader
        {
            return Err(Violation::Deposed);
        }
        Ok(())
    }

    pub(super) fn watch_links(&mut self, node: usize) -> Checked {
        for (other, name) in NODES.iter().enumerate().filter(|(other, _)| *other != node) {
            let reachable =
                self.is_awake(other) && !self.is_cut(node, other) && !self.is_cut(other, node);
            let Some(running) = &mut self.nodes[node].running else {
                return Ok(());
            };
            let is_news = if reachable {
                let has_lost = self.network.lossy.remove(&(node, other));
                running.unreachable.remove(&other) || has_lost
            } else {
                // Noticing silence takes a while.
                self.rng.below(4) == 0 && running.unreachable.insert(other)
            };
            if is_news {
                let peer = (*name).to_owned();
                self.step(
                    node,
                    Input::Link {
                        node: peer,
                        reachable,
                    },
                )?;
            }
        }
        Ok(())
    }
}
