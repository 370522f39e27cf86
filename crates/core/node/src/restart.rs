//! Decides whether and when a terminated container restarts.
//!
//! The rules come from the kubelet's backoff manager and
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#restart-policy>.

use std::time::Duration;

use coracle_api::typed::Container;
use coracle_api::workload::pod::{RestartAction, restart_action};
use coracle_base::{Instant, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::reasons;

/// The initial crash loop backoff. The very first restart happens without any delay.
const CRASH_LOOP_INITIAL: Duration = Duration::from_secs(10);

/// How a container terminated, as shown in `state.terminated`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Termination {
    /// The number of the instance that terminated.
    pub instance: u32,
    /// The runtime's own ID for the instance, if it assigns one.
    #[serde(default)]
    pub runtime_id: Option<String>,
    pub exit_code: i32,
    /// The signal that killed the container, if any.
    pub signal: Option<i32>,
    /// A reason such as `Completed`, `Error` or `OOMKilled`.
    pub reason: String,
    pub message: Option<String>,
    /// When the container started, if it did.
    pub started_at: Option<Timestamp>,
    pub finished_at: Timestamp,
}

impl Termination {
    /// Returns whether the container disappeared without an exit, as it does with its node.
    pub(crate) fn is_loss(&self) -> bool {
        self.reason == reasons::CONTAINER_STATUS_UNKNOWN
    }
}

/// The crash loop backoff of one container.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CrashLoop {
    max: Duration,
    entry: Option<Entry>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    wait: Duration,
    /// A container that exits after this time restarts immediately.
    expires: Instant,
}

impl CrashLoop {
    /// Creates the state of a container that has not failed yet. The backoff grows up to `max`.
    pub(crate) const fn new(max: Duration) -> Self {
        Self { max, entry: None }
    }

    /// Restores a backoff of `wait` that lasts until `expires`.
    pub(crate) fn resume(&mut self, wait: Duration, expires: Instant) {
        self.entry = Some(Entry {
            wait: wait.min(self.max),
            expires,
        });
    }

    /// Returns the end and the length of the backoff for a container that exited at `finished`, or
    /// `None` if it restarts immediately.
    pub(crate) fn wait(&self, finished: Instant) -> Option<(Instant, Duration)> {
        let entry = self.entry.filter(|entry| finished <= entry.expires)?;
        Some((finished + entry.wait, entry.wait))
    }

    /// Records a restart at `now` of a container that exited at `finished`, and increases the
    /// backoff.
    pub(crate) fn charge(&mut self, now: Instant, finished: Instant) {
        let wait = match self.entry {
            Some(entry) if finished <= entry.expires => entry.wait.saturating_mul(2),
            _ => CRASH_LOOP_INITIAL,
        };
        self.entry = Some(Entry {
            wait: wait.min(self.max),
            expires: now + self.reset_after(),
        });
    }

    /// Returns the current backoff and when it expires.
    pub(crate) fn entry(&self) -> Option<(Duration, Instant)> {
        self.entry.map(|entry| (entry.wait, entry.expires))
    }

    /// Forgets earlier failures, for example because the image has changed.
    pub(crate) fn restart(&mut self) {
        self.entry = None;
    }

    /// Returns how long a container must run to reset its backoff.
    pub(crate) fn reset_after(&self) -> Duration {
        self.max * 2
    }
}

/// `restartPolicy` of a pod, or `Always` for a sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartPolicy {
    Always,
    OnFailure,
    Never,
}

impl RestartPolicy {
    pub(crate) fn parse(text: Option<&str>) -> Self {
        match text {
            Some("Never") => Self::Never,
            Some("OnFailure") => Self::OnFailure,
            _ => Self::Always,
        }
    }

    /// Returns whether a container that exited with this code restarts.
    pub(crate) const fn restarts(self, exit_code: i32) -> bool {
        match self {
            Self::Always => true,
            Self::OnFailure => exit_code != 0,
            Self::Never => false,
        }
    }
}

/// Decides when a container restarts. Rules on exit codes take precedence over the restart policy.
#[derive(Clone, Debug)]
pub(crate) struct RestartRules {
    policy: RestartPolicy,
    /// `restartPolicyRules`.
    rules: Value,
}

