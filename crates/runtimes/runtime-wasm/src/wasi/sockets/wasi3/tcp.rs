//! `wasi:sockets/types.tcp-socket` 0.3.

use std::future::poll_fn;
use std::iter;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;
use tokio_util::sync::PollSemaphore;
use wasmtime::component::{
    Access, Accessor, Destination, FutureReader, Resource, Source, StreamConsumer, StreamProducer,
    StreamReader, StreamResult,
};
use wasmtime::{AsContextMut as _, StoreContextMut};
use wasmtime_wasi::p3::bindings::sockets::types::{
    Duration, ErrorCode, HostTcpSocket, HostTcpSocketWithStore, IpAddressFamily, IpSocketAddress,
    TcpSocket as Handle,
};
use wasmtime_wasi::p3::sockets::SocketResult;

use super::{cast_owned, code, family, family_of, own, trap};
use crate::wasi::host_function::pending_unless_canceled;
use crate::wasi::sockets::connection::{Reader, Writer};
use crate::wasi::sockets::tcp::SocketPermit;
use crate::wasi::sockets::{Accepting, BUFFER, HasSockets, SocketFailure, Sockets, TcpSocket};

impl Sockets<'_> {
    fn stream(&mut self, socket: &Resource<Handle>) -> SocketResult<&mut TcpSocket> {
        self.table.get_mut(&own(socket)).map_err(trap)
    }
}

/// The stream of a listening socket's incoming connections.
struct AcceptStream<T> {
    accepting: Accepting,
    permits: PollSemaphore,
    sockets: for<'a> fn(&'a mut T) -> Sockets<'a>,
}

impl<T> AcceptStream<T> {
    /// A stream has no way to report that the pod has too many sockets, so it waits for room.
    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<TcpSocket> {
        ready!(self.accepting.poll_arrived(cx));
        let permit = ready!(self.permits.poll_acquire(cx)).expect("nobody closes the semaphore");
        self.accepting.poll_accept_with(permit)
    }
}

impl<T: 'static> StreamProducer<T> for AcceptStream<T> {
    type Item = Resource<Handle>;
    type Buffer = Option<Self::Item>;

    fn poll_produce<'a>(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut store: StoreContextMut<'a, T>,
        mut destination: Destination<'a, Self::Item, Self::Buffer>,
        finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        if destination.remaining(&mut store)? == Some(0) {
            // A zero-length read only asks whether a connection is ready.
            return match self.accepting.poll_arrived(cx) {
                Poll::Ready(()) => Poll::Ready(Ok(StreamResult::Completed)),
                Poll::Pending => pending_unless_canceled(finish),
            };
        }
        let Poll::Ready(socket) = self.poll_accept(cx) else {
            return pending_unless_canceled(finish);
        };
        let sockets = (self.sockets)(store.data_mut());
        destination.set_buffer(Some(cast_owned(&sockets.table.push(socket)?)));
        Poll::Ready(Ok(StreamResult::Completed))
    }
}

/// Reports how one half of a connection has ended. The socket counts until then.
struct ResultSender {
    sender: oneshot::Sender<Result<(), ErrorCode>>,
    _permit: SocketPermit,
}

/// The receiving half of a connection, with the channel for its final result.
struct Incoming(Option<(Reader, ResultSender)>);

impl Incoming {
    fn end(&mut self, outcome: Result<(), ErrorCode>) -> Poll<wasmtime::Result<StreamResult>> {
        if let Some((_, result_sender)) = self.0.take() {
            let _ = result_sender.sender.send(outcome);
        }
        Poll::Ready(Ok(StreamResult::Dropped))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let _ = self.end(Ok(()));
    }
}

impl<T: 'static> StreamProducer<T> for Incoming {
    type Item = u8;
    type Buffer = bytes::BytesMut;

    fn poll_produce<'a>(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut store: StoreContextMut<'a, T>,
        destination: Destination<'a, Self::Item, Self::Buffer>,
        finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        let Some((reader, _)) = &mut self.0 else {
            return Poll::Ready(Ok(StreamResult::Dropped));
        };
        if destination.remaining(store.as_context_mut())? == Some(0) {
            return match reader.poll_fill(cx) {
                Poll::Ready(()) => Poll::Ready(Ok(StreamResult::Completed)),
                Poll::Pending => pending_unless_canceled(finish),
            };
        }
        let mut destination = destination.as_direct(store, BUFFER);
        let unfilled = destination.remaining()?;
        match reader.poll_read(cx, unfilled) {
            Poll::Ready(Ok(0)) => self.end(Ok(())),
            Poll::Ready(Ok(count)) => {
                destination.mark_written(count);
                Poll::Ready(Ok(StreamResult::Completed))
            }
            Poll::Ready(Err(fault)) => self.end(Err(code(fault))),
            Poll::Pending => pending_unless_canceled(finish),
        }
    }
}

