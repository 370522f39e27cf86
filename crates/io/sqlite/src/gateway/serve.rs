//! The server's end of a stream. It runs a full member's sessions, and relays a worker's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Uid;
use coracle_engine::worker::is_own_pod;
use coracle_runtime::{ByteStream, DatabaseError};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Gateway;
use super::limits::granted_memory;
use super::link::{CHECK_INTERVAL, Link, Profile, Source};
use super::local::{Local, SESSION_IDLE_TIMEOUT, TRANSFER_TIMEOUT, idle_for};
use super::pool::UNUSED_TIMEOUT;
use crate::engine::{Continuable, Database, RECALLED};
use crate::protocol::{
    Channel, Frame, OPEN_BYTES_MAX, Open, REQUEST_BYTES_MAX, Reply, Request, Target,
};
use crate::tracker::OPEN_TIMEOUT;

/// How much earlier than its worker a relay stops waiting for a writer, so that the worker learns
/// the reason.
const RELAY_MARGIN: Duration = Duration::from_secs(2);

/// Who is at the other end of a stream.
#[derive(Clone, Debug)]
pub enum Peer {
    /// A full member, which has authorized its client.
    Member { node: String },
    /// A worker, which may ask only for the databases of its own pods.
    Worker { node: String },
}

impl Gateway {
    /// Serves a stream in the background, until it closes. `transport` carries the stream's bytes,
    /// and runs along with it, so that a message needs no further task.
    pub fn serve(
        self: &Arc<Self>,
        stream: ByteStream,
        transport: BoxFuture<'static, ()>,
        peer: Peer,
    ) {
        let serving = serve_stream(Arc::clone(self), Channel::new(stream), peer);
        // An error only says that the stream has ended.
        let both = join(transport, serving).map(drop);
        self.runtime.spawn(Continuable::new(Box::pin(both)));
    }
}

async fn serve_stream(gateway: Arc<Gateway>, channel: Channel, peer: Peer) -> io::Result<()> {
    let (Peer::Member { node } | Peer::Worker { node }) = &peer;
    let mut client = RemoteClient {
        gateway: &gateway,
        node,
        channel,
    };
    // This keeps the last database's WAL index for the next session.
    let mut recent = None;
    loop {
        // The client closes an unused stream first, unless its machine is gone.
        let request = timeout(
            UNUSED_TIMEOUT * 4,
            client.channel.receive::<Request>(OPEN_BYTES_MAX),
        );
        let Request::Open(open) = request.await?? else {
            return Ok(());
        };
        let opening = Backend::open(&gateway, &peer, open, &mut recent);
        let mut backend = match client.while_waiting(opening).await? {
            Ok(backend) => backend,
            Err(reply) => return client.respond(reply).await,
        };
        client.respond(Reply::Done).await?;
        let cancel = backend.cancellation();
        loop {
            let request = client.next_request(&mut backend);
            let Some(request) = cancel.run_until_cancelled(request).await else {
                drop(backend);
                return client.respond(Reply::ended(RECALLED)).await;
            };
            let reply = match request? {
                Ok(Request::Close) => break,
                Ok(Request::Renew) => {
                    if backend.renew() {
                        continue;
                    }
                    return Ok(());
                }
                Ok(Request::ShareBarrier) => {
                    backend.share_barrier();
                    continue;
                }
                Ok(request) => client.while_waiting(backend.handle(request)).await?,
                Err(farewell) => farewell,
            };
            if matches!(reply, Reply::Ended(_) | Reply::Lost(_)) {
                drop(backend);
                return client.respond(reply).await;
            }
            client.respond(reply).await?;
            backend.release_result();
        }
        backend.close();
        client.respond(Reply::Done).await?;
    }
}

/// The other end of a stream. No wait that may hold a lock outlasts the silence of its machine,
/// because the other writers wait too.
struct RemoteClient<'a> {
    gateway: &'a Gateway,
    node: &'a str,
    channel: Channel,
}

impl RemoteClient<'_> {
    /// Returns the session's next request, or the reply that ends the session.
    async fn next_request(&mut self, backend: &mut Backend) -> io::Result<Result<Request, Reply>> {
        let patience = backend.patience();
        let in_transaction = backend.in_transaction();
        tokio::select! {
            biased;
            request = timeout(patience, self.channel.receive(REQUEST_BYTES_MAX)) => match request {
                Ok(request) => request.map(Ok),
                Err(_) => Ok(Err(Reply::Ended(idle_for(patience)))),
            },
            _ = until_silent(self.gateway, self.node), if in_transaction => {
                Ok(Err(Reply::Ended(format!("node {:?} did not answer", self.node))))
            }
        }
    }

    async fn respond(&mut self, reply: Reply) -> io::Result<()> {
        let frame = Frame::new(&reply);
        drop(reply);
        tokio::select! {
            biased;
            sent = timeout(TRANSFER_TIMEOUT, self.channel.send(&frame)) => sent?,
            error = until_silent(self.gateway, self.node) => Err(error),
        }
    }

    /// Runs `work`, but drops it if the client no longer waits for it. A client sends nothing
    /// meanwhile, so any activity is the end of its stream.
    async fn while_waiting<T>(&mut self, work: impl Future<Output = T>) -> io::Result<T> {
        tokio::select! {
            biased;
            output = work => Ok(output),
            () = self.channel.activity() => Err(io::ErrorKind::ConnectionAborted.into()),
            error = until_silent(self.gateway, self.node) => Err(error),
        }
    }
}

