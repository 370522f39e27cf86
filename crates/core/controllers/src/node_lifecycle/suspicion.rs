//! Decides which nodes are suspect, long before any of them counts as lost.
//!
//! A leader that hears nothing has learned nothing about a single node: it may itself be paused,
//! overloaded or cut off. So silence is measured on a clock that runs only while heartbeats arrive
//! from somewhere, the leader's own node included.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::cluster::settings::FAST_HEARTBEAT_INTERVAL;
use coracle_base::Instant;

/// The silence that a new leader assumes of every node. If a dead machine caused its election, that
/// machine has been silent for about this long. A live one still has time for two heartbeats.
const SILENCE_BEFORE_ELECTION: Duration = Duration::from_millis(750);

/// The silences of the nodes that can become suspect.
#[derive(Debug, Default)]
pub(super) struct Silences {
    /// How long the leader has listened, up to `last_heartbeat`.
    listened: Duration,
    /// The last heartbeat of any node.
    last_heartbeat: Instant,
    nodes: BTreeMap<String, Silence>,
}

#[derive(Debug)]
struct Silence {
    /// When it was last measured, on the clock of [`Silences::listened`].
    since: Duration,
    /// How long it had lasted by then.
    before: Duration,
}

impl Silences {
    fn listened_until(&self, now: Instant) -> Duration {
        let pause = now.saturating_since(self.last_heartbeat);
        self.listened + pause.min(FAST_HEARTBEAT_INTERVAL)
    }

    /// Begins to follow a node, unless it is followed already. A node that the previous leader has
    /// suspected stays suspect until it is heard.
    pub(super) fn follow(&mut self, node: &str, is_suspect: bool, now: Instant) {
        let silence = Silence {
            since: self.listened_until(now),
            before: if is_suspect {
                Duration::MAX
            } else {
                SILENCE_BEFORE_ELECTION
            },
        };
        self.nodes.entry(node.to_owned()).or_insert(silence);
    }

    pub(super) fn forget(&mut self, node: &str) {
        self.nodes.remove(node);
    }

    pub(super) fn heard(&mut self, node: &str, now: Instant) {
        self.listened = self.listened_until(now);
        self.last_heartbeat = now;
        if let Some(silence) = self.nodes.get_mut(node) {
            silence.since = self.listened;
            silence.before = Duration::ZERO;
        }
    }

    /// Returns how long a node has been silent, or `None` if it is not followed.
    pub(super) fn of(&self, node: &str, now: Instant) -> Option<Duration> {
        let silence = self.nodes.get(node)?;
        let measured = self.listened_until(now).saturating_sub(silence.since);
        Some(silence.before.saturating_add(measured))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(heartbeats: u32) -> Instant {
        Instant::ZERO + FAST_HEARTBEAT_INTERVAL * heartbeats
    }

    fn two_nodes() -> Silences {
        let mut silences = Silences::default();
        for node in ["own", "other"] {
            silences.follow(node, false, Instant::ZERO);
            silences.heard(node, Instant::ZERO);
        }
        silences
    }

    #[test]
    fn a_silence_grows_while_another_node_is_heard() {
        let mut silences = two_nodes();
        (1..=4).for_each(|count| silences.heard("own", after(count)));
        let silence = silences.of("other", after(4));
        assert_eq!(silence, Some(FAST_HEARTBEAT_INTERVAL * 4));
    }

    #[test]
    fn a_pause_of_the_leader_counts_as_one_missed_heartbeat() {
        let mut silences = two_nodes();
        silences.heard("own", after(100));
        let silence = silences.of("other", after(100));
        assert_eq!(silence, Some(FAST_HEARTBEAT_INTERVAL));
    }
}
