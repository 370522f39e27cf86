//! The client's end of one session: it finds the writer, and notices when that has changed.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::{Reason, Revision, Uid};
use coracle_engine::{ClusterRecord, SHARED_BARRIERS_LEVEL};
use coracle_runtime::{DatabaseError, OpenError};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::direct::Direct;
use super::limits::granted_disk;
use super::pool::{Reusable, Stream, Transport};
use super::{Gateway, Member};
use crate::claim::{Claim, Creation, NoWriter};
use crate::engine::STATEMENT_TIMEOUT;
use crate::protocol::{Channel, Frame, Open, REPLY_BYTES_MAX, Reply, Request, Settings, Target};
use crate::tracker::{RETRY, unexpected_reply};

/// How often each end of a session checks on the other while it waits. A machine that is asleep
/// closes no connections.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long the writer may take beyond the statement's own time, for a thread and a confirmation.
const REPLY_MARGIN: Duration = Duration::from_mins(2);
/// How recent a session's last reply must be for a connection to take it without a round trip. A
/// statement that is sent to a lost writer has an unknown outcome, while an `Open` can be repeated.
const REUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Who asks for which database.
#[derive(Clone, Debug)]
pub(super) enum Source {
    Pod { pod: Uid, label: String },
    User { claim: Claim, client: String },
}

/// What a client needs to begin a session.
#[derive(Debug)]
pub(super) struct Profile {
    pub(super) source: Source,
    pub(super) memory_limit: u64,
    pub(super) settings: Settings,
    /// Drives the streams that the client dials.
    pub(super) runtime: Handle,
}

/// Why an attempt to begin a session failed.
enum Setback {
    /// The reason may go away by itself.
    Temporary(String),
    Final(DatabaseError),
}

impl From<DatabaseError> for Setback {
    fn from(error: DatabaseError) -> Self {
        Self::Final(error)
    }
}

impl From<OpenError> for Setback {
    fn from(error: OpenError) -> Self {
        Self::Temporary(error.message)
    }
}

/// Where a session runs.
#[derive(Debug)]
struct Route {
    /// The writer, or the full member that relays for this worker.
    node: String,
    target: Target,
    /// `None` on a worker.
    claim: Option<Claim>,
    /// The last change to any volume when `target` was found to be current.
    checked: Revision,
}

impl Route {
    /// Returns why the session cannot go on, if it cannot.
    fn obstacle(&mut self, gateway: &Gateway) -> Option<String> {
        let member = match gateway.member() {
            Ok(member) => member,
            Err(error) => return Some(error.to_string()),
        };
        let node = &self.node;
        if member.is_unresponsive(node) {
            return Some(format!("node {node:?} does not answer"));
        }
        let Target::Volume { writer, .. } = &self.target else {
            return None;
        };
        let view = member.state();
        let revision = view.last_change(&PERSISTENT_VOLUMES);
        if revision != self.checked
            && gateway.writer_of(&view, self.claim.as_ref()?).as_ref() != Ok(writer)
        {
            return Some(format!("node {node:?} no longer writes to the database"));
        }
        self.checked = revision;
        None
    }
}

/// An open session. Dropping it closes the stream, which cancels a running request.
#[derive(Debug)]
pub(super) struct Link {
    gateway: Arc<Gateway>,
    route: Route,
    transport: Transport,
    /// Tells whether the thread that polls a request may block.
    pub(super) may_block: fn() -> bool,
    memory_limit: u64,
    /// Set while the last reply allows another connection to take the session.
    reusable: Option<Reusable>,
    /// Whether the session's last request came from an earlier connection.
    needs_renewal: bool,
    /// Whether the last reply, outside a transaction, has shown that the writer was current.
    has_barrier: bool,
    /// Whether the next request shares that barrier.
    shares_barrier: bool,
    /// Whether the other end knows [`Request::ShareBarrier`]. `None` until that matters.
    knows_sharing: Option<bool>,
}

impl Link {
    /// Begins a session, and waits for a writer until `deadline`.
    pub(super) async fn open(
        gateway: &Arc<Gateway>,
        profile: &Profile,
        deadline: Instant,
    ) -> Result<Self, DatabaseError> {
        let mut reason = "its node does not answer".to_owned();
        while Instant::now() < deadline {
            match timeout_at(deadline, Self::try_open(gateway, profile)).await {
                Ok(Ok(link)) => return Ok(link),
                Ok(Err(Setback::Final(error))) => return Err(error),
                Ok(Err(Setback::Temporary(latest))) => reason = latest,
                Err(_) => break,
            }
            sleep(RETRY).await;
        }
        Err(DatabaseError::Unavailable(reason))
    }

