//! Log lines that explain a stall: slow steps and leader changes. Each kind is logged at most once
//! per second.

use std::time::Duration;

use coracle_base::Instant;
use coracle_engine::Input;
use coracle_raft::MemberId;

/// A step that takes this long delays a heartbeat.
const SLOW_STEP: Duration = Duration::from_millis(100);
const LINE_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct SlowLog {
    slow: Throttle,
    lost: Throttle,
    elected: Throttle,
    leader: Option<MemberId>,
    /// When `leader` last changed.
    since: Instant,
    /// An input that explains the next loss of the leader.
    cause: Option<&'static str>,
}

impl SlowLog {
    /// Records an input, and returns its name for the log.
    pub(super) fn note(&mut self, input: &Input) -> &'static str {
        match input {
            Input::Gone(member) if self.leader == Some(*member) => {
                self.cause = Some("its process ended");
            }
            Input::HandOver | Input::TransferLead(_) => {
                self.cause = Some("a transfer was requested");
            }
            _ => {}
        }
        match input {
            Input::Tick => "timer",
            Input::Peer(..) => "peer message",
            Input::Persisted(_) => "durable batch",
            Input::Submit(..) => "proposal",
            Input::Responded(..) => "answer to a controller",
            Input::Read(_) => "read",
            Input::Heartbeat(_) => "node heartbeat",
            Input::SnapshotReceived { .. } | Input::SnapshotSaved { .. } => "snapshot",
            _ => "other",
        }
    }

    /// Logs the step if it was slow. A step that applied no revisions spent its time in the
    /// controllers or waiting for a CPU.
    pub(super) fn stepped(
        &mut self,
        me: MemberId,
        began: Instant,
        now: Instant,
        input: &str,
        revisions: u64,
    ) {
        let took = now.saturating_since(began);
        if took >= SLOW_STEP
            && let Some(skipped) = self.slow.pass(now)
        {
            let leads = self.leader == Some(me);
            tracing::info!(
                member = me.0,
                ?took,
                input,
                revisions,
                leads,
                skipped,
                "a step of the control loop was slow"
            );
        }
    }

    /// Logs the loss of the previous leader and the election of the next one.
    pub(super) fn leader_changed(&mut self, me: MemberId, leader: Option<MemberId>, now: Instant) {
        let before = std::mem::replace(&mut self.leader, leader);
        let lasted = now.saturating_since(std::mem::replace(&mut self.since, now));
        let cause = self.cause.take().unwrap_or(match leader {
            Some(_) => "another member won an election",
            None if before == Some(me) => "no majority answered, or a later term began",
            None => "it stopped responding, or a later term began",
        });
        if let Some(MemberId(leader)) = before
            && let Some(skipped) = self.lost.pass(now)
        {
            tracing::info!(member = me.0, leader, led = ?lasted, cause, skipped, "the leader is lost");
        }
        if let Some(MemberId(leader)) = leader
            && let Some(skipped) = self.elected.pass(now)
        {
            let leaderless = if before.is_none() {
                lasted
            } else {
                Duration::ZERO
            };
            tracing::info!(
                member = me.0,
                leader,
                ?leaderless,
                skipped,
                "another leader"
            );
        }
    }
}

#[derive(Debug, Default)]
struct Throttle {
    next: Instant,
    skipped: u64,
}

impl Throttle {
    /// If a line may be logged now, returns how many were skipped since the last one.
    fn pass(&mut self, now: Instant) -> Option<u64> {
        if now < self.next {
            self.skipped += 1;
            return None;
        }
        self.next = now + LINE_EVERY;
        Some(std::mem::take(&mut self.skipped))
    }
}
