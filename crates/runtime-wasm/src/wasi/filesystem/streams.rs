//! The streams through which components write to files. Each write blocks its thread, as a
//! component's other calls on files do.

use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use coracle_sandbox::usage::Position;
use tokio::sync::oneshot;
use wasmtime::StoreContextMut;
use wasmtime::component::{FutureReader, Source, StreamConsumer, StreamReader, StreamResult};
use wasmtime_wasi::p2::{self, OutputStream, Pollable, StreamError};
use wasmtime_wasi::p3::bindings::filesystem::types::ErrorCode;

use super::changes::Cursor;
use super::{Handle, wasi3_code, writer};
use crate::container::guest::Guest;
use crate::container::platform::Platform;

/// The bytes that a stream takes at once, so that one write holds the lock of its volume only
/// briefly.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// A stream of WASI 0.2.
///
/// Unlike wasmtime's, it stays open after a failed write. wasi-libc keeps one stream for each
/// descriptor, so a program could otherwise never write to that descriptor again, even after it has
/// made room.
pub(super) struct Wasi2Stream {
    pub(super) cursor: Cursor,
    pub(super) platform: Arc<Platform>,
}

impl OutputStream for Wasi2Stream {
    fn write(&mut self, bytes: Bytes) -> p2::StreamResult<()> {
        self.cursor.write_all(&bytes).map_err(|error| {
            // Many guests never ask for the code of a stream's error.
            self.platform.report_disk_limit(&error);
            StreamError::LastOperationFailed(error.into())
        })
    }

    fn flush(&mut self) -> p2::StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> p2::StreamResult<usize> {
        Ok(WRITE_BYTES_MAX)
    }
}

#[wasmtime_wasi::async_trait]
impl Pollable for Wasi2Stream {
    async fn ready(&mut self) {}
}

/// Writes a stream of WASI 0.3 to a file. The future has the result, once the stream has ended or a
/// write has failed.
pub(super) fn write_wasi3_stream(
    mut store: StoreContextMut<'_, Guest>,
    file: &Handle,
    mut data: StreamReader<u8>,
    position: Position,
) -> wasmtime::Result<FutureReader<Result<(), ErrorCode>>> {
    let platform = Arc::clone(&store.data().network.platform);
    let (failed, failure) = oneshot::channel();
    match writer(store.data_mut(), file) {
        Ok(writer) => data.pipe(
            &mut store,
            Wasi3Consumer {
                cursor: writer.cursor(position),
                failed: Some(failed),
            },
        )?,
        Err(error) => {
            data.close(&mut store)?;
            let _ = failed.send(error.downcast::<io::Error>()?);
        }
    }
    FutureReader::new(&mut store, result_of(failure, platform))
}

/// The stream drops its sender when it ends without a failure.
async fn result_of(
    failure: oneshot::Receiver<io::Error>,
    platform: Arc<Platform>,
) -> wasmtime::Result<Result<(), ErrorCode>> {
    Ok(failure
        .await
        .map_or(Ok(()), |error| Err(wasi3_code(&platform, &error))))
}

struct Wasi3Consumer {
    cursor: Cursor,
    failed: Option<oneshot::Sender<io::Error>>,
}

impl StreamConsumer<Guest> for Wasi3Consumer {
    type Item = u8;

    fn poll_consume(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
        store: StoreContextMut<'_, Guest>,
        source: Source<'_, u8>,
        _finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        let mut source = source.as_direct(store);
        let bytes = source.remaining();
        let count = bytes.len().min(WRITE_BYTES_MAX);
        if let Err(error) = self.cursor.write_all(&bytes[..count]) {
            if let Some(failed) = self.failed.take() {
                // The guest may have dropped the future.
                let _ = failed.send(error);
            }
            return Poll::Ready(Ok(StreamResult::Dropped));
        }
        source.mark_read(count);
        Poll::Ready(Ok(StreamResult::Completed))
    }
}
