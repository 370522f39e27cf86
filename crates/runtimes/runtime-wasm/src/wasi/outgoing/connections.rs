//! Finds the connection for a container's request: one of its pool, or a new one of the host.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_api::Uid;
use coracle_http::client::{Http1Builder, Http2Builder};
use coracle_http::pool::{self, Pool, PooledSender, Protocol, Settings};
use coracle_runtime::{
    ByteStream, CallGuard, Destination, EndpointConnection, EndpointKey, HttpConnectError,
    HttpConnection, OpenError, RequestRoute, RuntimeHost,
};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use crate::memory::{MemoryAccount, Spared};
use crate::open_files::{self, OpenFiles};

/// How long a connection waits for the next request. Most servers wait longer, so the client closes
/// first.
pub(super) const IDLE_TIME: Duration = Duration::from_secs(30);
/// The same for a connection to a pod. It is short, because a server may handle only a few
/// connections at a time, or wait for them before its container restarts.
pub(super) const POD_IDLE_TIME: Duration = Duration::from_secs(2);
/// How long an HTTP/2 connection with an open request may be silent before a ping, and how long the
/// reply may take. Both values match client-go.
const PING_AFTER: Duration = Duration::from_secs(30);
const PING_WAIT: Duration = Duration::from_secs(15);
/// The maximum number of pooled connections per container.
pub(super) const CACHED_MAX: usize = 128;
/// The maximum number of response bytes that the host reads ahead of the guest.
pub(super) const READ_AHEAD_BYTES: u32 = 256 << 10;
/// The window of an HTTP/2 connection. It covers all of a pod's requests, so an unread response
/// cannot stall the others.
const CONNECTION_WINDOW_BYTES: u32 = READ_AHEAD_BYTES * 1_024;

/// The scheme and the authority of a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Origin {
    pub(super) to: Destination,
    pub(super) is_tls: bool,
}

/// What a request needs of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The request may reach a pod twice, or late. Only such a request can risk an idle connection
    /// to one, which its server may be closing, or whose machine may have dropped off the network.
    Repeatable,
    /// gRPC without TLS, which needs HTTP/2 but cannot negotiate it.
    CleartextHttp2,
    Other,
}

/// Whether a request may take a pooled connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reuse {
    Allowed,
    Forbidden,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    origin: Origin,
    /// Set if the host chooses the endpoint for each request.
    endpoint: Option<EndpointKey>,
}

/// Where a connection leads.
#[derive(Debug)]
pub(super) struct Route {
    key: Key,
    is_reusable: AtomicBool,
    pod: Option<Arc<dyn EndpointConnection>>,
    /// The buffers that a connection to a pod keeps between its requests.
    _memory: Option<Spared>,
}

impl Route {
    pub(super) fn forbid_reuse(&self) {
        self.is_reusable.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_to_pod(&self) -> bool {
        self.pod.is_some()
    }
}

impl pool::Route for Route {
    type Key = Key;

    fn key(&self) -> Option<&Key> {
        let endpoint = self.pod.as_ref().and_then(|pod| pod.endpoint_key());
        let has_moved = endpoint != self.key.endpoint.as_ref();
        (self.is_reusable.load(Ordering::Relaxed) && !has_moved).then_some(&self.key)
    }

