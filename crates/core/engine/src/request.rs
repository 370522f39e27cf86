//! The path of a request through a member: the read barrier, the API server, and the resulting
//! proposals.
//!
//! Every driver steps a [`RequestHandler`] for each request, on any thread. The handler decides,
//! and the driver only waits.

mod proposal;
mod wait;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::{Method, Reason, Request, Response, Status};
use coracle_apiserver::{
    Callout, Heartbeats, Listing, Next, Proposed, RequestMachine, Resume, ServerOptions,
    TunnelSpec, Watcher,
};
use coracle_base::{Now, Rng};
use coracle_raft::MemberId;
use coracle_store::Transaction;

use crate::credentials::{Credential, KeyHolder};
use crate::membership::removed_node;
use crate::readiness::{Barrier, Published};

pub use proposal::Proposal;
pub use wait::{Interrupted, Wait, Waited, unavailable};

/// How long a read waits for a revision that the member has not reached (Kubernetes' own three
/// seconds).
const REVISION_WAIT: Duration = Duration::from_secs(3);

/// The API server's final result for a request.
#[derive(Debug)]
pub enum Reply {
    /// A complete response.
    Response(Response),
    /// A large list, written as it is sent.
    List(Box<Listing>),
    /// A stream of watch events.
    Watch(Box<Watcher>),
    /// A byte stream to or from a pod.
    Tunnel(TunnelSpec),
}

impl Reply {
    /// Converts the result for a caller that cannot handle streams. A stream becomes a 400.
    pub fn into_response(self) -> Response {
        match self {
            Self::Response(response) => response,
            Self::List(listing) => listing.into_response(),
            Self::Watch(_) | Self::Tunnel(_) => {
                Status::bad_request("streams are not served here").into()
            }
        }
    }
}

/// What the driver does next for a request.
#[derive(Debug)]
pub enum Step {
    /// The request has finished.
    Done(Reply),
    /// Wait for the member, and resume the handler with the result.
    Wait(Wait),
    /// Make an external call, and resume the handler with [`Waited::Called`] or
    /// [`Waited::Webhooks`].
    Call(Callout),
}

/// On whose behalf a request runs, which determines the condition under which its writes commit.
#[derive(Clone, Debug)]
pub enum Requester {
    /// A caller with nothing to revoke, such as the embedding program or an anonymous client.
    Unconditional,
    /// A client with a token or a certificate. Its writes fail once the credential is revoked.
    Client(Credential),
    /// A node in the process of this full member. It cannot register once the member is removed.
    NodeOf(MemberId),
    /// A controller of the leader. Its writes fail in any other term.
    Leader {
        /// The term of [`crate::Output::Prepare`].
        term: u64,
    },
    /// A controller that records its progress. Its write commits together with this transaction's
    /// preconditions and writes, or not at all.
    With(Arc<Transaction>),
}

impl Requester {
    fn term(&self) -> Option<u64> {
        match self {
            Self::Leader { term } => Some(*term),
            Self::Unconditional | Self::Client(_) | Self::NodeOf(_) | Self::With(_) => None,
        }
    }
}

/// The state machine that handles one request.
#[derive(Debug)]
pub struct RequestHandler {
    machine: RequestMachine,
    requester: Requester,
    /// Whether a member without a majority may answer from its last state.
    accepts_stale: bool,
    /// The transaction in flight.
    proposal: Option<Proposal>,
}

impl RequestHandler {
    /// Starts a request. `rng` provides UIDs and generated names.
    pub fn start(
        member: &impl KeyHolder,
        options: &Arc<ServerOptions>,
        heartbeats: &Heartbeats,
        now: Now,
        request: Request,
        requester: Requester,
        rng: Rng,
    ) -> (Self, Step) {
        // A leader's controllers need no barrier. Its view is current, and if it has been deposed,
        // the store rejects the transactions of its term.
        let barrier = if requester.term().is_some() {
            Barrier::Never
        } else {
            Barrier::of(&request, options, member)
        };
        let accepts_stale = barrier == Barrier::First && is_interactive_read(&request);
        let again = (barrier == Barrier::UnlessProposed).then(|| request.clone());
        let new = |request| {
            RequestMachine::new(Arc::clone(options), request, rng.clone())
                .with_heartbeats(heartbeats.clone())
        };
        let mut handler = Self {
            machine: new(request),
            requester,
            accepts_stale,
            proposal: None,
        };
        if barrier == Barrier::First {
            return (handler, Step::Wait(Wait::Read));
        }
        let next = handler.machine.advance(&member.view(), now, Resume::Start);
        let step = match again {
            // A request may skip the barrier if it ends in a transaction, whose preconditions catch
            // a stale view. This one did not, so start over behind the barrier.
            Some(request) if !matches!(next, Next::Propose(_)) => {
                handler.machine = new(request);
                Step::Wait(Wait::Read)
            }
            _ => handler.follow(member, now, next),
        };
        let step = handler.guard(member, step);
        (handler, step)
    }

