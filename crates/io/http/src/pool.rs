//! A pool of HTTP connections. Its owner chooses each request's destination, and dials.
//!
//! hyper-util's pool chooses by URI and dials by itself. Here the Dialer chooses an endpoint for
//! each request, and tries the next when one refuses.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::body::BoxBody;
use crate::client::{
    Http1Builder, Http1Sender, Http2Builder, Http2Sender, Stream, http1_with, http2_with,
};

/// The maximum number of concurrent requests on an HTTP/2 connection. Servers should allow at least
/// this many (RFC 9113, 6.5.2).
pub const STREAMS_MAX: usize = 100;
/// How often the pool closes the connections that it no longer needs.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);

/// What the owner of a pool knows about one connection.
pub trait Route: Debug + Send + Sync + 'static {
    /// Connections with the same key are interchangeable.
    type Key: Clone + Debug + Ord + Send;

    /// Returns `None` if the connection must not be reused.
    fn key(&self) -> Option<&Self::Key>;

    /// Whether to close the connection, whose last request was `idle` ago.
    fn is_expired(&self, idle: Duration) -> bool;
}

/// The limits of a pool, and the settings of its connections.
#[derive(Debug)]
pub struct Settings {
    /// A further connection with the same key replaces the oldest.
    pub per_key_max: usize,
    /// A further connection closes after its request.
    pub total_max: usize,
    pub http1: Http1Builder,
    pub http2: Http2Builder,
}

/// The HTTP version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Http1,
    Http2,
}

/// Dropping the pool closes its idle connections at once, and the others after their responses.
#[derive(Debug)]
pub struct Pool<R: Route> {
    settings: Settings,
    state: Mutex<State<R>>,
}

#[derive(Debug)]
struct State<R: Route> {
    /// The newest entry is last.
    idle: BTreeMap<(R::Key, Protocol), Vec<IdleEntry<R>>>,
    count: usize,
    /// Runs while the pool has connections.
    sweeper: Option<AbortOnDropHandle<()>>,
}

#[derive(Debug)]
struct IdleEntry<R> {
    pooled: PooledSender<R>,
    since: Instant,
}

/// Permission to send one request on a connection.
#[derive(Debug)]
pub struct PooledSender<R> {
    sender: Sender,
    route: Arc<R>,
}

#[derive(Debug)]
enum Sender {
    Http1(Http1Sender),
    Http2(Http2Sender, StreamPermit),
}

/// Counts a request of an HTTP/2 connection until it is dropped.
pub type StreamPermit = Arc<()>;

/// A response, whose body must keep the permit. An error holds the request if none of it was sent.
pub type Sent =
    Result<(Response<Incoming>, Option<StreamPermit>), Box<TrySendError<Request<BoxBody>>>>;

impl<R: Route> PooledSender<R> {
    pub fn route(&self) -> &Arc<R> {
        &self.route
    }

    pub fn protocol(&self) -> Protocol {
        match self.sender {
            Sender::Http1(_) => Protocol::Http1,
            Sender::Http2(..) => Protocol::Http2,
        }
    }

    /// Returns another sender for an HTTP/2 connection, unless it is at its stream limit.
    fn share(&self) -> Option<Self> {
        let Sender::Http2(sender, permit) = &self.sender else {
            return None;
        };
        (Arc::strong_count(permit) <= STREAMS_MAX).then(|| Self {
            sender: Sender::Http2(sender.clone(), Arc::clone(permit)),
            route: Arc::clone(&self.route),
        })
    }

    fn is_usable(&self) -> bool {
        self.route.key().is_some()
            && match &self.sender {
                Sender::Http1(sender) => !sender.is_closed(),
                Sender::Http2(sender, _) => !sender.is_closed(),
            }
    }
}

impl<R: Route> Pool<R> {
    pub fn new(settings: Settings) -> Arc<Self> {
        let state = State {
            idle: BTreeMap::new(),
            count: 0,
            sweeper: None,
        };
        Arc::new(Self {
            settings,
            state: Mutex::new(state),
        })
    }

