//! The driver of the member controllers. Every member steps one [`MemberManager`] for each.
//!
//! To add a controller, implement [`Simulated`] for it, and start it in
//! [`World::start_controllers`].

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use coracle_api::{ObjectKey, Revision};
use coracle_engine::member_controller::{
    Context, Departures, Input, Job, MemberController, MemberManager, Output, RemovedNodes,
    Restores,
};
use coracle_store::{Transaction, View};

use super::task::{Callback, Process};
use super::{EventKey, World};

/// A member controller whose calls the simulator can answer.
pub(super) trait Simulated: MemberController {
    /// Starts the IO of a call. It must run `reply` once, unless the process crashes first.
    fn call(
        world: &mut World,
        process: Process,
        call: Self::Call,
        reply: Callback<Self::CallResult>,
    );
}

/// The controllers of a running member.
#[derive(Debug, Default)]
pub(super) struct Controllers {
    by_name: BTreeMap<&'static str, Running>,
    /// The revision and the leadership for which the managers were last woken.
    seen: Option<(Revision, bool)>,
}

#[derive(Debug)]
struct Running {
    manager: Box<dyn AnyManager>,
    /// Steps the manager with [`Input::Wake`].
    wake: fn(&mut World, Process),
    timer: Option<EventKey>,
}

/// The part of a [`MemberManager`] that does not depend on its controller's type.
trait AnyManager: Any + Debug + Send {
    fn has_changes(&self, view: &View) -> bool;
}

impl<C: MemberController> AnyManager for MemberManager<C> {
    fn has_changes(&self, view: &View) -> bool {
        self.change_filter()(view)
    }
}

impl World {
    /// Starts the controllers of a member that has caught up. As in production, they never see the
    /// empty view of a starting member.
    pub(super) fn start_controllers(&mut self, m: usize) {
        let process = self.process(m);
        let member = &self.members[m];
        self.start_controller(process, RemovedNodes::new(member.id, member.name()));
        self.start_controller(process, Departures);
        self.start_controller(process, Restores::new(self.members[m].name()));
        self.start_node_controllers(m);
        self.start_volume_host(m);
    }

    pub(super) fn start_controller<C: Simulated>(&mut self, process: Process, controller: C) {
        let running = Running {
            manager: Box::new(MemberManager::new(controller)),
            wake: |world, process| world.step_controller::<C>(process, Input::Wake),
            timer: None,
        };
        let controllers = &mut self.members[process.member].controllers;
        controllers.by_name.insert(C::NAME, running);
        self.step_controller::<C>(process, Input::Wake);
    }

    /// Wakes the controllers that watch what has changed in a member's last step.
    pub(super) fn wake_controllers(&mut self, m: usize) {
        let member = &self.members[m];
        let Some(view) = member.serving_view() else {
            return;
        };
        let current = (view.revision(), member.leads());
        let seen = member.controllers.seen;
        if seen == Some(current) {
            return;
        }
        let has_lead_changed = seen.is_none_or(|(_, led)| led != member.leads());
        let wakes: Vec<_> = member
            .controllers
            .by_name
            .values()
            .filter(|running| has_lead_changed || running.manager.has_changes(view))
            .map(|running| running.wake)
            .collect();
        self.members[m].controllers.seen = Some(current);
        let process = self.process(m);
        for wake in wakes {
            wake(self, process);
        }
    }

    /// Steps a controller's manager, if the process runs one, and starts the jobs that it returns.
    pub(super) fn step_controller<C: Simulated>(
        &mut self,
        process: Process,
        input: Input<C::CallResult>,
    ) {
        let now = self.time_of(process.member);
        let member = &mut self.members[process.member];
        let leads = member.leads();
        let view = member.serving_view().cloned();
        let (Some(view), Some(running)) = (view, member.controllers.by_name.get_mut(C::NAME))
        else {
            return;
        };
        let manager: &mut dyn Any = &mut *running.manager;
        let manager: &mut MemberManager<C> = manager
            .downcast_mut()
            .expect("each controller has a name of its own");
        let context = Context {
            view: &view,
            now,
            leads,
        };
        let outputs = manager.step(context, input);
        let wakeup = manager.next_wakeup();
        let wake = running.wake;
        if let Some(timer) = running.timer.take() {
            self.cancel(timer);
        }
        let timer = wakeup
            .map(|due| self.sleep_until(process, due, C::NAME, move |world| wake(world, process)));
        let controllers = &mut self.members[process.member].controllers;
        if let Some(running) = controllers.by_name.get_mut(C::NAME) {
            running.timer = timer;
        }
        for Output { key, job, .. } in outputs {
            self.start_job::<C>(process, key, job);
        }
    }

    fn start_job<C: Simulated>(&mut self, process: Process, key: ObjectKey, job: Job<C::Call>) {
        match job {
            Job::Request(request) => {
                self.request_locally(process, *request, move |world, response| {
                    world.step_controller::<C>(process, Input::Responded(key, response));
                });
            }
            Job::Call(call) => {
                let label = format!("{} calls for {key}", C::NAME);
                let reply = Callback::new(move |world, result| {
                    world.step_controller::<C>(process, Input::CallFinished(key, result));
                });
                self.after(process, Duration::ZERO, label, move |world| {
                    C::call(world, process, call, reply);
                });
            }
        }
    }
}

impl Simulated for Departures {
    fn call(world: &mut World, process: Process, transaction: Transaction, reply: Callback<bool>) {
        RemovedNodes::call(world, process, transaction, reply);
    }
}

impl Simulated for RemovedNodes {
    fn call(world: &mut World, process: Process, unmark: Transaction, reply: Callback<bool>) {
        world.propose(process, unmark, |world, proposed| {
            reply.run(world, matches!(proposed, Ok(Ok(_))));
        });
    }
}
