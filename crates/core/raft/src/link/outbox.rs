//! The messages that wait for a connection.
//!
//! Each group has a lane for each kind of [`Traffic`]. Urgent lanes go first. The others take turns
//! while the window is open, so a large transfer delays another group by only one fragment.

use std::collections::VecDeque;
use std::sync::Arc;

use coracle_base::Instant;

use super::fragment::{Fragment, LaneId};
use super::window::{FRAGMENT_BYTES_MAX, Window};
use super::{Parts, Position, Traffic};

/// Once a lane has queued this many bytes, its further messages are dropped.
const LANE_BYTES_MAX: usize = 64 << 20;
/// Once all lanes together have queued this many bytes, large messages are dropped. Small ones are
/// accepted up to twice this limit, so that busy groups leave room for heartbeats.
pub(super) const OUTBOX_BYTES_MAX: usize = 128 << 20;
/// How many of a lane's latest messages are searched for a duplicate of a new one. This is more
/// than the number of responses that one request causes.
const COMPARED_MESSAGES: usize = 128;

/// The sending side of a connection. After a message or an acknowledgment, the driver sends what
/// [`Outbox::pop`] returns until that is `None`. It needs no timer.
#[derive(Debug, Default)]
pub struct Outbox {
    /// The lanes that have messages, in the order of their turns.
    urgent: VecDeque<Lane>,
    paced: VecDeque<Lane>,
    /// The total length of the messages that have not been sent completely.
    bytes: usize,
    window: Window,
}

#[derive(Debug)]
struct Lane {
    id: LaneId,
    messages: VecDeque<Queued>,
    bytes: usize,
}

#[derive(Debug)]
struct Queued {
    traffic: Traffic,
    bytes: Parts,
    /// How many bytes of the message have been sent.
    sent: usize,
}

impl Outbox {
    /// Queues a message. Returns `false` if there is no room for it, or if the name of its group
    /// has more than 255 bytes.
    pub fn push(&mut self, group: &str, traffic: Traffic, message: Parts) -> bool {
        if group.len() > usize::from(u8::MAX) {
            return false;
        }
        if let Traffic::Heartbeat(committed) = traffic {
            self.skip_to(group, committed);
        }
        let lanes = if traffic.is_urgent() {
            &mut self.urgent
        } else {
            &mut self.paced
        };
        let index = find_or_add(lanes, group, traffic.class());
        let lane = &mut lanes[index];
        if let Traffic::Entries(position) = traffic {
            self.bytes -= lane.rewind(position);
        }
        if lane.has(traffic, &message) {
            return true;
        }
        let limit = if message.length() > FRAGMENT_BYTES_MAX {
            OUTBOX_BYTES_MAX
        } else {
            2 * OUTBOX_BYTES_MAX
        };
        if self.bytes >= limit || lane.bytes >= LANE_BYTES_MAX {
            lanes.retain(|lane| !lane.messages.is_empty());
            return false;
        }
        lane.bytes += message.length();
        self.bytes += message.length();
        lane.messages.push_back(Queued {
            traffic,
            bytes: message,
            sent: 0,
        });
        true
    }

    /// Takes the next fragment that may leave now.
    pub fn pop(&mut self, now: Instant) -> Option<Fragment> {
        self.window.advance(now);
        let is_paced = self.urgent.is_empty();
        if is_paced && !self.window.is_open() {
            return None;
        }
        let lanes = if is_paced {
            &mut self.paced
        } else {
            &mut self.urgent
        };
        let mut lane = lanes.pop_front()?;
        let message = lane.messages.front_mut()?;
        let length = message.bytes.length();
        let mut end = length.min(message.sent + self.window.fragment_bytes());
        // The head of a long message gets a fragment of its own, because a fragment that spans the
        // head and the data would have to be copied.
        if end < length && message.sent < message.bytes.head.len() {
            end = end.min(message.bytes.head.len());
        }
        let bytes = message.bytes.slice(message.sent..end);
        message.sent = end;
        if end == length {
            lane.messages.pop_front();
            lane.bytes -= length;
            self.bytes -= length;
        }
        let fragment = Fragment {
            lane: lane.id.clone(),
            wants_acknowledgment: is_paced && self.window.send(bytes.len()),
            bytes,
            rest: length - end,
        };
        if !lane.messages.is_empty() {
            lanes.push_back(lane);
        }
        Some(fragment)
    }

    /// Records the arrival of the oldest fragment that has asked for an acknowledgment.
    pub fn acknowledge(&mut self, now: Instant) {
        self.window.acknowledge(now);
    }

    /// Drops the queued appends that begin with committed entries which the follower already has.
    ///
    /// Such appends are left over when a snapshot has overtaken them. Sending them would only delay
    /// the entries that the follower still needs.
    fn skip_to(&mut self, group: &str, committed: Position) {
        let is_obsolete = |old: Position| {
            old.to == committed.to && old.term == committed.term && old.after < committed.after
        };
        for lane in self
            .paced
            .iter_mut()
            .filter(|lane| *lane.id.group == *group)
        {
            self.bytes -= lane.drop_entries(is_obsolete);
        }
        self.paced.retain(|lane| !lane.messages.is_empty());
    }
}

fn find_or_add(lanes: &mut VecDeque<Lane>, group: &str, class: u8) -> usize {
    let is_wanted = |lane: &Lane| lane.id.class == class && *lane.id.group == *group;
    let found = lanes.iter().position(is_wanted);
    found.unwrap_or_else(|| {
        let group = Arc::from(group);
        lanes.push_back(Lane {
            id: LaneId { group, class },
            messages: VecDeque::new(),
            bytes: 0,
        });
        lanes.len() - 1
    })
}

impl Lane {
    /// Drops the queued appends that `new` supersedes, and returns their size.
    ///
    /// A leader that goes back to an earlier position sends the later entries again. The follower
    /// would reject the old appends, possibly after they have occupied the link for minutes.
    fn rewind(&mut self, new: Position) -> usize {
        let is_replaced =
            |old: Position| old.to == new.to && (old.term != new.term || old.after >= new.after);
        self.drop_entries(is_replaced)
    }

    /// Drops the matching appends that have not begun to leave, and returns their size.
    fn drop_entries(&mut self, is_obsolete: impl Fn(Position) -> bool) -> usize {
        let mut dropped = 0;
        self.messages.retain(|queued| match queued.traffic {
            Traffic::Entries(old) if queued.sent == 0 && is_obsolete(old) => {
                dropped += queued.bytes.length();
                false
            }
            _ => true,
        });
        self.bytes -= dropped;
        dropped
    }

    /// Whether a message only repeats one that is still queued.
    ///
    /// A sender cannot tell a slow link from a lost message, so its retries would fill the link.
    /// For example, a leader repeats its probe at every heartbeat.
    fn has(&self, traffic: Traffic, message: &Parts) -> bool {
        let mut latest = self.messages.iter().rev().take(COMPARED_MESSAGES);
        match traffic {
            Traffic::Urgent | Traffic::Heartbeat(_) => false,
            Traffic::Entries(_) => latest.any(|queued| queued.traffic == traffic),
            Traffic::Bulk => latest.any(|queued| queued.bytes == *message),
        }
    }
}
