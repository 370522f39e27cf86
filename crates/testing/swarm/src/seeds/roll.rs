//! Rollouts to working and broken containers while members and nodes fail. Each Deployment must
//! keep its strategy's promises throughout.

use std::time::Duration;

use super::Run;
use super::load::DEPLOYMENTS;
use crate::{Class, MemberId, Side};

/// Images whose containers work, at once or after a while.
const GOOD: [&str; 3] = ["v1", "v2", "slow"];
/// The good images, plus one whose containers exit before they are ready.
const READY_OR_NEVER: [&str; 4] = ["v1", "v2", "slow", "crashes"];
/// Those images, plus one whose containers are ready for a few seconds at a time.
const ALL: [&str; 5] = ["v1", "v2", "slow", "crashes", "flaps"];

/// The number of rollouts before the last one, which uses working images.
const ROLLOUTS: u64 = 3;
/// The maximum time until the next rollout interrupts the current one.
const ROLLOUT_MAX: Duration = Duration::from_mins(1);
/// The minimum and maximum interval between faults.
const FAULT_INTERVAL: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(20));
/// The maximum outage of a member or a node, which is too short for its pods to count as lost.
const DOWNTIME_MAX: Duration = Duration::from_secs(8);
/// The `minReadySeconds` when containers flap. A flapping container exits at least 16 seconds
/// earlier, because failing members may reject its node's report for that long.
pub(super) const MIN_READY: u64 = 20;

impl Run<'_> {
    /// Rolls every Deployment several times, and finally to a working image.
    pub(super) fn roll(&mut self) {
        let objects = DEPLOYMENTS.map(|name| format!("deployment/{name}"));
        let objects: Vec<String> = objects
            .into_iter()
            .filter(|object| self.c.get(object).is_some())
            .collect();
        for member in self.c.member_ids() {
            // A pod's ready time compares two clocks, so remove any skew.
            self.c.set_clock(member, Duration::ZERO);
        }
        let min_ready = self.plan.min_ready;
        // Without a minimum, a flapping container counts as available each time it runs, and the
        // rollout would remove working pods for it.
        let images = if min_ready == 0 {
            &READY_OR_NEVER[..]
        } else {
            &ALL[..]
        };
        for object in &objects {
            self.c
                .apply(&format!("{object} minReadySeconds={min_ready}"));
        }
        self.c.run_until_converged();
        self.c.begin_rollout_checks();
        for _ in 0..ROLLOUTS {
            for object in &objects {
                let image = self.pick(images);
                self.c.apply(&format!("{object} image={image}"));
            }
            self.c.count(Class::Rollouts);
            let time = self.up_to(ROLLOUT_MAX);
            self.fail_for(time);
        }
        for object in &objects {
            let image = self.pick(&GOOD);
            self.c.apply(&format!("{object} image={image}"));
        }
        self.c.run_until_converged();
        self.check_containers();
        self.c.end_rollout_checks();
    }

    /// Runs for a while, during which members and nodes fail briefly, one at a time.
    fn fail_for(&mut self, time: Duration) {
        let until = self.c.elapsed() + time;
        loop {
            let (least, most) = FAULT_INTERVAL;
            let apart = least + self.up_to(most.saturating_sub(least));
            self.c
                .run_for(apart.min(until.saturating_sub(self.c.elapsed())));
            if self.c.elapsed() >= until {
                return;
            }
            let members = self.c.running_members();
            let nodes = self.c.running_nodes();
            let member = self.pick(&members);
            let node = self.pick(&nodes);
            let downtime = self.up_to(DOWNTIME_MAX);
            match self.rng.below(7) {
                0 => {
                    self.c.crash(member);
                    self.c.run_for(downtime);
                    self.c.restart(member);
                }
                1 => {
                    self.c.cut(member, Side::All);
                    self.c.run_for(downtime);
                    self.c.heal_member(member);
                }
                2 => self.pause_member(member, downtime),
                3 => self.c.transfer_lead(member),
                4 => self.c.restart_agent(&node),
                5 => {
                    self.c.cut_node(&node);
                    self.c.run_for(downtime);
                    self.c.heal_node(&node);
                }
                _ => {
                    self.c.kill_node(&node);
                    self.c.run_for(downtime);
                    self.c.restart_node(&node);
                }
            }
        }
    }

    fn pause_member(&mut self, member: MemberId, time: Duration) {
        self.c.pause(member, time);
        self.c.run_for(time);
    }
}
