//! Election timing: converts time to ticks, and draws timeouts from the member's own seed.

use std::time::Duration;

use coracle_base::{Instant, Now};
use raft::StateRole;

use super::Member;

/// The minimum time that a leader gets to hear from a majority. It is generous because a leader
/// change costs a resync, and neither reads nor writes rely on this check.
pub(super) const QUORUM_WAIT: Duration = Duration::from_millis(600);
/// How often the election timeout doubles while elections keep failing.
pub(super) const DOUBLINGS_MAX: u32 = 3;

impl Member {
    /// Whether this member is the whole group.
    pub(super) fn is_alone(&self) -> bool {
        let membership = self.membership();
        membership.is_decided_by(self.config.id) && membership.learners.is_empty()
    }

    /// Whether this member is the only voter and is ready to become the leader. It only has to wait
    /// for its own disk.
    pub(super) fn is_due_to_lead(&self) -> bool {
        let log = &self.node.raft.raft_log;
        self.decides_alone()
            && !self.is_leader()
            && log.persisted == log.last_index()
            && self.installing.is_none()
    }

    fn decides_alone(&self) -> bool {
        self.membership().is_decided_by(self.config.id)
    }

    /// Returns when the next tick that has an effect is due, so that the driver can sleep through
    /// the ticks before it. They all run together at that time.
    ///
    /// The result is never further away than the shortest election timeout, so the member's other
    /// deadlines are checked at least that often.
    pub(super) fn next_due(&self) -> Instant {
        let raft = &self.node.raft;
        let elapsed = raft.election_elapsed;
        let left = if self.is_leader() {
            let heartbeat = raft
                .heartbeat_timeout()
                .saturating_sub(raft.heartbeat_elapsed());
            heartbeat.min(raft.election_timeout().saturating_sub(elapsed))
        } else {
            self.drawn
                .saturating_sub(elapsed)
                .min(raft.election_timeout())
        };
        self.next_tick
            + self.config.tick() * u32::try_from(left.saturating_sub(1)).unwrap_or(u32::MAX)
    }

    /// Runs the ticks since the last step, before the input is handled. If the input is from the
    /// current leader, the elapsed time does not count toward the election timeout.
    pub(super) fn advance_time(&mut self, now: Now, input: &super::Input) {
        let of_leader =
            |from: &super::MemberId| from.0 == self.node.raft.leader_id && !self.is_leader();
        match input {
            _ if self.is_quiescent() => self.next_tick = now.mono + self.config.tick(),
            super::Input::Message(from, _) if of_leader(from) => {
                self.next_tick = self.next_tick.max(now.mono + self.config.tick());
            }
            super::Input::Tick => {
                if self.is_due_to_lead() {
                    let _ = self.node.campaign();
                }
                self.tick(now);
            }
            _ => self.tick(now),
        }
    }

    fn tick(&mut self, now: Now) {
        if self.is_alone() {
            return;
        }
        self.transfer_lead_if_disk_hangs(now);
        let late = now.mono.saturating_since(self.next_due());
        if self.is_leader() && late > self.config.heartbeat {
            // The leader was delayed and sent no heartbeats, so it cannot expect responses for that
            // time.
            self.next_tick = self.next_tick + late;
        }
        while self.next_tick <= now.mono {
            // The raft crate must not start an election until the whole log is durable.
            let must_wait =
                self.installing.is_some() || (self.decides_alone() && !self.is_leader());
            let stands = !must_wait && self.tick_node() && !self.is_leader();
            if stands {
                // The member started an election. A repeated attempt may keep the same role and
                // term, so draw a new timeout here.
                self.draw_election_timeout();
            }
            self.pin_election_timeout();
            self.next_tick = self.next_tick + self.config.tick();
            if now.mono.saturating_since(self.next_tick) > self.config.election.1 {
                // The process was suspended. Replaying the missed ticks would count them as missed
                // heartbeats.
                self.next_tick = now.mono + self.config.tick();
            }
        }
    }

    /// Ticks the raft crate once. That crate checks the quorum after every election timeout,
    /// however short, so this suppresses the check until [`QUORUM_WAIT`] has passed.
    fn tick_node(&mut self) -> bool {
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Leader {
            self.unchecked = Duration::ZERO;
        } else if raft.election_elapsed + 1 >= raft.election_timeout() {
            self.unchecked += self.config.election.0;
            raft.check_quorum = self.unchecked >= QUORUM_WAIT;
            if raft.check_quorum {
                self.unchecked = Duration::ZERO;
            }
        }
        let acted = self.node.tick();
        self.node.raft.check_quorum = true;
        acted
    }

    /// Campaigns within one heartbeat if the process that has exited was the leader's, instead of
    /// waiting for the election timeout. A random delay keeps the followers from all campaigning at
    /// the same moment.
    pub(super) fn gone(&mut self, member: super::MemberId) {
        let raft = &mut self.node.raft;
        if raft.leader_id != member.0 || member == self.config.id || !raft.promotable() {
            return;
        }
        // The raft crate panics on a timeout outside its range, so set the elapsed time to exactly
        // the minimum timeout, even if more has passed.
        raft.election_elapsed = raft.election_timeout();
        self.drawn = raft.election_elapsed
            + 1
            + self.rng.below(u64::from(super::io::TICKS_PER_HEARTBEAT)) as usize;
        raft.set_randomized_election_timeout(self.drawn);
    }

    /// Draws a random election timeout, which grows while elections keep failing.
    ///
    /// A vote takes a round trip and two syncs. If a loaded machine needs longer than the timeout
    /// for those, every election is overtaken by the next. The timeout therefore doubles from the
    /// third term without a leader on. A single split vote causes no extra delay.
    pub(super) fn draw_election_timeout(&mut self) {
        let (low, high) = self.config.election_ticks();
        let ticks = low + self.rng.below((high - low) as u64) as usize;
        self.drawn = ticks << self.leaderless_terms.saturating_sub(2).min(DOUBLINGS_MAX);
    }

    /// Overwrites the election timeout that the raft crate drew from the thread's generator, so
    /// that a run can be replayed from its seed. The crate's value may repeat by chance, so only a
    /// new role, term or leader shows that it drew again.
    pub(super) fn pin_election_timeout(&mut self) {
        let raft = &self.node.raft;
        let standing = (raft.term, raft.state, raft.leader_id);
        if standing != self.standing {
            let (earlier_term, ..) = std::mem::replace(&mut self.standing, standing);
            if raft.leader_id != 0 {
                self.leaderless_terms = 0;
            } else if earlier_term != 0 && earlier_term != raft.term {
                self.leaderless_terms = self.leaderless_terms.saturating_add(1);
            }
            self.draw_election_timeout();
        }
        self.node.raft.set_randomized_election_timeout(self.drawn);
    }

    pub(super) fn role_changed(&mut self, role: StateRole) {
        let leading = role == StateRole::Leader;
        if leading != self.leading {
            self.leading = leading;
            self.out.push(if leading {
                super::Output::Leading(self.node.raft.term)
            } else {
                super::Output::Following
            });
        }
    }

    pub(super) fn leader_changed(&mut self, leader: u64) {
        if leader != self.leader {
            self.leader = leader;
            self.out.push(super::Output::Leader(
                (leader != 0).then_some(super::MemberId(leader)),
            ));
        }
    }
}
