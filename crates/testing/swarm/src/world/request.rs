//! Simulated requests. Each steps a [`RequestHandler`] inline, and the results of its waits come
//! back as events.

use std::time::Duration;

use coracle_api::{Method, Request, Response, Revision, Status};
use coracle_apiserver::{Callout, Heartbeats, WebhookScript};
use coracle_base::Instant;
use coracle_engine::{
    ActionId, Input, Interrupted, ProposalOutcome, Reply, RequestHandler, Step, Wait, Waited,
    unavailable,
};
use coracle_store::Transaction;

use super::mutant::predict;
use super::node::Requester;
use super::task::{Callback, Process};
use super::{Event, EventKey, World};
use crate::Mutation;
use crate::history::{Outcome, Ticket};

/// The sender of a request.
#[derive(Debug)]
pub(crate) enum Origin {
    /// The test.
    Test(Ticket),
    /// A member's control plane, in one of its runs.
    ControlLoop(usize, u64, ActionId),
    /// A client that follows a resource, in one of its attempts.
    Follower { follower: usize, attempt: u64 },
    /// A node.
    Node(Requester),
    /// A task of the member itself.
    Task(Process, Callback<Response>),
}

/// The request that a proposal belongs to, and its index in that request's batch of proposals.
#[derive(Clone, Copy, Debug)]
pub(super) struct Proposer {
    pub(super) flow: u64,
    index: usize,
}

/// A request on its way to a member.
#[derive(Debug)]
pub(crate) struct Flow {
    origin: Origin,
    /// The member that the request is sent to.
    member: usize,
    requester: coracle_engine::Requester,
    request: Request,
}

impl Flow {
    pub(crate) fn new(origin: Origin, term: Option<u64>, request: Request) -> Self {
        let requester = match term {
            Some(term) => coracle_engine::Requester::Leader { term },
            None => coracle_engine::Requester::Unconditional,
        };
        Self {
            origin,
            member: 0,
            requester,
            request,
        }
    }

    /// Sets the requester.
    pub(super) fn by(self, requester: coracle_engine::Requester) -> Self {
        Self { requester, ..self }
    }

    /// Sets the member that the request is sent to.
    pub(crate) fn via(self, member: usize) -> Self {
        Self { member, ..self }
    }

    /// The method, path and user, for the trace.
    pub(super) fn summary(&self) -> (Method, &str, &str) {
        (
            self.request.method,
            &self.request.path,
            &self.request.user.name,
        )
    }
}

/// A request that a member has accepted, or a wait of one of its tasks.
#[derive(Debug)]
pub(super) struct Running {
    waiter: Waiter,
    member: usize,
    waiting: Option<Waiting>,
    /// The event that times out the wait.
    deadline: Option<EventKey>,
}

/// The receiver of a wait's result.
#[derive(Debug)]
enum Waiter {
    Request(Origin, Box<RequestHandler>),
    Task(Callback<Waited>),
}

/// What a request waits for.
#[derive(Debug)]
enum Waiting {
    Read,
    Submit,
    /// The outcomes so far.
    SubmitAll(Vec<Option<ProposalOutcome>>),
    Revision(Revision),
}

impl World {
    /// Delivers a request to its member. If that member is down, the client tries the others,
    /// preferring those that are serving.
    pub(super) fn arrive(&mut self, flow: Flow) {
        let is_local = match &flow.origin {
            Origin::ControlLoop(..) | Origin::Task(..) => true,
            Origin::Node(requester) => self.member_with(&requester.node).is_some(),
            Origin::Test(_) | Origin::Follower { .. } => false,
        };
        let tried = if is_local { 1 } else { self.members.len() };
        let tried = (0..tried).map(|next| (flow.member + next) % self.members.len());
        let known = tried.filter(|m| is_local || !self.members[*m].is_outside);
        let running = known.filter(|m| self.members[*m].is_running());
        let Some(member) =
            running.min_by_key(|m| *m != flow.member && !self.members[*m].is_serving())
        else {
            // Nothing has been done yet, so the request can safely be retried.
            return self.respond(flow.origin, unavailable("the server is not up").into());
        };
        if let Some(until) = self.members[member]
            .paused
            .filter(|until| *until > self.now.mono)
        {
            return self.schedule_at(until, Event::Arrive(Box::new(flow.via(member))));
        }
        let Flow {
            origin,
            requester,
            request,
            ..
        } = flow;
        let rng = self.rng.fork();
        let (handler, step) = RequestHandler::start(
            &self.members[member],
            &self.options,
            &Heartbeats::default(),
            self.now,
            request,
            requester,
            rng,
        );
        let id = self.add_flow(member, Waiter::Request(origin, Box::new(handler)));
        self.take_step(id, member, step);
    }

