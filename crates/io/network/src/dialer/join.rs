//! Connects a client to a Service, either by handing it to a runtime that serves it directly or by
//! copying bytes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use coracle_runtime::{ByteStream, OpenError, Serving, Unserved};
use futures_io::{AsyncRead, AsyncWrite};
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use super::endpoints::Endpoint;
use super::{
    PodPort, Protocol, Reached, ServicePort, count, reach, runtime_of, service_stream, source,
};
use crate::DataPlane;
use crate::copy::{BUFFER_MAX, copy_bidirectional};

/// The read size for a client that waits for its next endpoint.
const READ: usize = 8 << 10;

/// Connects a client to a Service port until both directions have closed. If the endpoint
/// terminates before it starts on the request, another endpoint takes over.
pub(crate) async fn join_service(
    plane: &Arc<DataPlane>,
    to: ServicePort,
    mut client: ByteStream,
) -> Result<io::Result<()>, OpenError> {
    let _open = count(plane, &to);
    loop {
        let mut offered = Some(client);
        let reached = reach(plane, &to, |endpoint| {
            std::future::ready(serve(plane, &to, endpoint, &mut offered))
        })
        .await?;
        let unserved = match (reached, offered) {
            (Reached::Taken(serving), _) => serving.await,
            (Reached::Open(stream), Some(client)) => {
                let charge = plane.buffers.of(&to.service).connect(2 * BUFFER_MAX as u64);
                let _charge = charge.map_err(|error| OpenError::other(error.to_string()))?;
                let stream = service_stream(plane, move || to.clone(), stream).compat();
                return Ok(copy_bidirectional(client.compat(), stream).await);
            }
            (Reached::Open(_), None) => None,
        };
        let Some(unserved) = unserved else {
            return Ok(Ok(()));
        };
        match resume(unserved).await {
            Some(again) => client = again,
            None => return Ok(Ok(())),
        }
    }
}

/// Hands the client to the endpoint's runtime, if that runtime is local and can serve the client
/// directly.
fn serve(
    plane: &DataPlane,
    to: &ServicePort,
    endpoint: &Endpoint,
    client: &mut Option<ByteStream>,
) -> Option<Serving> {
    let (node, pod) = endpoint.pod.as_ref()?;
    let port: PodPort = endpoint
        .in_pod(node, pod, Protocol::Tcp)
        .from(source(plane, &to.from));
    let (runtime, spec) = runtime_of(plane, &port).ok()?;
    match runtime.serve(&spec, client.take()?) {
        Ok(serving) => Some(serving),
        Err(back) => {
            *client = Some(back);
            None
        }
    }
}

/// Waits until the client has sent something, since an idle client needs no endpoint. Returns
/// `None` if the client disconnects.
async fn resume(unserved: Unserved) -> Option<ByteStream> {
    let Unserved {
        mut client,
        mut sent,
    } = unserved;
    if sent.is_empty() {
        sent.resize(READ, 0);
        let read = std::future::poll_fn(|cx| client.as_mut().poll_read(cx, &mut sent))
            .await
            .unwrap_or(0);
        sent.truncate(read);
    }
    (!sent.is_empty()).then(|| {
        Box::pin(Resumed {
            sent,
            taken: 0,
            client,
        }) as ByteStream
    })
}

/// A client stream that first replays the bytes already read from it.
struct Resumed {
    sent: Vec<u8>,
    taken: usize,
    client: ByteStream,
}

impl AsyncRead for Resumed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let rest = &self.sent[self.taken..];
        if rest.is_empty() {
            return self.client.as_mut().poll_read(cx, buffer);
        }
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        self.taken += count;
        Poll::Ready(Ok(count))
    }
}

impl AsyncWrite for Resumed {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.client.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.client.as_mut().poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.client.as_mut().poll_close(cx)
    }
}