    fn is_expired(&self, idle: Duration) -> bool {
        match &self.pod {
            Some(pod) => idle >= POD_IDLE_TIME || pod.is_ending(),
            None => idle >= IDLE_TIME,
        }
    }
}

/// The connection for one request.
pub(super) struct Found {
    pub(super) sender: PooledSender<Route>,
    pub(super) is_reused: bool,
    pub(super) call: Option<CallGuard>,
}

/// Why a request has no connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum FindError {
    #[error(transparent)]
    Connect(#[from] HttpConnectError),
    #[error(transparent)]
    Handshake(#[from] hyper::Error),
}

/// The connections of one container. No other container shares them.
pub(super) struct Connections {
    host: Arc<dyn RuntimeHost>,
    pod: Uid,
    files: OpenFiles,
    memory: Arc<MemoryAccount>,
    pub(super) pool: Arc<Pool<Route>>,
}

impl Connections {
    pub(super) fn new(
        host: Arc<dyn RuntimeHost>,
        pod: Uid,
        files: OpenFiles,
        memory: Arc<MemoryAccount>,
    ) -> Self {
        let mut http1 = Http1Builder::new();
        http1.max_buf_size(READ_AHEAD_BYTES as usize);
        let mut http2 = Http2Builder::new(TokioExecutor::new());
        http2
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(PING_WAIT)
            .initial_stream_window_size(READ_AHEAD_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let pool = Pool::new(Settings {
            per_key_max: CACHED_MAX,
            total_max: CACHED_MAX,
            http1,
            http2,
        });
        Self {
            host,
            pod,
            files,
            memory,
            pool,
        }
    }

    pub(super) async fn find(
        &self,
        origin: &Origin,
        kind: Kind,
        reuse: Reuse,
    ) -> Result<Found, FindError> {
        let key = Key {
            origin: origin.clone(),
            endpoint: None,
        };
        let take = |protocol| {
            let sender =
                (reuse == Reuse::Allowed).then(|| self.pool.take(&key, protocol, IDLE_TIME));
            sender.flatten().map(|sender| Found {
                sender,
                is_reused: true,
                call: None,
            })
        };
        let pooled = match kind {
            Kind::CleartextHttp2 => take(Protocol::Http2),
            _ if origin.is_tls => take(Protocol::Http2).or_else(|| take(Protocol::Http1)),
            _ => take(Protocol::Http1),
        };
        if let Some(found) = pooled {
            return Ok(found);
        }
        let descriptor = self.files.acquire().map_err(|error| {
            // The idle connections may hold the descriptors that the next request needs.
            self.pool.clear();
            HttpConnectError::from(OpenError::from(error))
        })?;
        let reserved = Arc::<Mutex<Option<_>>>::default();
        let to = origin.to.clone();
        let route = if kind == Kind::Repeatable && !origin.is_tls {
            let reserve = self.reserve_into(&reserved, origin, reuse);
            self.host.route_request(&self.pod, to, reserve).await?
        } else {
            RequestRoute::Other(self.host.connect_http(&self.pod, to, origin.is_tls).await?)
        };
        match route {
            RequestRoute::Reserved(call) => Ok(Found {
                sender: reserved.lock().take().expect("the host has reserved it"),
                is_reused: true,
                call: Some(call),
            }),
            RequestRoute::Remote {
                stream,
                connection,
                call,
            } => {
                let route = self.route_to_pod(origin, connection);
                let stream = descriptor.attach(stream);
                self.open(stream, route, Protocol::Http1, Some(call)).await
            }
            RequestRoute::Other(HttpConnection {
                stream,
                is_http2,
                is_reusable,
            }) => {
                let protocol = if is_http2 || kind == Kind::CleartextHttp2 {
                    // Of the requests that have dialed together, the first has opened it for all.
                    if let Some(found) = take(Protocol::Http2) {
                        return Ok(found);
                    }
                    Protocol::Http2
                } else {
                    Protocol::Http1
                };
                let route = Route {
                    key,
                    is_reusable: is_reusable.into(),
                    pod: None,
                    _memory: None,
                };
                let stream = descriptor.attach(stream);
                self.open(stream, route, protocol, None).await
            }
        }
    }

    fn reserve_into(
        &self,
        reserved: &Arc<Mutex<Option<PooledSender<Route>>>>,
        origin: &Origin,
        reuse: Reuse,
    ) -> coracle_runtime::ReservePooled {
        if reuse == Reuse::Forbidden {
            return Box::new(|_| false);
        }
        let reserved = Arc::clone(reserved);
        let pool = Arc::clone(&self.pool);
        let origin = origin.clone();
        Box::new(move |endpoint| {
            let key = Key {
                origin: origin.clone(),
                endpoint: Some(endpoint.clone()),
            };
            let mut reserved = reserved.lock();
            *reserved = pool.take(&key, Protocol::Http1, POD_IDLE_TIME);
            reserved.is_some()
        })
    }

    /// The connection is reusable only if the pod can spare its descriptor and its buffers.
    fn route_to_pod(&self, origin: &Origin, connection: Arc<dyn EndpointConnection>) -> Route {
        let memory = open_files::can_spare(self.memory.owner())
            .then(|| self.memory.spare(READ_AHEAD_BYTES as usize))
            .flatten();
        let endpoint = connection.endpoint_key().cloned();
        Route {
            is_reusable: (memory.is_some() && endpoint.is_some()).into(),
            key: Key {
                origin: origin.clone(),
                endpoint,
            },
            pod: Some(connection),
            _memory: memory,
        }
    }

    async fn open(
        &self,
        stream: ByteStream,
        route: Route,
        protocol: Protocol,
        call: Option<CallGuard>,
    ) -> Result<Found, FindError> {
        let stream = Box::new(stream.compat());
        Ok(Found {
            sender: self.pool.open(stream, Arc::new(route), protocol).await?,
            is_reused: false,
            call,
        })
    }
}
