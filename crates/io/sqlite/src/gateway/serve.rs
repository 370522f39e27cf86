//! The server's end of a stream. It runs a full member's sessions, and relays a worker's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Uid;
use coracle_engine::worker::is_own_pod;
use coracle_runtime::{ByteStream, DatabaseError};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::Gateway;
use super::limits::granted_memory;
use super::link::{Link, Profile, Source};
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
    Member,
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

async fn serve_stream(gateway: Arc<Gateway>, mut channel: Channel, peer: Peer) -> io::Result<()> {
    // This keeps the last database's WAL index for the next session.
    let mut recent = None;
    loop {
        // The client closes an unused stream first, unless its machine is gone.
        let request = timeout(
            UNUSED_TIMEOUT * 4,
            channel.receive::<Request>(OPEN_BYTES_MAX),
        );
        let Request::Open(open) = request.await?? else {
            return Ok(());
        };
        let opening = Backend::open(&gateway, &peer, open, &mut recent);
        let mut backend = match unless_closed(&mut channel, opening).await? {
            Ok(backend) => backend,
            Err(reply) => return respond(&mut channel, reply).await,
        };
        respond(&mut channel, Reply::Done).await?;
        let cancel = backend.cancellation();
        loop {
            let patience = backend.patience();
            let request = timeout(patience, channel.receive::<Request>(REQUEST_BYTES_MAX));
            let Some(request) = cancel.run_until_cancelled(request).await else {
                drop(backend);
                return respond(&mut channel, Reply::ended(RECALLED)).await;
            };
            let reply = match request {
                Ok(Ok(Request::Close)) => break,
                Ok(Ok(Request::Renew)) => {
                    if backend.renew() {
                        continue;
                    }
                    return Ok(());
                }
                Ok(Ok(Request::ShareBarrier)) => {
                    backend.share_barrier();
                    continue;
                }
                Ok(request) => unless_closed(&mut channel, backend.handle(request?)).await?,
                Err(_) => Reply::Ended(idle_for(patience)),
            };
            if matches!(reply, Reply::Ended(_) | Reply::Lost(_)) {
                drop(backend);
                return respond(&mut channel, reply).await;
            }
            respond(&mut channel, reply).await?;
            backend.release_result();
        }
        backend.close();
        respond(&mut channel, Reply::Done).await?;
    }
}

async fn respond(channel: &mut Channel, reply: Reply) -> io::Result<()> {
    let frame = Frame::new(&reply);
    drop(reply);
    timeout(TRANSFER_TIMEOUT, channel.send(&frame)).await?
}

/// Runs `work`, but drops it if the client closes the stream. A client sends nothing while it waits
/// for a reply.
async fn unless_closed<T>(channel: &mut Channel, work: impl Future<Output = T>) -> io::Result<T> {
    tokio::select! {
        biased;
        output = work => Ok(output),
        () = channel.activity() => Err(io::ErrorKind::ConnectionAborted.into()),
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
            (Peer::Member, Target::Volume { writer, client }) => {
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
        }
        reply
    }
}