/// The sending half of a connection. Closing the stream shuts that half down.
struct Outgoing(Option<(Writer, ResultSender)>);

impl Outgoing {
    fn end(&mut self, outcome: Result<(), ErrorCode>) -> Poll<wasmtime::Result<StreamResult>> {
        if let Some((mut writer, result_sender)) = self.0.take() {
            writer.shut();
            let _ = result_sender.sender.send(outcome);
        }
        Poll::Ready(Ok(StreamResult::Dropped))
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        let _ = self.end(Ok(()));
    }
}

impl<T: 'static> StreamConsumer<T> for Outgoing {
    type Item = u8;

    fn poll_consume(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        store: StoreContextMut<'_, T>,
        source: Source<'_, Self::Item>,
        finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        let Some((writer, _)) = &mut self.0 else {
            return Poll::Ready(Ok(StreamResult::Dropped));
        };
        let mut source = source.as_direct(store);
        let bytes = source.remaining()?;
        if bytes.is_empty() {
            return match writer.poll_idle(cx) {
                Poll::Ready(_) => Poll::Ready(Ok(StreamResult::Completed)),
                Poll::Pending => pending_unless_canceled(finish),
            };
        }
        match writer.poll_write(cx, bytes) {
            Poll::Ready(Ok(count)) => {
                source.mark_read(count);
                Poll::Ready(Ok(StreamResult::Completed))
            }
            Poll::Ready(Err(fault)) => self.end(Err(code(fault))),
            Poll::Pending => pending_unless_canceled(finish),
        }
    }
}

impl<T: Send + 'static> HostTcpSocketWithStore<T> for HasSockets {
    async fn connect(
        store: &Accessor<T, Self>,
        socket: Resource<Handle>,
        remote_address: IpSocketAddress,
    ) -> SocketResult<()> {
        store.with(|mut access| {
            SocketResult::Ok(
                access
                    .get()
                    .stream(&socket)?
                    .start_connect(remote_address.into())?,
            )
        })?;
        poll_fn(|cx| {
            store.with(|mut access| match access.get().stream(&socket) {
                Ok(socket) => socket.poll_connected(cx).map_err(Into::into),
                Err(error) => Poll::Ready(Err(error)),
            })
        })
        .await
    }

    async fn listen(
        mut store: Access<'_, T, Self>,
        socket: Resource<Handle>,
    ) -> SocketResult<StreamReader<Resource<Handle>>> {
        let sockets = store.getter();
        let mut here = store.get();
        let socket = here.stream(&socket)?;
        if !socket.is_bound() {
            socket.bind_ephemeral()?;
        }
        let accepting = socket.listen()?;
        let permits = here.net.pod.socket_queue();
        let stream = AcceptStream {
            accepting,
            permits,
            sockets,
        };
        StreamReader::new(&mut store, stream).map_err(wasmtime_wasi::p3::sockets::SocketError::trap)
    }

    fn send(
        mut store: Access<'_, T, Self>,
        socket: Resource<Handle>,
        mut data: StreamReader<u8>,
    ) -> wasmtime::Result<FutureReader<Result<(), ErrorCode>>> {
        let socket = store.get().table.get_mut::<TcpSocket>(&own(&socket))?;
        match socket.take_writer() {
            Ok(writer) => {
                let (sender, result) = oneshot::channel();
                let result_sender = ResultSender {
                    sender,
                    _permit: Arc::clone(&socket.permit),
                };
                data.pipe(&mut store, Outgoing(Some((writer, result_sender))))?;
                FutureReader::new(&mut store, result)
            }
            Err(fault) => {
                data.close(&mut store)?;
                failed(&mut store, fault)
            }
        }
    }

    fn receive(
        mut store: Access<'_, T, Self>,
        socket: Resource<Handle>,
    ) -> wasmtime::Result<(StreamReader<u8>, FutureReader<Result<(), ErrorCode>>)> {
        let socket = store.get().table.get_mut::<TcpSocket>(&own(&socket))?;
        match socket.take_reader() {
            Ok(reader) => {
                let (sender, result) = oneshot::channel();
                let result_sender = ResultSender {
                    sender,
                    _permit: Arc::clone(&socket.permit),
                };
                let stream =
                    StreamReader::new(&mut store, Incoming(Some((reader, result_sender))))?;
                Ok((stream, FutureReader::new(&mut store, result)?))
            }
            Err(fault) => Ok((
                StreamReader::new(&mut store, iter::empty())?,
                failed(&mut store, fault)?,
            )),
        }
    }
}

fn failed<T: 'static>(
    store: &mut Access<'_, T, HasSockets>,
    fault: SocketFailure,
) -> wasmtime::Result<FutureReader<Result<(), ErrorCode>>> {
    FutureReader::new(
        store,
        async move { Ok::<_, wasmtime::Error>(Err(code(fault))) },
    )
}

