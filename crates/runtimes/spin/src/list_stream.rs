//! A list in the host's memory, which a guest reads as a stream.

use std::pin::Pin;
use std::task::{Context, Poll};

use coracle_runtime_wasm::Guest;
use wasmtime::StoreContextMut;
use wasmtime::component::{Destination, StreamProducer, StreamResult, VecBuffer};

/// Yields only as many items as the guest has room for, so that the unread ones stay charged.
pub(crate) struct ListStream<I, C> {
    items: I,
    _charge: C,
}

impl<I, C> ListStream<I, C> {
    /// `charge` is kept until the stream is dropped.
    pub(crate) fn new(items: I, charge: C) -> Self {
        Self {
            items,
            _charge: charge,
        }
    }
}

impl<I, C> StreamProducer<Guest> for ListStream<I, C>
where
    I: Iterator<Item: Send + Sync + 'static> + Send + Unpin + 'static,
    C: Send + Unpin + 'static,
{
    type Item = I::Item;
    type Buffer = VecBuffer<I::Item>;

    fn poll_produce<'a>(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        store: StoreContextMut<'a, Guest>,
        mut destination: Destination<'a, Self::Item, Self::Buffer>,
        _: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        // A read without room asks whether the stream has ended, which takes an item to find out.
        let room = destination.remaining(store)?.unwrap_or_default().max(1);
        let items: Vec<_> = self.get_mut().items.by_ref().take(room).collect();
        if items.is_empty() {
            return Poll::Ready(Ok(StreamResult::Dropped));
        }
        destination.set_buffer(items.into());
        Poll::Ready(Ok(StreamResult::Completed))
    }
}