    async fn try_open(gateway: &Arc<Gateway>, profile: &Profile) -> Result<Self, Setback> {
        let member = gateway.member()?;
        let mut route = find_route(gateway, &*member, &profile.source).await?;
        if let Some(reason) = route.obstacle(gateway) {
            return Err(Setback::Temporary(reason));
        }
        let stream = match gateway.pool.take(&route.node, &route.target) {
            Some(stream) => stream,
            None => Stream {
                transport: dial(gateway, &*member, &mut route, &profile.runtime).await?,
                session: None,
            },
        };
        let mut link = Self {
            gateway: Arc::clone(gateway),
            route,
            transport: stream.transport,
            may_block: || false,
            memory_limit: profile.memory_limit,
            reusable: stream.session,
            needs_renewal: false,
            has_barrier: false,
            shares_barrier: false,
            knows_sharing: None,
        };
        if let Some(session) = stream.session {
            let fits = session.memory_limit == profile.memory_limit && profile.settings.is_empty();
            if fits && session.answered.elapsed() < REUSE_TIMEOUT {
                link.needs_renewal = true;
                return Ok(link);
            }
            link.expect_done(Request::Close).await?;
        }
        let disk_limit = match &profile.source {
            Source::Pod { pod, .. } => Some(granted_disk(&member.state(), pod)),
            Source::User { .. } => None,
        };
        let request = Request::Open(Open {
            target: link.route.target.clone(),
            memory_limit: profile.memory_limit,
            disk_limit,
            settings: profile.settings.clone(),
        });
        link.expect_done(request).await?;
        Ok(link)
    }

    /// Begins or ends a session.
    async fn expect_done(&mut self, request: Request) -> Result<(), Setback> {
        match self.exchange(&request).await {
            Reply::Done => Ok(()),
            Reply::Refused(error) => Err(error.into()),
            Reply::Ended(reason) | Reply::Lost(reason) => Err(Setback::Temporary(reason)),
            Reply::Ran(_) | Reply::Chunk(_) => Err(unexpected_reply().into()),
        }
    }

    /// Whether the writer is in this process.
    pub(super) fn is_direct(&self) -> bool {
        matches!(self.transport, Transport::Direct(_))
    }

    /// Lets the next request share the barrier of the last one, if that has one.
    pub(super) fn share_barrier(&mut self) {
        // A worker does not know the version of its relay.
        if !self.has_barrier || self.route.claim.is_none() {
            return;
        }
        let has_level = || {
            let level = self
                .gateway
                .member()
                .map(|member| ClusterRecord::level_of(&member.state()));
            level.is_ok_and(|level| level >= SHARED_BARRIERS_LEVEL)
        };
        self.shares_barrier = self.is_direct() || *self.knows_sharing.get_or_insert_with(has_level);
    }

    /// Sends a request at most once. After `Ended` or `Lost`, the link must be dropped.
    pub(super) async fn exchange(&mut self, request: &Request) -> Reply {
        self.reusable = None;
        self.has_barrier = false;
        let shares_barrier = std::mem::take(&mut self.shares_barrier);
        let end_reason = self.transport.end_reason(&self.route.node);
        if let Some(reason) = end_reason.or_else(|| self.route.obstacle(&self.gateway)) {
            return Reply::Ended(reason);
        }
        let needs_renewal = std::mem::take(&mut self.needs_renewal);
        let reply = timeout(STATEMENT_TIMEOUT + REPLY_MARGIN, async {
            let channel = match &mut self.transport {
                Transport::Channel(channel) => channel,
                Transport::Direct(direct) => {
                    if needs_renewal {
                        direct.renew();
                    } else if shares_barrier {
                        direct.share_barrier();
                    }
                    let reply = direct.exchange(&self.gateway, request.clone(), self.may_block);
                    return Ok(reply.await);
                }
            };
            if needs_renewal {
                let renewal = Frame::new(&Request::Renew);
                channel.send_both(&renewal, &Frame::new(request)).await?;
            } else if shares_barrier {
                let sharing = Frame::new(&Request::ShareBarrier);
                channel.send_both(&sharing, &Frame::new(request)).await?;
            } else {
                channel.send(&Frame::new(request)).await?;
            }
            channel.receive::<Reply>(REPLY_BYTES_MAX).await
        });
        let outcome = tokio::select! {
            biased;
            reply = reply => Ok(reply),
            reason = until_obstacle(&self.gateway, &mut self.route) => Err(reason),
        };
        let node = &self.route.node;
        let reason = match outcome {
            Ok(Ok(Ok(reply))) => {
                self.note(&reply);
                return reply;
            }
            Ok(Ok(Err(error))) => format!("the connection to node {node:?} broke: {error}"),
            Ok(Err(_)) => format!("node {node:?} did not answer in time"),
            Err(reason) => reason,
        };
        self.gateway.pool.forget(node);
        Reply::Lost(reason)
    }