    /// Takes a pooled connection. One of HTTP/1.1 must have been idle for less than `idle_max`.
    pub fn take(
        &self,
        key: &R::Key,
        protocol: Protocol,
        idle_max: Duration,
    ) -> Option<PooledSender<R>> {
        let state = &mut *self.state.lock();
        let idle = state.idle.get_mut(&(key.clone(), protocol))?;
        if protocol == Protocol::Http2 {
            return idle
                .iter_mut()
                .filter(|idle| idle.pooled.is_usable())
                .find_map(|idle| {
                    let pooled = idle.pooled.share()?;
                    idle.since = Instant::now();
                    Some(pooled)
                });
        }
        // The newest connection is last. If it has been idle too long, so have all the others.
        while let Some(IdleEntry { pooled, .. }) =
            idle.pop_if(|idle| idle.since.elapsed() < idle_max)
        {
            state.count -= 1;
            if pooled.is_usable() {
                return Some(pooled);
            }
        }
        None
    }

    /// Performs the HTTP handshake on a new connection, which then runs on the current runtime.
    pub async fn open(
        self: &Arc<Self>,
        stream: Stream,
        route: Arc<R>,
        protocol: Protocol,
    ) -> hyper::Result<PooledSender<R>> {
        let (sender, driver) = match protocol {
            Protocol::Http1 => {
                let (sender, driver) = http1_with(self.settings.http1.clone(), stream).await?;
                (Sender::Http1(sender), driver)
            }
            Protocol::Http2 => {
                let (sender, driver) = http2_with(self.settings.http2.clone(), stream).await?;
                (Sender::Http2(sender, StreamPermit::default()), driver)
            }
        };
        tokio::spawn(driver);
        let pooled = PooledSender { sender, route };
        // Other requests can use an HTTP/2 connection right away.
        if let Some(shared) = pooled.share() {
            self.put_back(shared);
        }
        Ok(pooled)
    }

    /// Sends a request. An HTTP/1.1 connection returns to the pool once both bodies are complete.
    pub async fn send(
        self: &Arc<Self>,
        mut pooled: PooledSender<R>,
        request: Request<BoxBody>,
    ) -> Sent {
        let response = match &mut pooled.sender {
            Sender::Http2(sender, permit) => {
                let response = sender.try_send_request(request).await?;
                return Ok((response, Some(Arc::clone(permit))));
            }
            Sender::Http1(sender) => sender.try_send_request(request).await?,
        };
        let is_free = matches!(&pooled.sender, Sender::Http1(sender) if sender.is_ready());
        if is_free || !pooled.is_usable() {
            self.put_back(pooled);
            return Ok((response, None));
        }
        // A body is still streaming, so wait in the background for the connection to become free.
        let pool = Arc::downgrade(self);
        tokio::spawn(async move {
            if let Sender::Http1(sender) = &mut pooled.sender
                && sender.ready().await.is_ok()
                && let Some(pool) = pool.upgrade()
            {
                pool.put_back(pooled);
            }
        });
        Ok((response, None))
    }

    /// Closes the idle connections.
    pub fn clear(&self) {
        let state = &mut *self.state.lock();
        state.idle.clear();
        state.count = 0;
    }

    fn put_back(self: &Arc<Self>, pooled: PooledSender<R>) {
        let Some(key) = pooled.route.key().filter(|_| pooled.is_usable()) else {
            return;
        };
        let state = &mut *self.state.lock();
        if state.count >= self.settings.total_max {
            return;
        }
        let idle = state
            .idle
            .entry((key.clone(), pooled.protocol()))
            .or_default();
        if idle.len() >= self.settings.per_key_max {
            idle.remove(0);
            state.count -= 1;
        }
        idle.push(IdleEntry {
            pooled,
            since: Instant::now(),
        });
        state.count += 1;
        state.sweeper.get_or_insert_with(|| {
            AbortOnDropHandle::new(tokio::spawn(Self::sweep(Arc::downgrade(self))))
        });
    }

    /// Closes expired connections while the pool has any.
    async fn sweep(pool: Weak<Self>) {
        loop {
            tokio::time::sleep(SWEEP_PERIOD).await;
            let Some(pool) = pool.upgrade() else { return };
            let state = &mut *pool.state.lock();
            state.idle.retain(|_, idle| {
                idle.retain(|IdleEntry { pooled, since }| {
                    pooled.is_usable() && !pooled.route.is_expired(since.elapsed())
                });
                !idle.is_empty()
            });
            state.count = state.idle.values().map(Vec::len).sum();
            if state.count == 0 {
                state.sweeper = None;
                return;
            }
        }
    }
}
