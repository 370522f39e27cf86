//! What an application does in the run without faults. The planner spends few faults on anything
//! else.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use coracle_runtime::FaultTarget;
use coracle_runtime::activity::Transport;

use crate::roster::Start;
use crate::trigger::Call;

/// The timers that may be timeouts. Ordinary jitter outlasts the shorter ones, and no fault
/// outlasts the longer ones.
const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(40)..=Duration::from_secs(20);

#[derive(Clone, Debug, Default)]
pub(crate) struct Profile {
    /// The kinds of calls that the pods of each group make after time zero.
    pub(crate) calls: BTreeMap<FaultTarget, BTreeSet<Call>>,
    pub(crate) transports: BTreeSet<Transport>,
    /// The groups of the application to which each of them sends messages, including itself.
    pub(crate) peers: BTreeMap<FaultTarget, BTreeSet<FaultTarget>>,
    /// The groups whose pods make SQL or key-value calls.
    pub(crate) store_users: BTreeSet<FaultTarget>,
    /// The groups whose pods sync a replicated claim.
    pub(crate) replicating: BTreeSet<FaultTarget>,
    /// What its pods do before time zero.
    pub(crate) first_starts: Vec<Start>,
    /// What the pods do that its workloads start after time zero.
    pub(crate) later_starts: Vec<Start>,
    /// The Jobs and CronJobs whose first Job is still in progress when the run ends.
    pub(crate) unfinished: BTreeSet<FaultTarget>,
    /// The longest timer of the application or a check for each power of two. A program that
    /// counts down to a deadline would otherwise have thousands.
    pub(crate) timers: BTreeMap<u32, Duration>,
}

impl Profile {
    pub(crate) fn add_timer(&mut self, timer: Duration) {
        if TIMEOUTS.contains(&timer) {
            let longest = self.timers.entry(timer.as_millis().ilog2()).or_default();
            *longest = timer.max(*longest);
        }
    }

    /// Returns whether a container of this group has started.
    pub(crate) fn has_run(&self, group: &FaultTarget) -> bool {
        let mut starts = self.first_starts.iter().chain(&self.later_starts);
        starts.any(|start| start.pod.group == *group)
    }

    /// Returns whether a group has run, and has finished if it is a Job or a CronJob.
    pub(crate) fn has_run_fully(&self, group: &FaultTarget) -> bool {
        self.has_run(group) && !self.unfinished.contains(group)
    }

    /// Returns whether the application's pods send each other messages.
    pub(crate) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns whether either of two groups sends messages to the other.
    pub(crate) fn are_peers(&self, one: &FaultTarget, other: &FaultTarget) -> bool {
        let sends = |from, to| self.peers.get(from).is_some_and(|peers| peers.contains(to));
        sends(one, other) || sends(other, one)
    }

    pub(crate) fn calls_of(&self, group: &FaultTarget) -> impl Iterator<Item = Call> {
        self.calls.get(group).into_iter().flatten().copied()
    }

    /// Returns the kinds of calls that any pod makes.
    pub(crate) fn kinds_of_calls(&self) -> Vec<Call> {
        let mut kinds = Call::ALL.to_vec();
        kinds.retain(|call| self.calls.values().any(|made| made.contains(call)));
        kinds
    }
}