    /// Waits for the member on behalf of a task, as a request would.
    pub(crate) fn wait(
        &mut self,
        process: Process,
        wait: Wait,
        then: impl FnOnce(&mut Self, Waited) + Send + 'static,
    ) {
        let then = Callback::new(move |world: &mut Self, waited| {
            world.after(process, Duration::ZERO, "has waited", |world| {
                then(world, waited);
            });
        });
        let id = self.add_flow(process.member, Waiter::Task(then));
        self.start_wait(id, process.member, wait);
    }

    fn add_flow(&mut self, member: usize, waiter: Waiter) -> u64 {
        let id = self.next_flow;
        self.next_flow += 1;
        self.flows.insert(
            id,
            Running {
                waiter,
                member,
                waiting: None,
                deadline: None,
            },
        );
        id
    }

    /// Resumes a request or a task after its wait.
    pub(super) fn resume(&mut self, id: u64, waited: Waited) {
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let member = flow.member;
        if let Waiter::Request(_, handler) = &mut flow.waiter {
            let step = handler.resume(&self.members[member], self.now, waited);
            self.take_step(id, member, step);
        } else if let Some(Waiter::Task(then)) = self.flows.remove(&id).map(|flow| flow.waiter) {
            then.run(self, waited);
        }
    }

    fn take_step(&mut self, id: u64, member: usize, step: Step) {
        match step {
            Step::Done(reply) => {
                let waiter = self.flows.remove(&id).map(|flow| flow.waiter);
                let Some(Waiter::Request(origin, _)) = waiter else {
                    panic!("only a running request takes steps");
                };
                match (origin, reply) {
                    (Origin::Follower { follower, attempt }, Reply::Watch(watcher)) => {
                        self.stream(member, follower, attempt, watcher);
                    }
                    (origin, reply) => self.respond(origin, reply.into_response()),
                }
            }
            Step::Wait(wait) => self.start_wait(id, member, wait),
            Step::Call(Callout::Webhooks(calls)) => {
                let absent = WebhookScript::unreachable();
                let played = calls
                    .iter()
                    .map(|call| self.webhooks.get(&call.name).unwrap_or(&absent).play(call));
                let (took, outcomes): (Vec<_>, _) = played.unzip();
                let waited = Waited::Webhooks(outcomes);
                self.schedule(
                    took.into_iter().max().unwrap_or_default(),
                    Event::Resume { flow: id, waited },
                );
            }
            Step::Call(_) => {
                let status = Status::internal("no script answers this callout");
                self.take_step(id, member, Step::Done(Reply::Response(status.into())));
            }
        }
    }

    fn start_wait(&mut self, id: u64, member: usize, wait: Wait) {
        match wait {
            Wait::Read
                if self.has_mutation(Mutation::StaleRead) && self.members[member].is_serving() =>
            {
                self.resume(id, Waited::Read(Ok(())));
            }
            Wait::Read => {
                self.begin_wait(id, Waiting::Read, None);
                let read = self.members[member].read(id);
                self.step_member(member, Input::Read(read));
            }
            Wait::Submit { transaction, until } => {
                self.begin_wait(id, Waiting::Submit, Some(until));
                self.submit(member, Proposer { flow: id, index: 0 }, transaction);
            }
            Wait::SubmitAll {
                transactions,
                until,
            } => {
                self.begin_wait(
                    id,
                    Waiting::SubmitAll(vec![None; transactions.len()]),
                    Some(until),
                );
                for (index, transaction) in transactions.into_iter().enumerate() {
                    self.submit(member, Proposer { flow: id, index }, transaction);
                }
            }
            Wait::Revision { revision, until } => {
                self.begin_wait(id, Waiting::Revision(revision), Some(until));
            }
        }
    }

    fn submit(&mut self, member: usize, from: Proposer, mut transaction: Transaction) {
        self.damage(&mut transaction);
        let proposal = self.members[member].propose(from);
        if matches!(
            self.flows[&from.flow].waiter,
            Waiter::Request(Origin::Test(_), _)
        ) && matches!(self.flows[&from.flow].waiting, Some(Waiting::Submit))
            && self.has_mutation(Mutation::AnswerBeforeCommit)
            && let Some(predicted) = self.members[member]
                .serving_view()
                .map(|view| predict(view, &transaction))
        {
            self.members[member].forget_waits(from.flow);
            self.proposal_ended(from, ProposalOutcome::Applied(predicted));
        }
        self.note_work(member, proposal.0, &transaction);
        self.send_input(member, Input::Submit(proposal, transaction));
    }

    fn begin_wait(&mut self, id: u64, waiting: Waiting, until: Option<Instant>) {
        let is_work = matches!(waiting, Waiting::Revision(_));
        let deadline =
            until.map(|until| self.schedule_keyed(until, Event::Deadline { flow: id, is_work }));
        let flow = self.flows.get_mut(&id).expect("the request runs");
        flow.waiting = Some(waiting);
        flow.deadline = deadline;
    }

