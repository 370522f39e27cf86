//! The state that a member's handlers, tasks and node share, and the path of a request through it.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use coracle_api::{Reason, Request, Response, Status};
use coracle_apiserver::rbac::check_request;
use coracle_apiserver::{
    Callout, Heartbeats, Listing, Next, Proposed, RequestMachine, Resume, ServerOptions, TunnelSpec, Watcher,
};
use coracle_base::{Now, Rng};
use coracle_disk::{BackupPieces, BackupSource};
use coracle_engine::{is_stateless, may_prove_itself, needs_read};
use coracle_network::DataPlane;
use coracle_network::services::OpenPorts;
use coracle_raft::MemberId;
use coracle_store::{Applied, Refused, Transaction, View};
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::attendance::Origin;
use crate::audit::AuditLog;
use crate::auth::Authenticator;
use crate::brain::{Message, Settled};
use crate::clock::Clock;
use crate::extensions::Extensions;
use crate::http::dashboard::Sessions;
use crate::http::fair::{PriorityLevels, Turn};
use crate::images::Images;
use crate::join::Gate;
use crate::key_values::KeyValues;
use crate::logs::LogStore;
use crate::metrics::Metrics;
use crate::node::Nodes;
use crate::peers::Peers;
use crate::quorum::{self, Quorum};
use crate::reconciler::Reconciler;
use crate::tls::Authority;

/// How long a read waits for a revision that the member has not reached (Kubernetes' own three seconds).
const REVISION_WAIT: Duration = Duration::from_secs(3);
/// How long a proposal may take before the client is told that its outcome is not known.
const PROPOSAL_WAIT: Duration = Duration::from_secs(30);
/// How many leaders a transaction is offered to, when those before are certain not to have it.
const LEADERS_TRIED_MAX: usize = 5;
/// How long a member that stops waits for another one to lead.
const HAND_OVER_WAIT: Duration = Duration::from_secs(1);

/// An order to the embedding program about one of its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Stop it.
    Stop(MemberId),
    /// Start it again.
    Start(MemberId),
}

/// The API server's final result for a request.
#[derive(Debug)]
pub(crate) enum Answer {
    /// A whole response.
    Response(Response),
    /// A large list, written as it is sent.
    List(Box<Listing>),
    /// A stream of watch events.
    Watch(Box<Watcher>),
    /// A byte stream to or from a pod.
    Tunnel(TunnelSpec),
}

/// Authentication, admission and limits for clients and joining machines.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) authenticator: Authenticator,
    pub(crate) sessions: Sessions,
    pub(crate) authority: Authority,
    /// The bounds on requests.
    pub(crate) requests: PriorityLevels,
    /// Bounds the WebAssembly images in memory, which are too large for [`crate::Limits::body_bytes`].
    pub(crate) image_uploads: Semaphore,
    /// The log of requests, where one is wanted.
    pub(crate) audit: Option<Arc<AuditLog>>,
    /// Lets other machines join, where the cluster can have more.
    pub(crate) gate: Option<Gate>,
}

/// How a member stands in its cluster, as its brain says.
#[derive(Debug)]
pub(crate) struct Standing {
    /// Whether this member leads.
    pub(crate) leads: watch::Receiver<bool>,
    /// Whether the view has every write from before this member's start. Until then the view is empty.
    pub(crate) is_current: AtomicBool,
    /// Whether this member is current and the only one: then its view is always the newest.
    pub(crate) alone: AtomicBool,
    /// Whether this member was removed from the cluster.
    pub(crate) removed: AtomicBool,
    /// Whether this member reaches a majority of its group.
    pub(crate) quorum: Quorum,
}

/// The program that a member runs in, with all its members.
#[derive(Debug)]
pub(crate) struct Program {
    /// The queue of orders to the embedding program.
    pub(crate) orders: mpsc::Sender<Order>,
    /// Whether it has one member.
    pub(crate) is_single: bool,
    /// The ports that its members hold for Services.
    pub(crate) open_ports: Arc<OpenPorts>,
    /// The reason of the first member that failed.
    pub(crate) failure: Arc<OnceLock<String>>,
    /// Cancelled when every member stops.
    pub(crate) shutdown: CancellationToken,
}