impl RestartRules {
    /// Combines a container's `restartPolicyRules` with its effective `policy`.
    pub(crate) fn of(container: Container<'_>, policy: RestartPolicy) -> Self {
        Self {
            policy,
            rules: container.restart_policy_rules().json().into(),
        }
    }

    /// Returns whether this exit code restarts all containers in the pod.
    pub(crate) fn restarts_all(&self, exit_code: i32) -> bool {
        restart_action(&self.rules, exit_code.into()) == Some(RestartAction::AllContainers)
    }

    /// Returns whether a container that exited with this code restarts. `unhealthy` means that it
    /// was stopped because a probe failed.
    pub(crate) fn restarts(&self, exit_code: i32, unhealthy: bool) -> bool {
        restart_action(&self.rules, exit_code.into()).is_some()
            || self.policy.restarts(exit_code)
            || unhealthy && self.policy != RestartPolicy::Never
    }

    /// Returns the policy for an exit that matches no rule.
    pub(crate) fn policy(&self) -> RestartPolicy {
        self.policy
    }
}

/// Formats a duration as Go does: `10s`, `1m20s`, `5m0s`, `1.5s`, `250ms`.
pub(crate) fn go_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let nanos = duration.subsec_nanos();
    if seconds == 0 && nanos < 1_000_000 {
        return if nanos == 0 {
            "0s".into()
        } else {
            format!("{}µs", fraction(u64::from(nanos), 1000))
        };
    }
    if seconds == 0 {
        return format!("{}ms", fraction(u64::from(nanos), 1_000_000));
    }
    let rest = fraction(
        (seconds % 60) * 1_000_000_000 + u64::from(nanos),
        1_000_000_000,
    );
    match (seconds / 3600, seconds % 3600 / 60) {
        (0, 0) => format!("{rest}s"),
        (0, minutes) => format!("{minutes}m{rest}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{rest}s"),
    }
}

fn fraction(number: u64, unit: u64) -> String {
    let digits = unit.ilog10() as usize;
    let rest = format!("{:0digits$}", number % unit);
    let rest = rest.trim_end_matches('0');
    if rest.is_empty() {
        (number / unit).to_string()
    } else {
        format!("{}.{rest}", number / unit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_to_the_maximum_and_start_over_after_twice_the_maximum_of_running() {
        let mut crash_loop = CrashLoop::new(Duration::from_mins(5));
        let mut now = Instant::ZERO;
        let mut waits = Vec::new();
        for _ in 0..8 {
            let finished = now;
            let wait = crash_loop.wait(finished);
            waits.push(wait.map_or(0, |(_, wait)| wait.as_secs()));
            now = wait.map_or(now, |(until, _)| until);
            crash_loop.charge(now, finished);
        }
        assert_eq!(waits, [0, 10, 20, 40, 80, 160, 300, 300]);
        let finished = now + Duration::from_secs(601);
        assert_eq!(crash_loop.wait(finished), None);
        crash_loop.charge(finished, finished);
        assert_eq!(crash_loop.wait(finished).unwrap().1.as_secs(), 10);
    }

    #[test]
    fn rules_on_exit_codes_come_before_the_policy() {
        let container = serde_json::json!({"restartPolicyRules": [
            {"action": "Restart", "exitCodes": {"operator": "In", "values": [42, 43]}}]});
        let rules = RestartRules::of(Container(&container), RestartPolicy::Never);
        assert!(
            rules.restarts(42, false) && !rules.restarts(1, false) && !rules.restarts(137, true)
        );
        let others = serde_json::json!({"restartPolicyRules": [
            {"action": "Restart", "exitCodes": {"operator": "NotIn", "values": [0, 3]}}]});
        let rules = RestartRules::of(Container(&others), RestartPolicy::Never);
        assert!(rules.restarts(1, false) && !rules.restarts(3, false) && !rules.restarts(0, false));
    }

    #[test]
    fn durations_are_written_as_go_writes_them() {
        for (millis, text) in [
            (0, "0s"),
            (250, "250ms"),
            (1500, "1.5s"),
            (80_000, "1m20s"),
            (300_000, "5m0s"),
        ] {
            assert_eq!(go_duration(Duration::from_millis(millis)), text);
        }
    }
}
