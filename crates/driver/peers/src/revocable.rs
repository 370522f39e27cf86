//! A bulk connection that fails once its member is removed. That includes upgraded connections,
//! such as a session with a container or a stream to a pod.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use coracle_raft::MemberId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::peer_table::SharedPeerTable;

type Removal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A stream that fails once its member is removed.
pub(super) struct Revocable<S> {
    stream: S,
    /// Completes when the member is removed. Each direction has its own future, because two
    /// different tasks may be waiting.
    while_reading: Removal,
    while_writing: Removal,
    removed: bool,
}

impl<S> Revocable<S> {
    pub(super) fn new(stream: S, member: MemberId, peer_table: &Arc<SharedPeerTable>) -> Self {
        let removal = || -> Removal {
            let peer_table = Arc::clone(peer_table);
            Box::pin(async move {
                peer_table
                    .until(|peer_table| !peer_table.belongs(member))
                    .await;
            })
        };
        Self {
            stream,
            while_reading: removal(),
            while_writing: removal(),
            removed: false,
        }
    }

    fn check(
        &mut self,
        removal: fn(&mut Self) -> &mut Removal,
        cx: &mut Context<'_>,
    ) -> io::Result<()> {
        // Polling registers the waker, so a blocked read or write wakes up on removal. The flag
        // avoids polling a completed future again.
        if !self.removed && removal(self).as_mut().poll(cx).is_ready() {
            self.removed = true;
        }
        if self.removed {
            let message = "the member was removed from the cluster";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check(|this| &mut this.while_reading, cx)?;
        Pin::new(&mut this.stream).poll_read(cx, bytes)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check(|this| &mut this.while_writing, cx)?;
        Pin::new(&mut this.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check(|this| &mut this.while_writing, cx)?;
        Pin::new(&mut this.stream).poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