/// The state that the parts of a member share.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) clock: Clock,
    pub(crate) origin: Origin,
    pub(crate) rng: Arc<Mutex<Rng>>,
    pub(crate) options: Arc<ServerOptions>,
    pub(crate) access: Access,
    pub(crate) backup: BackupSource,
    pub(crate) brain: mpsc::Sender<Message>,
    /// The brain's queue for messages that must not wait behind proposals.
    pub(crate) urgent: mpsc::Sender<Message>,
    pub(crate) views: watch::Receiver<View>,
    pub(crate) standing: Standing,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) peers: Arc<Peers>,
    pub(crate) nodes: Arc<Nodes>,
    /// The address of this member's node, where others reach it.
    pub(crate) node_address: watch::Sender<Option<IpAddr>>,
    /// The ways to pods and Services.
    pub(crate) data_plane: Arc<DataPlane>,
    /// The ways to webhooks and aggregated API servers.
    pub(crate) extensions: Extensions,
    pub(crate) images: Arc<Images>,
    pub(crate) logs: Arc<LogStore>,
    pub(crate) metrics: Metrics,
    pub(crate) program: Program,
    /// Cancelled when this member stops.
    pub(crate) shutdown: CancellationToken,
    /// The guests' key-value writes in flight.
    pub(crate) key_values: KeyValues,
}

impl Process {
    /// The time.
    pub(crate) fn now(&self) -> Now {
        self.clock.now()
    }

    /// The newest view.
    pub(crate) fn view(&self) -> View {
        self.views.borrow().clone()
    }

    /// Whether this member has caught up since its start. Ask before [`Self::view`], which is empty until then.
    pub(crate) fn is_current(&self) -> bool {
        self.standing.is_current.load(Ordering::Acquire)
    }

    /// A generator of its own for one request or task.
    pub(crate) fn fork_rng(&self) -> Rng {
        self.rng.lock().expect("nothing panics while it draws").fork()
    }

    /// The handles for a controller that needs IO.
    pub(crate) fn reconciler(&self) -> Reconciler {
        let (views, leads) = (self.views.clone(), self.standing.leads.clone());
        Reconciler { views, leads, api: Arc::clone(&self.data_plane.api), shutdown: self.shutdown.clone() }
    }

    /// Transfers the leadership before this member stops, and waits at most a second for it. That spares the cluster an election timeout.
    pub(crate) async fn hand_over(&self) {
        let mut leads = self.standing.leads.clone();
        if !*leads.borrow() || self.shutdown.is_cancelled() || !self.has_heir().await {
            return;
        }
        if self.brain.send(Message::HandOver).await.is_ok() {
            let _ = tokio::time::timeout(HAND_OVER_WAIT, leads.wait_for(|leads| !*leads)).await;
        }
    }

    /// Whether another voter is there that could lead.
    async fn has_heir(&self) -> bool {
        let (reply, status) = oneshot::channel();
        let _ = self.brain.send(Message::Status(reply)).await;
        let is_heir = |status: &coracle_raft::Status| {
            status.peers.iter().any(|peer| peer.active && status.membership.voters.contains(&peer.id))
        };
        status.await.is_ok_and(|status| is_heir(&status))
    }

    /// Stops this member after a fatal error, and the process if it has no other member.
    pub(crate) fn fail(&self, why: String) {
        tracing::error!(why, "a member stops");
        let _ = self.program.failure.set(why);
        self.shutdown.cancel();
        if self.program.is_single {
            self.program.shutdown.cancel();
        }
    }

    /// Takes a request to its end, or to the stream that it turns into. `turn` is the slot that a client over a socket holds.
    pub(crate) async fn answer(&self, request: Request, turn: Option<&mut Turn>) -> Answer {
        self.answer_in_term(request, None, turn).await
    }

    async fn answer_in_term(&self, request: Request, term: Option<u64>, mut turn: Option<&mut Turn>) -> Answer {
        let is_current = self.is_current();
        let mut waits = term.is_none()
            && if is_current {
                needs_read(&request) && !self.standing.alone.load(Ordering::Acquire)
            } else {
                // The empty view was never the cluster's state, so it does not even answer `resourceVersion=0`.
                !is_stateless(&request) || check_request(&self.options, &self.view(), &request).is_err()
            };
        // A write need not wait: see `may_prove_itself`. With any other result, the request runs again on a current view.
        let again = (waits && is_current && may_prove_itself(&request)).then(|| request.clone());
        if waits && again.is_none() {
            if let Err(status) = self.read().await {
                return self.answer_from_last(&request).unwrap_or_else(|| Answer::Response(status.into()));
            }
            waits = false;
        }
        let mut machine = self.machine(request);
        let mut resume = Resume::Start;
        loop {
            // A view that lived across the waits below would keep every replaced object in memory.
            let mut next = machine.advance(&self.view(), self.now(), resume);
            if std::mem::take(&mut waits)
                && !matches!(next, Next::Propose(_))
                && let Some(request) = again.clone()
            {
                if let Err(status) = self.read().await {
                    return Answer::Response(status.into());
                }
                machine = self.machine(request);
                next = machine.advance(&self.view(), self.now(), Resume::Start);
            }
            resume = match next {
                Next::Respond(response) => return Answer::Response(response),
                Next::List(listing) => return Answer::List(listing),
                Next::Watch(watcher) => return Answer::Watch(watcher),
                Next::Tunnel(tunnel) => return Answer::Tunnel(tunnel),
                Next::Propose(mut transaction) => {
                    transaction.term = term;
                    match self.propose_to_a_leader(transaction).await {
                        Ok(outcome) => Resume::Settled(outcome),
                        Err(status) => Resume::Unsettled(status),
                    }
                }
                Next::ProposeAll(mut transactions) => {
                    for transaction in &mut transactions {
                        transaction.term = term;
                    }
                    Resume::SettledAll(self.propose_all(transactions).await)
                }
                Next::WaitFor(revision) => {
                    let mut views = self.views.clone();
                    let reached = views.wait_for(|view| view.revision() >= revision);
                    match tokio::time::timeout(REVISION_WAIT, reached).await {
                        Ok(Ok(_)) => Resume::Reached,
                        _ => Resume::NotReached,
                    }
                }
                Next::Call(Callout::Usage) => Resume::Called(Ok(self.usage().await)),
                Next::Call(Callout::Webhooks(calls)) => match self.call_webhooks(&calls, turn.as_deref_mut()).await {
                    Ok(outcomes) => Resume::Answered(outcomes),
                    Err(status) => return Answer::Response(status.into()),
                },
                Next::Call(callout) => Resume::Called(self.access.authenticator.answer(callout)),
            };
        }
    }