    /// Notes what a reply says about reusing this session, or the others of its database.
    fn note(&mut self, reply: &Reply) {
        self.has_barrier =
            matches!(reply, Reply::Ran(ran) if ran.is_confirmed && !ran.in_transaction);
        match reply {
            Reply::Ran(ran) if ran.is_reusable => {
                self.reusable = Some(Reusable {
                    memory_limit: self.memory_limit,
                    answered: Instant::now(),
                });
            }
            // The unused sessions of the database would fail too, one after the other.
            Reply::Ended(_) | Reply::Lost(_) => {
                self.gateway.pool.forget_sessions(&self.route.target);
            }
            _ => {}
        }
    }

    /// Keeps the stream for another connection. A session that cannot be reused is first ended, in
    /// the background.
    pub(super) fn close(mut self) {
        if self.reusable.is_some() {
            self.keep();
            return;
        }
        let runtime = self.gateway.runtime.clone();
        runtime.spawn(async move {
            if self.expect_done(Request::Close).await.is_ok() {
                self.keep();
            }
        });
    }

    fn keep(self) {
        let stream = Stream {
            transport: self.transport,
            session: self.reusable,
        };
        let Gateway { pool, runtime, .. } = &*self.gateway;
        pool.put(runtime, self.route.node, self.route.target, stream);
    }
}

async fn until_obstacle(gateway: &Gateway, route: &mut Route) -> String {
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Some(reason) = route.obstacle(gateway) {
            return reason;
        }
    }
}

/// Finds the node to ask. If the claim is missing, this creates it.
async fn find_route(
    gateway: &Gateway,
    member: &dyn Member,
    source: &Source,
) -> Result<Route, Setback> {
    let claim = match source {
        Source::Pod { pod, label } if member.is_worker() => {
            return Ok(Route {
                node: member.upstream().await?,
                target: Target::Label {
                    pod: pod.clone(),
                    label: label.clone(),
                },
                claim: None,
                checked: member.state().revision(),
            });
        }
        Source::Pod { pod, label } => {
            let mut found = gateway.claim_of(&member.state(), pod, label);
            // This member may not have seen the pod or its ServiceAccount yet.
            if found == Err(DatabaseError::AccessDenied) {
                let caught_up = member.catch_up().await;
                caught_up.map_err(|status| Setback::Temporary(status.message))?;
                found = gateway.claim_of(&member.state(), pod, label);
            }
            found?
        }
        Source::User { claim, .. } => claim.clone(),
    };
    let view = member.state();
    let cause = match gateway.writer_of(&view, &claim) {
        Ok(writer) => {
            let client = match source {
                Source::Pod { pod, .. } => pod.to_string(),
                Source::User { client, .. } => client.clone(),
            };
            return Ok(Route {
                node: writer.node.clone(),
                target: Target::Volume { writer, client },
                claim: Some(claim),
                checked: view.last_change(&PERSISTENT_VOLUMES),
            });
        }
        Err(cause) => cause,
    };
    let name = claim.name();
    let reason = format!("its claim {name} {cause}");
    match cause {
        NoWriter::NotDatabase | NoWriter::NotReplicated => {
            return Err(DatabaseError::Unavailable(reason).into());
        }
        NoWriter::Terminating | NoWriter::Unbound | NoWriter::Unassigned => {}
        NoWriter::Missing => {
            // Whether a database may be created depends on the others, so the view must have them.
            let _turn = gateway.creating.lock().await;
            let caught_up = member.catch_up().await;
            caught_up.map_err(|status| Setback::Temporary(status.message))?;
            let view = member.state();
            if gateway.writer_of(&view, &claim) != Err(NoWriter::Missing) {
                return Err(Setback::Temporary(reason));
            }
            let Creation { request, along } = claim.creation(&view)?;
            let failure = member.request(request, along).await.failure();
            if let Some(status) = failure.filter(|status| !status.is(Reason::AlreadyExists)) {
                let reason = format!("cannot create its claim {name}: {}", status.message);
                return Err(
                    if status.is(Reason::Forbidden) || status.is(Reason::Invalid) {
                        DatabaseError::Unavailable(reason).into()
                    } else {
                        Setback::Temporary(reason)
                    },
                );
            }
        }
    }
    Err(Setback::Temporary(reason))
}

async fn dial(
    gateway: &Arc<Gateway>,
    member: &dyn Member,
    route: &mut Route,
    runtime: &Handle,
) -> Result<Transport, Setback> {
    if member.volumes_of(&route.node).is_some() {
        return Ok(Transport::Direct(Direct::default()));
    }
    // A socket belongs to the runtime that creates it.
    let dialing = runtime.spawn(member.dial(&route.node));
    tokio::select! {
        biased;
        dialed = dialing => {
            let stream = dialed.map_err(|error| Setback::Temporary(error.to_string()))??;
            Ok(Transport::Channel(Channel::new(stream)))
        }
        reason = until_obstacle(gateway, route) => Err(Setback::Temporary(reason)),
    }
}
