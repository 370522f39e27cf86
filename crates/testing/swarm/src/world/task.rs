//! The tasks of a member's process, which stand in for the production driver's `async` code.
//!
//! A task is a chain of callbacks. Each callback runs in an event of its own, so it waits while its
//! member is paused, and never runs after a crash.

use std::fmt;
use std::ops::ControlFlow;
use std::time::Duration;

use coracle_api::{Request, Response, Status};
use coracle_base::Instant;
use coracle_engine::{Proposal, Published as _, Wait, Waited};
use coracle_store::{Applied, Refused, Transaction};

use super::request::{Flow, Origin};
use super::{Event, EventKey, World};

/// One run of a member's process, from a start to the next crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) member: usize,
    boot: u64,
}

/// A task's continuation, which takes the result that the task waited for.
pub(crate) struct Callback<T>(Box<Then<T>>);

type Then<T> = dyn FnOnce(&mut World, T) + Send;

impl<T> Callback<T> {
    pub(crate) fn new(then: impl FnOnce(&mut World, T) + Send + 'static) -> Self {
        Self(Box::new(then))
    }

    pub(crate) fn run(self, world: &mut World, result: T) {
        (self.0)(world, result);
    }
}

impl<T> fmt::Debug for Callback<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Callback")
    }
}

/// The next step of a task.
#[derive(Debug)]
pub(crate) struct TaskStep {
    pub(super) process: Process,
    /// The description in the trace.
    pub(super) label: String,
    /// A timer does not keep the cluster from being idle.
    pub(super) is_timer: bool,
    then: Callback<()>,
}

/// The result of applying a transaction, or the reason why there is none.
pub(crate) type Proposed = Result<Result<Applied, Refused>, Status>;

impl World {
    /// The current run of a member's process.
    pub(crate) fn process(&self, member: usize) -> Process {
        Process {
            member,
            boot: self.members[member].boot,
        }
    }

    /// Whether a process has not crashed or exited.
    pub(crate) fn is_alive(&self, process: Process) -> bool {
        self.process(process.member) == process && self.members[process.member].is_running()
    }

    /// Continues a task after work that takes `delay`.
    pub(crate) fn after(
        &mut self,
        process: Process,
        delay: Duration,
        label: impl Into<String>,
        then: impl FnOnce(&mut Self) + Send + 'static,
    ) {
        let step = TaskStep {
            process,
            label: label.into(),
            is_timer: false,
            then: Callback::new(|world, ()| then(world)),
        };
        self.schedule(delay, Event::Task(step));
    }

    /// Continues a task that sleeps until `due`. The key cancels the timer.
    pub(super) fn sleep_until(
        &mut self,
        process: Process,
        due: Instant,
        label: impl Into<String>,
        then: impl FnOnce(&mut Self) + Send + 'static,
    ) -> EventKey {
        let step = TaskStep {
            process,
            label: label.into(),
            is_timer: true,
            then: Callback::new(|world, ()| then(world)),
        };
        self.schedule_keyed(due.max(self.now.mono), Event::Task(step))
    }

    pub(super) fn run_task(&mut self, step: TaskStep) {
        if self.is_alive(step.process) {
            step.then.run(self, ());
        }
    }

    /// Sends a request to the process's own API server.
    pub(crate) fn request_locally(
        &mut self,
        process: Process,
        request: Request,
        then: impl FnOnce(&mut Self, Response) + Send + 'static,
    ) {
        let label = format!(
            "requests {:?} {} as {}",
            request.method, request.path, request.user.name
        );
        let origin = Origin::Task(process, Callback::new(then));
        let flow = Flow::new(origin, None, request).via(process.member);
        self.after(process, Duration::ZERO, label, |world| world.arrive(flow));
    }

    /// Waits until the member's view has every write that was acknowledged before now.
    pub(crate) fn catch_up(
        &mut self,
        process: Process,
        then: impl FnOnce(&mut Self, Result<(), Status>) + Send + 'static,
    ) {
        if !self.members[process.member].readiness().needs_barrier() {
            return self.after(process, Duration::ZERO, "is current", |world| {
                then(world, Ok(()));
            });
        }
        self.wait(process, Wait::Read, |world, waited| {
            let Waited::Read(passed) = waited else {
                panic!("a read ended with {waited:?}");
            };
            then(world, passed.map_err(|cause| cause.read_status()));
        });
    }

    /// Proposes a transaction, and proposes it again if it certainly had no effect.
    pub(crate) fn propose(
        &mut self,
        process: Process,
        transaction: Transaction,
        then: impl FnOnce(&mut Self, Proposed) + Send + 'static,
    ) {
        let member = &self.members[process.member];
        let (proposal, step) = Proposal::retrying(member, self.now.mono, transaction);
        self.continue_proposal(process, proposal, step, Callback::new(then));
    }

    fn continue_proposal(
        &mut self,
        process: Process,
        mut proposal: Proposal,
        step: ControlFlow<Proposed, Wait>,
        then: Callback<Proposed>,
    ) {
        match step {
            ControlFlow::Continue(wait) => self.wait(process, wait, move |world, waited| {
                let step = proposal.resume(&world.members[process.member], waited);
                world.continue_proposal(process, proposal, step, then);
            }),
            ControlFlow::Break(result) => {
                self.after(process, Duration::ZERO, "has proposed", |world| {
                    then.run(world, result);
                });
            }
        }
    }
}
