//! Measures how long each node has been silent, which decides whether it is suspect.
//!
//! If the leader receives no heartbeats at all, it cannot conclude that any node has failed,
//! because it may itself be paused, overloaded or cut off. So silence is measured on a clock that
//! runs only while heartbeats arrive from some node, including the leader's own.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::cluster::settings::FAST_HEARTBEAT_INTERVAL;
use coracle_base::Instant;

/// How long a new leader assumes that every node has already been silent. If a machine's failure
/// caused the election, that machine has been silent for about this long. A healthy node still has
/// time to send two heartbeats before it becomes suspect.
const SILENCE_BEFORE_ELECTION: Duration = Duration::from_millis(750);

/// The silences of the nodes that can become suspect.
#[derive(Debug, Default)]
pub(super) struct Silences {
    /// The clock on which silence is measured: the total time during which heartbeats were
    /// arriving, up to `last_heartbeat`.
    listened: Duration,
    /// The last heartbeat of any node.
    last_heartbeat: Instant,
    nodes: BTreeMap<String, Silence>,
}

#[derive(Debug)]
struct Silence {
    /// When the node was last heard or first tracked, on the clock of [`Silences::listened`].
    since: Duration,
    /// How long the node is assumed to have been silent before `since`. Zero once it has been
    /// heard.
    before: Duration,
}

impl Silences {
    /// Returns the value of [`Self::listened`] at `now`. A gap between heartbeats counts for at
    /// most one heartbeat interval, however long it lasts.
    fn listened_until(&self, now: Instant) -> Duration {
        let pause = now.saturating_since(self.last_heartbeat);
        self.listened + pause.min(FAST_HEARTBEAT_INTERVAL)
    }

    /// Starts tracking a node's silence, unless it is already tracked. A node that the previous
    /// leader suspected stays suspect until its next heartbeat.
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

    /// Returns how long a node has been silent, or `None` if it is not tracked.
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
