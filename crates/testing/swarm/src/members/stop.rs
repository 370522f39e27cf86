//! The orderly stop of a member, whose steps come from the same [`MemberStop`] as in production.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::workload::shutdown::SHUTDOWN_GRACE_MAX;
use coracle_base::Instant;
use coracle_engine::membership::dependents::SAVE_WAIT;
use coracle_engine::membership::handover::MOVE_WAIT;
use coracle_engine::membership::life_cycle::{
    COPIES_WAIT, DEMOTION_WAIT, FLUSH_WAIT, LEADERSHIP_WAIT, MemberStop, Preparation, StopStep,
};
use coracle_engine::{Input, Published as _};
use coracle_raft::MemberId;

use crate::world::World;
use crate::{Mutation, TestCluster};

impl TestCluster {
    /// Stops a member in the order of `coracle down`: its leadership, its pods, and its volumes.
    pub fn shut_down(&mut self, member: MemberId) {
        let m = self.world.index_of(member);
        // A paused process handles the signal when it resumes.
        self.run_until(|c| !c.world.members[m].is_behind(c.world.now.mono));
        let node = self.world.members[m].name();
        let (mut stop, first) = MemberStop::start(Preparation::HandOver, &node);
        let mut running = BTreeSet::from([first]);
        let mut announced = self.world.now.mono;
        // Steps that run at the same time all begin at once, and are awaited one after another.
        while let Some(step) = running.pop_first() {
            self.complete_step(m, step, announced);
            // The invariants check what was saved, so the steps report nothing.
            let mut next = stop.finish(step, Vec::new(), &self.world.members[m].view());
            if next.contains(&StopStep::MovePods) {
                announced = self.world.now.mono;
            }
            // The announcements go out before the pods get their signal.
            next.sort_unstable();
            for step in next.into_iter().rev() {
                self.begin_step(m, step, announced);
                running.insert(step);
            }
        }
        self.world.save_final_checkpoint(m);
        self.world.close_copies(m);
        self.world.stop_member(m);
    }

    fn begin_step(&mut self, m: usize, step: StopStep, announced: Instant) {
        let world = &mut self.world;
        match step {
            StopStep::PassLeadership | StopStep::PassLeadershipAgain => {
                world.send_input(m, Input::HandOver);
            }
            StopStep::MovePods if world.awaits_moves(m, announced) => world.announce_node_stop(m),
            StopStep::AwaitDependents => world.announce_stop(m),
            StopStep::StopPodsWithData if !world.has_mutation(Mutation::VolumesStopFirst) => {
                world.begin_node_shutdown(m);
            }
            StopStep::StopWriting => world.flush_copies(m),
            StopStep::HandOverCopies => world.hand_over_copies(m),
            _ => {}
        }
    }

    /// Runs the cluster until a step has finished, or has run out of time.
    fn complete_step(&mut self, m: usize, step: StopStep, announced: Instant) {
        let stops_volumes_first = self.world.has_mutation(Mutation::VolumesStopFirst);
        match step {
            StopStep::PassLeadership | StopStep::PassLeadershipAgain => {
                self.wait_at_most(LEADERSHIP_WAIT, |world| !world.members[m].leads());
            }
            StopStep::MovePods => {
                self.wait_at_most(MOVE_WAIT, |world| !world.awaits_moves(m, announced));
            }
            StopStep::AwaitDependents => {
                self.wait_at_most(SAVE_WAIT, |world| !world.has_dependents(m, announced));
            }
            StopStep::StopPodsWithData => {
                if !stops_volumes_first {
                    self.wait_for_pods(m);
                }
            }
            StopStep::StopWriting => {
                self.wait_at_most(FLUSH_WAIT, |world| world.are_copies_flushed(m));
                self.world.stop_writing(m);
            }
            StopStep::HandOverCopies => {
                self.wait_at_most(COPIES_WAIT, |world| world.have_copies_handed_over(m));
                self.wait_at_most(DEMOTION_WAIT, |world| !world.awaits_demotions(m));
                if stops_volumes_first {
                    self.world.close_copies(m);
                    self.world.begin_node_shutdown(m);
                    self.wait_for_pods(m);
                }
            }
            // The simulator has no user to warn. A member's lease of the shared address expires,
            // and its remaining pods end with its process, as they do after a crash.
            StopStep::WarnIfMajorityEnds
            | StopStep::ReleaseAddress
            | StopStep::StopRemainingPods => {}
            StopStep::StopPodsOfProcess(_) | StopStep::FlushVolumes => {
                unreachable!("a handover has no step {step:?}")
            }
        }
    }

    fn wait_for_pods(&mut self, m: usize) {
        self.run_until_within(SHUTDOWN_GRACE_MAX, |c| c.world.has_stopped_pods(m));
    }

    fn wait_at_most(&mut self, most: Duration, holds: impl Fn(&World) -> bool) {
        let until = self.world.now.mono + most;
        while !holds(&self.world) && self.world.step(until) {}
    }
}
