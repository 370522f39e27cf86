//! A service's entrance. Every client is admitted and charged here, however it arrives.

use std::net::SocketAddr;
use std::sync::Arc;

use coracle_http::buffers::Charge;
use coracle_runtime::{ByteStream, HttpBody, Responder, Serving, Unserved};
use coracle_sandbox::clients::Counted;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::task::AbortOnDropHandle;

use super::Service;
use crate::http::exchange::{Exchanges, Source};
use crate::http::http2::Admitted;
use crate::http::pipe;
use crate::http::read_ahead::ReadAhead;
use crate::network::{Arrival, Visit};

/// The bytes that a connection is charged for its buffers, and what the pipe of a client in this
/// process adds.
const CONNECTION_BYTES: u64 = 32 << 10;
const PIPE_BYTES: u64 = 64 << 10;
/// An admitted client.
pub(super) struct Visitor {
    service: Arc<Service>,
    from: Option<SocketAddr>,
    _buffers: Option<Charge>,
    /// Counts a connection toward the share of its address.
    _share: Option<Counted>,
    /// A terminating service waits for this.
    permit: Option<OwnedSemaphorePermit>,
}

impl Visitor {
    pub(super) fn admit(
        service: Arc<Service>,
        from: Option<SocketAddr>,
        arrival: Arrival,
    ) -> Option<Self> {
        let permit = match arrival {
            // A crowd must not get the container restarted. The node runs only a few probes at once.
            Arrival::Probe => None,
            _ => Some(Arc::clone(&service.connections).try_acquire_owned().ok()?),
        };
        let connection_bytes = match arrival {
            Arrival::Stream => Some(CONNECTION_BYTES),
            Arrival::Pipe => Some(CONNECTION_BYTES + PIPE_BYTES),
            Arrival::Probe | Arrival::Request => None,
        };
        let (share, buffers) = match connection_bytes {
            Some(bytes) => (
                Some(service.clients.enter(from)?),
                Some(service.buffers().connect(bytes).ok()?),
            ),
            None => (None, None),
        };
        Some(Self {
            service,
            from,
            _buffers: buffers,
            _share: share,
            permit,
        })
    }
}

impl Visit for Visitor {
    fn serve(self: Box<Self>, client: ByteStream) -> Serving {
        let service = Arc::clone(&self.service);
        let exchanges = Arc::<Exchanges>::default();
        let line = ReadAhead::new(client, &exchanges);
        let broken = line.broken();
        let connection = Arc::clone(&service).connection(line, self.from, broken, exchanges);
        let task = service.shared.services.spawn(async move {
            let drained = connection.await;
            drop(self);
            let (line, begun) = drained?;
            let (client, rest) = line.take_stream()?;
            Some(Unserved {
                client,
                sent: [&begun[..], &rest].concat(),
            })
        });
        // Dropping the returned future closes the connection.
        let task = AbortOnDropHandle::new(task);
        Box::pin(async move { task.await.ok().flatten() })
    }

    fn into_pipe(self: Box<Self>) -> ByteStream {
        let service = Arc::clone(&self.service);
        let exchanges = Arc::<Exchanges>::default();
        let (theirs, ours) = pipe::pair(&exchanges, &service.container.account.memory);
        let broken = std::future::pending();
        let connection = Arc::clone(&service).connection(ours, self.from, broken, exchanges);
        service.shared.services.spawn(async move {
            drop(connection.await);
            drop(self);
        });
        theirs
    }

    fn into_responder(self: Box<Self>) -> Responder {
        let Self {
            service,
            from,
            permit,
            ..
        } = *self;
        Box::new(move |mut request| {
            Box::pin(async move {
                let client = request.extensions_mut().remove().unwrap_or_default();
                let is_head = request.method() == http::Method::HEAD;
                let request =
                    request.map(|body| Arc::<Exchanges>::default().request(Source::Caller(body)));
                let response = service.respond(request, from, client).await;
                let response = Admitted::response(response, is_head, permit, None);
                response.map(|body| Box::pin(body) as HttpBody)
            })
        })
    }
}
