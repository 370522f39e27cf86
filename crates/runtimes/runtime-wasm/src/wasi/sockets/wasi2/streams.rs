//! The halves of a connection as `wasi:io` streams.

use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use parking_lot::Mutex;
use wasmtime_wasi::p2::{InputStream, OutputStream, Pollable, StreamError, StreamResult};

use super::{Waiting, now};
use crate::wasi::sockets::SocketFailure;
use crate::wasi::sockets::connection::{Reader, Writer};

/// A connection's read half. It is shared with the socket, which can shut it down.
#[derive(Clone)]
pub(super) struct In(Arc<Mutex<Reader>>);

/// A connection's write half, shared in the same way.
#[derive(Clone)]
pub(super) struct Out(Arc<Mutex<Writer>>);

impl In {
    pub(super) fn new(reader: Reader) -> Self {
        Self(Arc::new(Mutex::new(reader)))
    }

    pub(super) fn shut(&self) {
        self.0.lock().shut();
    }
}

impl Out {
    pub(super) fn new(writer: Writer) -> Self {
        Self(Arc::new(Mutex::new(writer)))
    }

    pub(super) fn shut(&self) {
        self.0.lock().shut();
    }
}

fn failed(fault: SocketFailure) -> StreamError {
    match fault {
        SocketFailure::InvalidState | SocketFailure::BrokenPipe => StreamError::Closed,
        SocketFailure::Exceeded(exceeded) => StreamError::Trap(exceeded.into()),
        fault => StreamError::LastOperationFailed(wasmtime::Error::new(fault)),
    }
}

impl InputStream for In {
    fn read(&mut self, size: usize) -> StreamResult<Bytes> {
        // `poll_take` signals EOF with an empty result, so a zero-length read must not reach it.
        if size == 0 {
            return Ok(Bytes::new());
        }
        match now(|cx| self.0.lock().poll_take(cx, size)) {
            Poll::Pending => Ok(Bytes::new()),
            Poll::Ready(Ok(bytes)) if bytes.is_empty() => Err(StreamError::Closed),
            Poll::Ready(Ok(bytes)) => Ok(bytes),
            Poll::Ready(Err(fault)) => Err(failed(fault)),
        }
    }
}

impl Pollable for In {
    fn ready<'life, 'future>(&'life mut self) -> Waiting<'future>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(std::future::poll_fn(|cx| self.0.lock().poll_fill(cx)))
    }
}

impl OutputStream for Out {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        let mut writer = self.0.lock();
        if !writer.is_permitted(bytes.len()).map_err(failed)? {
            return Err(StreamError::Trap(wasmtime::Error::msg(
                "the guest wrote more than `check-write` permitted",
            )));
        }
        writer.write(bytes).map_err(failed)
    }

    /// Written bytes drain by themselves, so this only reports errors.
    fn flush(&mut self) -> StreamResult<()> {
        self.0.lock().is_idle().map(drop).map_err(failed)
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        self.0.lock().write_capacity().map_err(failed)
    }
}

impl Pollable for Out {
    fn ready<'life, 'future>(&'life mut self) -> Waiting<'future>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(std::future::poll_fn(|cx| {
            self.0.lock().poll_idle(cx).map(drop)
        }))
    }
}
