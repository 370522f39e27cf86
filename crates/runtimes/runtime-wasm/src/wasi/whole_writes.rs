//! Makes every write of a WASI 0.3 guest to an HTTP body complete, however large it is.
//!
//! wasmtime ends a write after one chunk, and some SDKs never write the rest. A larger chunk would
//! wait in the host's memory, where nobody is charged for it. So a relay stands between the guest
//! and wasmtime. It takes a write piece by piece as the reader asks, and the rest stays in the
//! guest's own memory meanwhile.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use coracle_http::buffers::UNSENT_BYTES_MAX;
use parking_lot::Mutex;
use wasmtime::component::{
    Access, Destination, FutureReader, Linker, Resource, ResourceTable, Source, StreamConsumer,
    StreamProducer, StreamReader, StreamResult,
};
use wasmtime::{AsContextMut as _, Result, StoreContextMut};
use wasmtime_wasi_http::p3::bindings::http::types::{
    ErrorCode, HostRequestWithStore, HostResponseWithStore, RequestOptions,
};
use wasmtime_wasi_http::p3::{Request, Response};
use wasmtime_wasi_http::{FieldMap, WasiHttp, WasiHttpView};

use crate::wasi::host_function::{Define as _, pending_unless_canceled};

/// The size of a piece. Three can be on their way, and a request is charged for twice
/// [`UNSENT_BYTES_MAX`] of them.
const PIECE_BYTES: usize = UNSENT_BYTES_MAX * 2 / 3;

type Trailers = FutureReader<Result<Option<Resource<FieldMap>>, ErrorCode>>;
/// A request or a response, and the result of its transmission.
type Created<M> = (Resource<M>, FutureReader<Result<(), ErrorCode>>);

/// Replaces wasmtime's constructors of requests and responses.
pub(crate) fn add_to_linker<T: WasiHttpView + 'static>(linker: &mut Linker<T>) -> Result<()> {
    linker.allow_shadowing(true);
    let mut types = linker.instance("wasi:http/types@0.3.0")?;
    types.define(
        "[static]request.new",
        |store, (headers, contents, trailers, options)| {
            let head = Head { headers, options };
            Ok((new::<Request, T>(store, head, Body { contents, trailers })?,))
        },
    )?;
    types.define(
        "[static]response.new",
        |store, (headers, contents, trailers)| {
            let head = Head {
                headers,
                options: None,
            };
            Ok((new::<Response, T>(
                store,
                head,
                Body { contents, trailers },
            )?,))
        },
    )?;
    linker.allow_shadowing(false);
    Ok(())
}

struct Body {
    contents: Option<StreamReader<u8>>,
    trailers: Trailers,
}

/// What a request or a response is made of, besides its body.
struct Head {
    headers: Resource<FieldMap>,
    options: Option<Resource<RequestOptions>>,
}

trait Message: Sized + 'static {
    /// Calls wasmtime's constructor.
    fn create<T>(access: Access<'_, T, WasiHttp>, head: Head, body: Body) -> Result<Created<Self>>;

    /// Drops the body without closing its streams.
    fn into_head(self, table: &mut ResourceTable) -> Result<Head>;
}

impl Message for Request {
    fn create<T>(access: Access<'_, T, WasiHttp>, head: Head, body: Body) -> Result<Created<Self>> {
        let Body { contents, trailers } = body;
        HostRequestWithStore::new(access, head.headers, contents, trailers, head.options)
    }

    fn into_head(self, table: &mut ResourceTable) -> Result<Head> {
        let options = self.options.map(RequestOptions::new_immutable);
        let options = options.map(|options| table.push(options));
        Ok(Head {
            options: options.transpose()?,
            headers: table.push(self.headers)?,
        })
    }
}

impl Message for Response {
    fn create<T>(access: Access<'_, T, WasiHttp>, head: Head, body: Body) -> Result<Created<Self>> {
        HostResponseWithStore::new(access, head.headers, body.contents, body.trailers)
    }

    fn into_head(self, table: &mut ResourceTable) -> Result<Head> {
        Ok(Head {
            headers: table.push(self.headers)?,
            options: None,
        })
    }
}