async fn until_silent(gateway: &Gateway, node: &str) -> io::Error {
    loop {
        sleep(CHECK_INTERVAL).await;
        if gateway.member().is_ok_and(|it| it.is_unresponsive(node)) {
            return io::ErrorKind::TimedOut.into();
        }
    }
}

enum Backend {
    Local(Box<Local>),
    Relay(Box<Relay>),
}

impl Backend {
    async fn open(
        gateway: &Arc<Gateway>,
        peer: &Peer,
        open: Open,
        recent: &mut Option<Arc<Database>>,
    ) -> Result<Self, Reply> {
        match (peer, open.target.clone()) {
            (Peer::Member { .. }, Target::Volume { writer, client }) => {
                let mut local = Local::open(gateway, writer, &client, open).await?;
                local.handle().share_reader_threads();
                *recent = Some(Arc::clone(&local.database));
                Ok(Self::Local(Box::new(local)))
            }
            (Peer::Worker { node }, Target::Label { pod, label }) => {
                let relay = Relay::open(gateway, node, pod, label, open).await?;
                Ok(Self::Relay(Box::new(relay)))
            }
            _ => Err(Reply::Refused(DatabaseError::AccessDenied)),
        }
    }

    /// Returns a token that is canceled when the node recalls the session's memory.
    fn cancellation(&self) -> CancellationToken {
        match self {
            Self::Local(local) => local.cancel.clone(),
            Self::Relay(_) => CancellationToken::new(),
        }
    }

    /// Returns how long the client may take to send its next request.
    fn patience(&mut self) -> Duration {
        match self {
            Self::Local(local) => local.patience(),
            Self::Relay(_) => SESSION_IDLE_TIMEOUT,
        }
    }

    fn in_transaction(&mut self) -> bool {
        match self {
            Self::Local(local) => local.handle().session().in_transaction(),
            Self::Relay(relay) => relay.in_transaction,
        }
    }

    async fn handle(&mut self, request: Request) -> Reply {
        match self {
            Self::Local(local) => local.handle().run(request).await,
            Self::Relay(relay) => relay.handle(request).await,
        }
    }

    /// Returns `false` if the session cannot serve another connection.
    fn renew(&mut self) -> bool {
        match self {
            Self::Local(local) => local.handle().session().renew(),
            Self::Relay(_) => false,
        }
    }

    fn share_barrier(&mut self) {
        if let Self::Local(local) = self {
            local.handle().share_barrier();
        }
    }

    fn release_result(&mut self) {
        if let Self::Local(local) = self {
            local.handle().session().release_result();
        }
    }

    fn close(self) {
        if let Self::Relay(relay) = self {
            relay.link.close();
        }
    }
}

/// A session of a worker's pod.
struct Relay {
    gateway: Arc<Gateway>,
    node: String,
    pod: Uid,
    link: Link,
    in_transaction: bool,
}

impl Relay {
    async fn open(
        gateway: &Arc<Gateway>,
        node: &str,
        pod: Uid,
        label: String,
        open: Open,
    ) -> Result<Self, Reply> {
        let member = gateway.member().map_err(Reply::ended)?;
        // The worker may have learned of its pod from a member that is ahead of this one.
        if !is_own_pod(&member.state(), node, &pod) {
            let caught_up = member.catch_up().await;
            caught_up.map_err(|status| Reply::ended(status.message))?;
        }
        let memory_limit = granted_memory(&member.state(), node, &pod, open.memory_limit);
        let memory_limit = memory_limit.ok_or(Reply::Refused(DatabaseError::AccessDenied))?;
        let profile = Profile {
            source: Source::Pod {
                pod: pod.clone(),
                label,
            },
            memory_limit,
            settings: open.settings,
            runtime: gateway.runtime.clone(),
        };
        let deadline = Instant::now() + OPEN_TIMEOUT.saturating_sub(RELAY_MARGIN);
        let link = Link::open(gateway, &profile, deadline).await;
        Ok(Self {
            gateway: Arc::clone(gateway),
            node: node.to_owned(),
            pod,
            link: link.map_err(Reply::Refused)?,
            in_transaction: false,
        })
    }

    async fn handle(&mut self, request: Request) -> Reply {
        let has_pod = self
            .gateway
            .member()
            .is_ok_and(|member| is_own_pod(&member.state(), &self.node, &self.pod));
        if !has_pod {
            return Reply::ended("the pod is gone");
        }
        if !matches!(request, Request::Execute { .. }) {
            return Reply::Refused(DatabaseError::AccessDenied);
        }
        let mut reply = self.link.exchange(&request).await;
        // This member authorizes each of a worker's connections, so only it may reuse the session.
        if let Reply::Ran(ran) = &mut reply {
            ran.is_reusable = false;
            self.in_transaction = ran.in_transaction;
        }
        reply
    }
}