    /// Resumes the request with the result of the last step.
    ///
    /// # Panics
    ///
    /// Panics after [`Step::Done`], or on a result that the last step did not ask for. Both are
    /// bugs in the driver.
    pub fn resume(&mut self, member: &impl KeyHolder, now: Now, waited: Waited) -> Step {
        let step = self.next_step(member, now, waited);
        self.guard(member, step)
    }

    /// Adds a precondition to a client's write, so that it fails if the client's credential was
    /// revoked by an entry that this member has not applied yet.
    ///
    /// A write passes no read barrier, so a member that wakes from sleep would otherwise forward
    /// the writes of revoked credentials. Even a sole member needs this, because a revocation may
    /// be waiting in its log.
    fn guard(&self, member: &impl KeyHolder, mut step: Step) -> Step {
        let Requester::Client(credential) = &self.requester else {
            return step;
        };
        let transactions = match &mut step {
            Step::Wait(Wait::Submit { transaction, .. }) => std::slice::from_mut(transaction),
            Step::Wait(Wait::SubmitAll { transactions, .. }) => transactions.as_mut_slice(),
            _ => return step,
        };
        let trust = member.trust();
        for transaction in transactions {
            if let Err(status) = trust.guard(credential, transaction) {
                return Step::Done(Reply::Response(status.into()));
            }
        }
        step
    }

    fn next_step(&mut self, member: &impl Published, now: Now, waited: Waited) -> Step {
        if let Some(proposal) = &mut self.proposal {
            let step = proposal.resume(member, waited);
            return self.proposed(member, now, step);
        }
        let resume = match waited {
            Waited::Read(Ok(())) => Resume::Start,
            Waited::Read(Err(cause)) => {
                let refusal = || Reply::Response(cause.read_status().into());
                return Step::Done(self.serve_stale(member, now).unwrap_or_else(refusal));
            }
            Waited::Submitted(_) => {
                panic!("a request without a proposal was resumed with an outcome")
            }
            Waited::SubmittedAll(outcomes) => {
                let outcomes = outcomes
                    .into_iter()
                    .map(|outcome| proposal::result(member, outcome));
                Resume::CompletedAll(
                    outcomes
                        .map(|result| result.map_or_else(Proposed::Failed, Proposed::Completed))
                        .collect(),
                )
            }
            Waited::Revision { reached: true } => Resume::Reached,
            Waited::Revision { reached: false } => Resume::NotReached,
            Waited::Called(result) => Resume::Called(result),
            Waited::Webhooks(outcomes) => Resume::WebhooksCalled(outcomes),
        };
        self.advance(member, now, resume)
    }

    fn advance(&mut self, member: &impl Published, now: Now, resume: Resume) -> Step {
        // The handler fetches the view anew each time. If it held one across a wait, every object
        // that is replaced in the meantime would stay in memory.
        let next = self.machine.advance(&member.view(), now, resume);
        self.follow(member, now, next)
    }