    /// The usage of the cluster's nodes, this process's first.
    async fn usage(&self) -> serde_json::Value {
        let mut usages = self.nodes.usage.all();
        usages.extend(self.peers.usage().await);
        serde_json::json!(usages)
    }

    pub(crate) fn machine(&self, request: Request) -> RequestMachine {
        RequestMachine::new(Arc::clone(&self.options), request, self.fork_rng())
            .with_heartbeats(self.heartbeats.clone())
    }

    /// A backup of everything that was acknowledged before now, in pieces; sealed with the keys to the data, or with a passphrase.
    pub(crate) async fn save(&self, passphrase: Option<String>) -> Result<BackupPieces, Status> {
        self.read().await?;
        let (reply, state) = oneshot::channel();
        self.brain.send(Message::State(reply)).await.map_err(|_| stopping())?;
        let (view, place) = state.await.map_err(|_| stopping())?;
        let (source, now) = (self.backup.clone(), self.now().wall);
        let saved =
            tokio::task::spawn_blocking(move || crate::backup::save(&source, &view, place, now, passphrase.as_deref()));
        let saved = saved.await.map_err(|error| Status::internal(format!("the backup was not made: {error}")))?;
        saved.map_err(|error| Status::bad_request(error.to_string()))
    }

    /// Waits until the view has everything that was acknowledged before now.
    pub(crate) async fn read(&self) -> Result<(), Status> {
        if self.standing.alone.load(Ordering::Acquire) {
            return Ok(());
        }
        let (reply, readable) = oneshot::channel();
        if self.brain.send(Message::Read(reply)).await.is_err() {
            return Err(stopping());
        }
        tokio::select! {
            readable = readable => match readable {
                Ok(true) => Ok(()),
                Ok(false) => Err(timed_out()),
                Err(_) => Err(stopping()),
            },
            why = self.standing.quorum.lost() => Err(quorum::refused(&why)),
            () = self.shutdown.cancelled() => Err(stopping()),
        }
    }