/// Creates a message whose contents pass through a relay.
///
/// A body that the guest only forwards needs none, because wasmtime sends it past the guest. Only
/// wasmtime's constructor recognizes such a stream, and closes it. So that gets the first try.
fn new<M: Message, T: WasiHttpView + 'static>(
    mut store: StoreContextMut<'_, T>,
    head: Head,
    body: Body,
) -> Result<Created<M>> {
    let Some(contents) = body.contents else {
        return M::create(Access::<T, WasiHttp>::new(store, T::http), head, body);
    };
    // Unlike the typed handles, these can be copied.
    let contents = contents.try_into_stream_any(&mut store)?;
    let trailers = body.trailers.try_into_future_any(&mut store)?;
    let body = Body {
        contents: Some(contents.clone().try_into_stream_reader()?),
        trailers: trailers.clone().try_into_future_reader()?,
    };
    let (first, mut result) = M::create(
        Access::<T, WasiHttp>::new(store.as_context_mut(), T::http),
        head,
        body,
    )?;

    let relay = Arc::<Mutex<Relay>>::default();
    let contents = contents.try_into_stream_reader()?;
    if contents
        .pipe(&mut store, Inlet(Arc::clone(&relay)))
        .is_err()
    {
        return Ok((first, result));
    }
    result.close(&mut store)?;
    let table = store.data_mut().http().table;
    let head = table.delete(first)?.into_head(table)?;
    let body = Body {
        contents: Some(StreamReader::new(&mut store, Outlet(relay))?),
        trailers: trailers.try_into_future_reader()?,
    };
    M::create(Access::<T, WasiHttp>::new(store, T::http), head, body)
}

#[derive(Default)]
struct Relay {
    piece: Option<Bytes>,
    /// Set while the reader waits for a piece.
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// Whether either end is gone.
    is_closed: bool,
}

impl Relay {
    fn close(&mut self) {
        self.is_closed = true;
        let waiting = self.reader.take().into_iter().chain(self.writer.take());
        waiting.for_each(Waker::wake);
    }
}

/// The end of a relay to which the guest writes.
struct Inlet(Arc<Mutex<Relay>>);

impl<T> StreamConsumer<T> for Inlet {
    type Item = u8;

    fn poll_consume(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        store: StoreContextMut<'_, T>,
        source: Source<'_, u8>,
        finish: bool,
    ) -> Poll<Result<StreamResult>> {
        let mut relay = self.0.lock();
        if relay.is_closed {
            return Poll::Ready(Ok(StreamResult::Dropped));
        }
        if relay.reader.is_some() {
            let mut source = source.as_direct(store);
            let rest = source.remaining()?;
            let length = rest.len().min(PIECE_BYTES);
            let is_last = length == rest.len();
            // An empty write only asks whether the next one would be taken.
            if length > 0 {
                relay.piece = Some(Bytes::copy_from_slice(&rest[..length]));
                source.mark_read(length);
                relay.reader.take().into_iter().for_each(Waker::wake);
            }
            if is_last {
                return Poll::Ready(Ok(StreamResult::Completed));
            }
        }
        relay.writer = Some(cx.waker().clone());
        pending_unless_canceled(finish)
    }
}

impl Drop for Inlet {
    fn drop(&mut self) {
        self.0.lock().close();
    }
}

/// The end of a relay from which wasmtime reads.
struct Outlet(Arc<Mutex<Relay>>);

impl<T> StreamProducer<T> for Outlet {
    type Item = u8;
    type Buffer = Bytes;

    fn poll_produce<'a>(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        _store: StoreContextMut<'a, T>,
        mut destination: Destination<'a, u8, Bytes>,
        finish: bool,
    ) -> Poll<Result<StreamResult>> {
        let mut relay = self.0.lock();
        if let Some(piece) = relay.piece.take() {
            destination.set_buffer(piece);
            return Poll::Ready(Ok(StreamResult::Completed));
        }
        if relay.is_closed {
            return Poll::Ready(Ok(StreamResult::Dropped));
        }
        relay.reader = Some(cx.waker().clone());
        relay.writer.take().into_iter().for_each(Waker::wake);
        pending_unless_canceled(finish)
    }
}

impl Drop for Outlet {
    fn drop(&mut self) {
        self.0.lock().close();
    }
}