    fn follow(&mut self, member: &impl Published, now: Now, next: Next) -> Step {
        match next {
            Next::Respond(response) => Step::Done(Reply::Response(response)),
            Next::List(listing) => Step::Done(Reply::List(listing)),
            Next::Watch(watcher) => Step::Done(Reply::Watch(watcher)),
            Next::Tunnel(tunnel) => Step::Done(Reply::Tunnel(tunnel)),
            Next::Call(callout) => Step::Call(callout),
            Next::WaitFor(revision) => Step::Wait(Wait::Revision {
                revision,
                until: now.mono + REVISION_WAIT,
            }),
            Next::Propose(mut transaction) => {
                transaction.term = self.requester.term();
                if let Requester::NodeOf(id) = self.requester
                    && let Err(status) =
                        removed_node::guard_registration(&member.view(), id, &mut transaction)
                {
                    return Step::Done(Reply::Response(status.into()));
                }
                if let Requester::With(along) = &self.requester {
                    let view = member.view();
                    if !along.preconditions.iter().all(|it| it.holds_in(&view)) {
                        let message = "the state from which the request was decided has changed";
                        let status = Status::failure(409, Some(Reason::Conflict), message);
                        return Step::Done(Reply::Response(status.into()));
                    }
                    transaction
                        .preconditions
                        .extend_from_slice(&along.preconditions);
                    transaction.writes.extend_from_slice(&along.writes);
                }
                let (proposal, step) = Proposal::retrying(member, now.mono, transaction);
                self.proposal = Some(proposal);
                self.proposed(member, now, step)
            }
            Next::ProposeAll(mut transactions) => {
                if let Some(loss) = member.quorum_loss() {
                    let refusals = transactions
                        .iter()
                        .map(|_| Proposed::Failed(wait::refused(&loss)));
                    return self.advance(member, now, Resume::CompletedAll(refusals.collect()));
                }
                for transaction in &mut transactions {
                    transaction.term = self.requester.term();
                }
                Step::Wait(Wait::SubmitAll {
                    transactions,
                    until: now.mono + proposal::PROPOSAL_WAIT,
                })
            }
        }
    }

    fn proposed(&mut self, member: &impl Published, now: Now, step: proposal::Step) -> Step {
        match step {
            ControlFlow::Continue(wait) => Step::Wait(wait),
            ControlFlow::Break(result) => {
                self.proposal = None;
                self.advance(
                    member,
                    now,
                    result.map_or_else(Resume::Failed, Resume::Completed),
                )
            }
        }
    }

    /// Answers a person's read from the last known state, with a warning, if the member has lost
    /// its majority. Returns `None` for any other request, and for a read that the state alone
    /// cannot answer.
    fn serve_stale(&mut self, member: &impl Published, now: Now) -> Option<Reply> {
        let loss = member.quorum_loss().filter(|_| self.accepts_stale)?;
        self.machine
            .warn(format!("this is the last known state: {loss}"));
        match self
            .machine
            .advance(&member.last_view(), now, Resume::Start)
        {
            Next::Respond(response) => Some(Reply::Response(response)),
            Next::List(listing) => Some(Reply::List(listing)),
            // Only logs are allowed. Exec is not a read, although newer clients request it with
            // GET.
            Next::Tunnel(log @ TunnelSpec::Log { .. }) => Some(Reply::Tunnel(log)),
            _ => None,
        }
    }
}

/// Whether a request reads something that is meant for a person, such as a table or a log. Only
/// that may be stale. A person sees the warning, but a script or a controller would act on the state.
fn is_interactive_read(request: &Request) -> bool {
    let agent = request.user_agent.as_deref().unwrap_or_default();
    let segments: Vec<&str> = request.path.split('/').skip(1).collect();
    let is_log = matches!(
        segments[..],
        ["api", "v1", "namespaces", _, "pods", _, "log"]
    );
    let is_discovery = matches!(
        segments[..],
        ["api" | "apis"] | ["api" | "apis", _] | ["apis", _, _] | ["openapi", ..]
    );
    let is_table = request
        .accept
        .as_ref()
        .is_some_and(|it| it.contains("as=Table"));
    // These commands print text, but read plain objects for it.
    let prints_text = request.headers.iter().any(|(name, value)| {
        name == "kubectl-command"
            && matches!(
                value.as_str(),
                "kubectl logs" | "kubectl describe" | "kubectl events"
            )
    });
    let is_for_person = is_log
        || agent.starts_with("coracle/")
        || (agent.starts_with("kubectl") && (is_table || prints_text || is_discovery));
    matches!(request.method, Method::Get | Method::Head) && is_for_person
}

#[cfg(test)]
mod tests;