    /// The same for a request that must end in a whole response: those of nodes.
    ///
    /// The box keeps the request's large future out of each caller, an embedding program included.
    pub(crate) fn respond(&self, request: Request) -> BoxFuture<'_, Response> {
        Box::pin(async move { Self::whole(self.answer(request, None).await) })
    }

    /// The same for a request of the control plane: its transactions count in the term of its lead only.
    pub(crate) async fn respond_in_term(&self, request: Request, term: u64) -> Response {
        if request.path == coracle_api::scale_to_zero::IDLE_TIMES_PATH {
            return crate::data_plane::idle_times(self).await;
        }
        let read = (request.method == coracle_api::Method::Get).then(|| request.clone());
        match (self.answer_in_term(request, Some(term), None).await, read) {
            (Answer::Tunnel(TunnelSpec::Aggregated { backend, .. }), Some(read)) => {
                self.read_aggregated(backend, &read).await
            }
            (answer, _) => Self::whole(answer),
        }
    }

    fn whole(answer: Answer) -> Response {
        match answer {
            Answer::Response(response) => response,
            Answer::List(listing) => listing.into_response(),
            Answer::Watch(_) | Answer::Tunnel(_) => Status::bad_request("streams are not served here").into(),
        }
    }

    /// Proposes, and retries when the proposal certainly had no effect. Without a leader, a writer waits like a reader.
    pub(crate) async fn propose_to_a_leader(
        &self,
        transaction: Transaction,
    ) -> Result<Result<Applied, Refused>, Status> {
        if transaction.term.is_some() || self.standing.alone.load(Ordering::Relaxed) {
            return self.propose(transaction).await;
        }
        let deadline = tokio::time::Instant::now() + PROPOSAL_WAIT;
        for _ in 0..LEADERS_TRIED_MAX {
            let settled = self.submit(transaction.clone()).await?;
            match self.settled_by(settled, deadline).await {
                Ok(None) => self.read().await?,
                Ok(Some(outcome)) => return Ok(outcome),
                Err(status) => return Err(status),
            }
        }
        Err(no_leader())
    }

    pub(crate) async fn propose(&self, transaction: Transaction) -> Result<Result<Applied, Refused>, Status> {
        let settled = self.submit(transaction).await?;
        self.settled_by(settled, tokio::time::Instant::now() + PROPOSAL_WAIT).await?.ok_or_else(no_leader)
    }

    /// Hands all of them over before it waits for the first: they share entries of the log, and their fsync.
    async fn propose_all(&self, transactions: Vec<Transaction>) -> Vec<Proposed> {
        let mut submitted = Vec::with_capacity(transactions.len());
        for transaction in transactions {
            submitted.push(self.submit(transaction).await);
        }
        let deadline = tokio::time::Instant::now() + PROPOSAL_WAIT;
        let mut outcomes = Vec::with_capacity(submitted.len());
        for settled in submitted {
            let outcome = match settled {
                Ok(settled) => {
                    self.settled_by(settled, deadline).await.and_then(|outcome| outcome.ok_or_else(no_leader))
                }
                Err(status) => Err(status),
            };
            outcomes.push(outcome.map_or_else(Proposed::Unsettled, Proposed::Settled));
        }
        outcomes
    }

    async fn submit(&self, transaction: Transaction) -> Result<oneshot::Receiver<Settled>, Status> {
        if let Some(why) = self.standing.quorum.why() {
            // A refused write must not take effect later.
            return Err(quorum::refused(&why));
        }
        let (reply, settled) = oneshot::channel();
        self.brain.send(Message::Submit(transaction, reply)).await.map_err(|_| stopping())?;
        Ok(settled)
    }

    /// A transaction's outcome. `None`: no leader took it, and it will never take effect.
    async fn settled_by(
        &self,
        settled: oneshot::Receiver<Settled>,
        deadline: tokio::time::Instant,
    ) -> Result<Option<Result<Applied, Refused>>, Status> {
        let settled = tokio::select! {
            biased;
            settled = tokio::time::timeout_at(deadline, settled) => settled,
            why = self.standing.quorum.lost() => return Err(quorum::unknown(&why)),
        };
        outcome(settled.map_err(|_| timed_out())?)
    }
}

/// Translates the brain's answer. A 503 promises that nothing was written, and client-go sends the request again.
fn outcome(settled: Result<Settled, oneshot::error::RecvError>) -> Result<Option<Result<Applied, Refused>>, Status> {
    match settled {
        Ok(Settled::Applied(outcome)) => Ok(Some(outcome)),
        Ok(Settled::NotLeader) => Ok(None),
        Ok(Settled::Busy) => Err(busy()),
        Ok(Settled::DiskFull) => {
            let message = "the disk of this member is full, so it keeps its log's reserve for deletions; \
                           delete the pods, claims or files that fill the disk";
            Err(Status::failure(507, None, message))
        }
        Ok(Settled::Unknown) => Err(timed_out()),
        // The brain ended while it held the transaction. The other members may still commit it.
        Err(_) => {
            let message = "the server is shutting down; read the object to see whether the change was made";
            Err(Status::failure(504, Some(Reason::Timeout), message))
        }
    }
}

fn timed_out() -> Status {
    Status::failure(504, Some(Reason::Timeout), "Timeout: request did not complete within the allotted timeout")
}

fn busy() -> Status {
    unavailable("too many changes wait to be written, or this member's disk does not answer; try again later")
}

fn no_leader() -> Status {
    unavailable("there is no leader; try again")
}

pub(crate) fn stopping() -> Status {
    unavailable("the server is shutting down")
}

pub(crate) fn starting() -> Status {
    unavailable("this member has just started and has not caught up with the cluster; try again")
}

fn unavailable(message: &str) -> Status {
    let mut status = Status::failure(503, Some(Reason::ServiceUnavailable), message);
    status.details = Some(coracle_api::StatusDetails { retry_after_seconds: 1, ..Default::default() });
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_a_stopping_member_has_taken_is_not_offered_a_retry() {
        let (reply, settled) = oneshot::channel();
        drop(reply);
        let status = outcome(settled.blocking_recv()).expect_err("the brain has ended");
        assert_eq!(status.code, 504);
        assert!(status.details.is_none());
    }
}
