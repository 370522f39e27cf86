//! A worker's calls: each goes to the member that the worker follows, at most once, and that
//! member checks it against its current state.

use std::time::Duration;

use coracle_api::{Reason, Request, Response, Revision, Status, UserInfo};
use coracle_base::Instant;
use coracle_engine::worker::{self, CALL_WAIT};
use coracle_engine::{Input, MemberRecord, Wants, unavailable};

use super::WorkerRun;
use crate::invariants::worker_access::{self, Intent};
use crate::world::node::Requester;
use crate::world::task::Process;
use crate::world::{Event, World};
use crate::{Class, Mutation};

/// A worker's request to a full member.
#[derive(Debug)]
pub(crate) enum Call {
    Heartbeat,
    /// A write of the node's agent.
    Agent(Requester, Request),
    /// A write of an attacker who controls the machine.
    Attack(Request),
}

/// A call that has no result yet.
#[derive(Debug)]
pub(super) struct PendingCall {
    state: State,
    /// The agent's request that waits for the answer.
    requester: Option<Requester>,
    deadline: Instant,
}

#[derive(Debug)]
enum State {
    /// The call waits until the worker follows a member.
    Unsent(Message),
    Sent(Process),
    /// The response is held until the mirror reaches this revision, so that it shows the call's
    /// effect.
    Responded(Revision, Response),
}

/// A call as the member gets it.
#[derive(Debug)]
enum Message {
    Heartbeat,
    Write(Box<Request>, Intent),
}

/// Identifies the pending call that a reply belongs to.
#[derive(Debug)]
struct Reply {
    member: Process,
    worker: WorkerRun,
    number: u64,
}

// The worker's side.
impl World {
    /// Makes a call from a worker. Does nothing if the worker's process is not running.
    pub(crate) fn call_from_worker(&mut self, node: &str, call: Call) {
        let run = self.run_of(node);
        let deadline = self.now.mono + CALL_WAIT;
        let id = self.worker(node).id;
        let record = MemberRecord::find(&self.seen, id);
        let is_removed =
            self.is_observed(node) && record.is_some_and(|record| record.wants == Wants::Removed);
        let write = |request, intent| {
            let intent = if is_removed { Intent::Removed } else { intent };
            Message::Write(Box::new(request), intent)
        };
        let (requester, message) = match call {
            Call::Heartbeat => (None, Message::Heartbeat),
            Call::Agent(requester, request) => (Some(requester), write(request, Intent::Honest)),
            Call::Attack(request) => (None, write(request, Intent::Hostile)),
        };
        let Some(process) = self.process_of(&run) else {
            return;
        };
        let pending = PendingCall {
            state: State::Unsent(message),
            requester,
            deadline,
        };
        let number = process.take_number();
        process.calls.insert(number, pending);
        self.advance_calls(&run);
    }

    /// Sends the calls that can be sent, and finishes those that have a result.
    pub(super) fn advance_calls(&mut self, run: &WorkerRun) {
        for (number, mut call) in std::mem::take(&mut self.running(run).calls) {
            call.state = self.advance_call(run, number, call.state);
            let reached = self.running(run).reached;
            let response = match call.state {
                State::Responded(revision, response) if revision <= reached => response,
                _ if self.now.mono >= call.deadline => unknown_outcome(),
                _ => {
                    self.running(run).calls.insert(number, call);
                    continue;
                }
            };
            if let Some(to) = call.requester {
                self.schedule(Duration::ZERO, Event::Response { to, response });
            }
        }
    }

    fn advance_call(&mut self, run: &WorkerRun, number: u64, state: State) -> State {
        let failed = |response| State::Responded(Revision(0), response);
        let process = self.running(run);
        let upstream = process.upstream();
        let quorum_loss = process.quorum_loss.clone();
        match (state, quorum_loss, upstream) {
            (State::Unsent(_), Some(loss), _) => failed(unavailable(&loss.to_string()).into()),
            (State::Unsent(message), None, Some(member)) if self.reaches(run, member) => {
                let reply = Reply {
                    member,
                    worker: run.clone(),
                    number,
                };
                let delay = self.travel_of_worker();
                self.after(member, delay, "is called by a worker", |world| {
                    world.take_call(reply, message);
                });
                State::Sent(member)
            }
            (State::Sent(member), ..) if !self.reaches(run, member) => failed(unknown_outcome()),
            (state, ..) => state,
        }
    }

    fn reaches(&self, run: &WorkerRun, member: Process) -> bool {
        self.is_alive(member) && self.has_path(&run.node, member.member)
    }
}

// The member's side.
impl World {
    fn take_call(&mut self, reply: Reply, message: Message) {
        self.catch_up(reply.member, |world, passed| {
            if let Err(status) = passed {
                return world.reply(reply, status.into());
            }
            let view = world.served_view(reply.member);
            let id = world.worker(&reply.worker.node).id;
            let Some(record) = worker::record_of(&view, id) else {
                let status = Status::failure(403, Some(Reason::Forbidden), "no such worker");
                return world.reply(reply, status.into());
            };
            match message {
                Message::Heartbeat => {
                    world.send_input(reply.member.member, Input::Heartbeat(record.name));
                    world.reply(reply, Response::json(200, "{}"));
                }
                Message::Write(request, intent) => world.write_for_worker(reply, *request, intent),
            }
        });
    }

    fn write_for_worker(&mut self, reply: Reply, request: Request, intent: Intent) {
        let view = self.served_view(reply.member);
        let node = reply.worker.node.clone();
        let summary = format!("{:?} {}", request.method, request.path);
        let permitted = if self.has_mutation(Mutation::WorkerUnrestricted) {
            let user = UserInfo::admin(&node);
            Ok(Request { user, ..request })
        } else {
            worker::check_request(&self.options, &view, &node, &request.into())
                .map(|permitted| permitted.request)
        };
        let member = reply.member;
        let finish = move |world: &mut Self, response: Response| {
            if let Err(broken) = worker_access::check_write(&node, &summary, intent, &response) {
                panic!("{broken}");
            }
            if response.is_success() {
                world.totals.add(Class::WorkerWrites, 1);
            } else if intent == Intent::Hostile {
                world.totals.add(Class::RefusedWorkerWrites, 1);
            }
            world.reply(reply, response);
        };
        match permitted {
            Ok(request) => self.request_locally(member, request, finish),
            Err(status) => finish(self, status.into()),
        }
    }

    fn reply(&mut self, reply: Reply, response: Response) {
        let Reply {
            member,
            worker,
            number,
        } = reply;
        if !self.has_path(&worker.node, member.member) {
            return;
        }
        let view = self.members[member.member].serving_view();
        let revision = view.map_or(Revision(0), coracle_store::View::revision);
        let delay = self.travel_of_worker();
        self.on_worker(worker, delay, "is answered", move |world, run| {
            if let Some(call) = world.running(&run).calls.get_mut(&number) {
                call.state = State::Responded(revision, response);
                world.advance_calls(&run);
            }
        });
    }
}

/// The failure of a call that may have taken effect.
fn unknown_outcome() -> Response {
    Status::failure(504, Some(Reason::Timeout), "the call has no answer").into()
}
