//! Streams of images and volumes between members, and between async code and the threads that use
//! the disk.

use std::fmt;
use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use coracle_api::Status;
use coracle_member_handle::replica::Replica;
use coracle_os::task::spawn_on_thread;
use coracle_routes::Operation;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use http::{Method, StatusCode};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::io::{StreamReader, SyncIoBridge};

use crate::network::NoUpstream;

/// The size of the chunks that a thread writes, and how many can be queued for the reader.
const CHUNK_BYTES: usize = 256 << 10;
pub const CHUNKS_MAX: usize = 4;

/// A stream of bytes. It is incomplete after an error.
pub type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Why a transfer from or to another member failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("it is not a member of the cluster")]
    UnknownNode,
    #[error(transparent)]
    NoUpstream(#[from] NoUpstream),
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Proxy(Status),
    /// The other member rejected the request with this message.
    #[error("{0}")]
    Rejected(String),
    /// Like `Rejected`, for a member that lacks the route or what the request names.
    #[error("{0}")]
    NotFound(String),
    #[error("it responded with {0}")]
    UnexpectedStatus(StatusCode),
    #[error("the response has more than {limit} bytes")]
    TooLarge { limit: usize },
}

/// The members on other machines.
pub trait Remote: fmt::Debug + Send + Sync {
    /// Returns whether a node belongs to a remote member.
    fn has(&self, node: &str) -> bool;

    /// Returns whether the node's member is currently unresponsive.
    fn is_unresponsive(&self, node: &str) -> bool;

    /// Sends a request to the node's member. `path` includes the query.
    fn request(
        self: Arc<Self>,
        node: String,
        method: Method,
        path: String,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Chunks, TransferError>>;
}

/// A member's replica and its connection to the other members.
#[derive(Clone, Debug)]
pub struct Link {
    /// The name of the member's node.
    pub node: String,
    pub replica: Arc<Replica>,
    pub remote: Arc<dyn Remote>,
}

impl Link {
    /// Sends a request to the member that runs a remote node. `parameters` must name the same node.
    pub fn request<O: Operation>(
        &self,
        node: &str,
        operation: O,
        parameters: &O::Parameters,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Chunks, TransferError>> {
        let method = O::ROUTE.method.clone();
        let path = operation.target(parameters);
        Arc::clone(&self.remote).request(node.to_owned(), method, path, body)
    }

    /// Waits until the member's view has every acknowledged write.
    pub async fn catch_up(&self) -> Result<(), Status> {
        self.replica.read().await
    }
}

/// Streams the chunks that a task sends, followed by the task's error if it fails.
pub fn sent_by(task: JoinHandle<io::Result<()>>, mut chunks: mpsc::Receiver<Bytes>) -> Chunks {
    let failure = task.map(|result| {
        result
            .unwrap_or_else(|error| Err(error.into()))
            .err()
            .map(Err)
    });
    let chunks = stream::poll_fn(move |context| chunks.poll_recv(context)).map(Ok);
    chunks
        .chain(failure.into_stream().filter_map(std::future::ready))
        .boxed()
}

/// Streams the bytes that `write` produces on a blocking thread. Its writes fail once the stream is
/// dropped.
pub fn written_by(write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> Chunks {
    struct ChunkWriter(mpsc::Sender<Bytes>);
    impl Write for ChunkWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
            self.0
                .blocking_send(Bytes::copy_from_slice(chunk))
                .map_err(|_| io::ErrorKind::BrokenPipe)?;
            Ok(chunk.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    let task = tokio::task::spawn_blocking(move || {
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(sender));
        write(&mut out).and_then(|()| out.flush())
    });
    sent_by(task, chunks)
}

/// Adapts a stream to a blocking reader, for use inside [`blocking`].
pub fn reader(chunks: Chunks) -> impl Read + Send {
    SyncIoBridge::new(StreamReader::new(chunks))
}

/// Collects a stream of at most `limit` bytes.
pub async fn collect(mut chunks: Chunks, limit: usize) -> Result<Vec<u8>, TransferError> {
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        if bytes.len() + chunk.len() > limit {
            return Err(TransferError::TooLarge { limit });
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Runs disk I/O on a blocking thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_on_thread(work).await?
}