    /// Ends a request's wait.
    fn end_wait(&mut self, id: u64, result: impl FnOnce(Waiting) -> Waited) {
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let Some(waiting) = flow.waiting.take() else {
            return;
        };
        if let Some(deadline) = flow.deadline.take() {
            self.cancel(deadline);
        }
        self.schedule(
            Duration::ZERO,
            Event::Resume {
                flow: id,
                waited: result(waiting),
            },
        );
    }

    /// Ends a request's wait without the member's reply. A later answer is dropped.
    pub(super) fn interrupt(&mut self, id: u64, cause: Interrupted) {
        let Some(flow) = self.flows.get(&id) else {
            return;
        };
        self.members[flow.member].forget_waits(id);
        self.end_wait(id, |waiting| match waiting {
            Waiting::Read => Waited::Read(Err(cause)),
            Waiting::Submit => Waited::Submitted(Err(cause)),
            Waiting::SubmitAll(outcomes) => Waited::SubmittedAll(
                outcomes
                    .into_iter()
                    .map(|outcome| outcome.ok_or_else(|| cause.clone()))
                    .collect(),
            ),
            Waiting::Revision(_) => Waited::Revision { reached: false },
        });
    }

    /// Interrupts the reads and proposals of a member that cannot reach a majority.
    pub(super) fn interrupt_without_quorum(&mut self, member: usize) {
        let Some(loss) = self.members[member]
            .plane()
            .and_then(|plane| plane.quorum_loss().cloned())
        else {
            return;
        };
        for id in self.members[member].waiting_flows() {
            self.interrupt(id, Interrupted::QuorumLost(loss.clone()));
        }
    }

    /// Resumes a request that has passed the read barrier.
    pub(super) fn readable(&mut self, id: u64) {
        self.end_wait(id, |_| Waited::Read(Ok(())));
    }

    /// Handles a proposal's outcome. The request resumes once all the proposals of its batch have
    /// one.
    pub(super) fn proposal_ended(&mut self, from: Proposer, outcome: ProposalOutcome) {
        let Proposer { flow: id, index } = from;
        let Some(Waiting::SubmitAll(outcomes)) = self
            .flows
            .get_mut(&id)
            .and_then(|flow| flow.waiting.as_mut())
        else {
            return self.end_wait(id, |_| Waited::Submitted(Ok(outcome)));
        };
        outcomes[index] = Some(outcome);
        if outcomes.iter().all(Option::is_some) {
            let outcomes = outcomes.drain(..).flatten().map(Ok).collect();
            self.end_wait(id, |_| Waited::SubmittedAll(outcomes));
        }
    }

    /// Resumes the requests that waited for this revision on a member.
    pub(super) fn reached(&mut self, member: usize, revision: Revision) {
        let is_reached = |flow: &Running| matches!(flow.waiting, Some(Waiting::Revision(awaited)) if awaited <= revision);
        let reached = self
            .flows
            .iter()
            .filter(|(_, flow)| flow.member == member && is_reached(flow));
        for id in reached.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_wait(id, |_| Waited::Revision { reached: true });
        }
    }

    /// Fails the requests of a stopped member, whose clients lose their connections.
    pub(super) fn requests_lost(&mut self, member: usize) {
        for (_, flow) in self
            .flows
            .extract_if(.., |_, flow| flow.member == member)
            .collect::<Vec<_>>()
        {
            if let Some(deadline) = flow.deadline {
                self.cancel(deadline);
            }
            let Waiter::Request(origin, _) = flow.waiter else {
                continue;
            };
            match origin {
                Origin::Test(ticket) => self.history.end(self.now.mono, ticket, Outcome::Unknown),
                Origin::ControlLoop(..) | Origin::Task(..) => {}
                origin => self.respond(origin, unavailable("the connection was lost").into()),
            }
        }
    }

    /// Delivers a response to the request's sender.
    pub(super) fn respond(&mut self, origin: Origin, response: Response) {
        match origin {
            Origin::Test(ticket) => {
                let outcome = match response.failure() {
                    None => Outcome::Acknowledged(response),
                    // A write that timed out may still be committed.
                    Some(status) if status.code == 504 => Outcome::Unknown,
                    Some(status) => Outcome::Refused(status),
                };
                self.history.end(self.now.mono, ticket, outcome);
            }
            Origin::Follower { follower, attempt } => {
                self.follower_answered(follower, attempt, &response);
            }
            Origin::ControlLoop(member, boot, id) => {
                let input = Input::Responded(id, response);
                self.schedule(
                    Duration::ZERO,
                    Event::ControlLoop {
                        member,
                        boot,
                        input,
                    },
                );
            }
            Origin::Node(to) => {
                let delay = self.network_delay();
                self.schedule(delay, Event::Response { to, response });
            }
            Origin::Task(process, then) => {
                let label = format!("is answered {}", response.status);
                self.after(process, Duration::ZERO, label, |world| {
                    then.run(world, response);
                });
            }
        }
    }
}