/// Rejects a socket option whose value is zero.
fn positive<N: Default + PartialEq>(value: N) -> SocketResult<N> {
    if value == N::default() {
        Err(ErrorCode::InvalidArgument.into())
    } else {
        Ok(value)
    }
}

impl HostTcpSocket for Sockets<'_> {
    async fn bind(
        &mut self,
        socket: Resource<Handle>,
        local_address: IpSocketAddress,
    ) -> SocketResult<()> {
        Ok(self.stream(&socket)?.bind(local_address.into())?)
    }

    fn create(&mut self, kind: IpAddressFamily) -> SocketResult<Resource<Handle>> {
        let socket = TcpSocket::new(self.net, family(kind))?;
        Ok(cast_owned(&self.table.push(socket).map_err(trap)?))
    }

    fn get_local_address(&mut self, socket: Resource<Handle>) -> SocketResult<IpSocketAddress> {
        Ok(self.stream(&socket)?.local_address()?.into())
    }

    fn get_remote_address(&mut self, socket: Resource<Handle>) -> SocketResult<IpSocketAddress> {
        Ok(self.stream(&socket)?.remote_address()?.into())
    }

    fn get_is_listening(&mut self, socket: Resource<Handle>) -> wasmtime::Result<bool> {
        Ok(self.table.get::<TcpSocket>(&own(&socket))?.is_listening())
    }

    fn get_address_family(
        &mut self,
        socket: Resource<Handle>,
    ) -> wasmtime::Result<IpAddressFamily> {
        Ok(family_of(
            self.table.get::<TcpSocket>(&own(&socket))?.family,
        ))
    }

    fn set_listen_backlog_size(
        &mut self,
        socket: Resource<Handle>,
        value: u64,
    ) -> SocketResult<()> {
        Ok(self.stream(&socket)?.set_backlog(value)?)
    }

    fn get_keep_alive_enabled(&mut self, socket: Resource<Handle>) -> SocketResult<bool> {
        Ok(self.stream(&socket)?.options.keep_alive)
    }

    fn set_keep_alive_enabled(
        &mut self,
        socket: Resource<Handle>,
        value: bool,
    ) -> SocketResult<()> {
        self.stream(&socket)?.options.keep_alive = value;
        Ok(())
    }

    fn get_keep_alive_idle_time(&mut self, socket: Resource<Handle>) -> SocketResult<Duration> {
        Ok(self.stream(&socket)?.options.idle)
    }

    fn set_keep_alive_idle_time(
        &mut self,
        socket: Resource<Handle>,
        value: Duration,
    ) -> SocketResult<()> {
        self.stream(&socket)?.options.idle = positive(value)?;
        Ok(())
    }

    fn get_keep_alive_interval(&mut self, socket: Resource<Handle>) -> SocketResult<Duration> {
        Ok(self.stream(&socket)?.options.interval)
    }

    fn set_keep_alive_interval(
        &mut self,
        socket: Resource<Handle>,
        value: Duration,
    ) -> SocketResult<()> {
        self.stream(&socket)?.options.interval = positive(value)?;
        Ok(())
    }

    fn get_keep_alive_count(&mut self, socket: Resource<Handle>) -> SocketResult<u32> {
        Ok(self.stream(&socket)?.options.count)
    }

    fn set_keep_alive_count(&mut self, socket: Resource<Handle>, value: u32) -> SocketResult<()> {
        self.stream(&socket)?.options.count = positive(value)?;
        Ok(())
    }

    fn get_hop_limit(&mut self, socket: Resource<Handle>) -> SocketResult<u8> {
        Ok(self.stream(&socket)?.options.hops)
    }

    fn set_hop_limit(&mut self, socket: Resource<Handle>, value: u8) -> SocketResult<()> {
        self.stream(&socket)?.options.hops = positive(value)?;
        Ok(())
    }

    fn get_receive_buffer_size(&mut self, socket: Resource<Handle>) -> SocketResult<u64> {
        Ok(self.stream(&socket)?.options.receive_buffer)
    }

    fn set_receive_buffer_size(
        &mut self,
        socket: Resource<Handle>,
        value: u64,
    ) -> SocketResult<()> {
        self.stream(&socket)?.options.receive_buffer = positive(value)?;
        Ok(())
    }

    fn get_send_buffer_size(&mut self, socket: Resource<Handle>) -> SocketResult<u64> {
        Ok(self.stream(&socket)?.options.send_buffer)
    }

    fn set_send_buffer_size(&mut self, socket: Resource<Handle>, value: u64) -> SocketResult<()> {
        self.stream(&socket)?.options.send_buffer = positive(value)?;
        Ok(())
    }

    fn drop(&mut self, socket: Resource<Handle>) -> wasmtime::Result<()> {
        self.table.delete::<TcpSocket>(cast_owned(&socket))?;
        Ok(())
    }
}
