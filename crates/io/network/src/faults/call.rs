//! Subjects a call to a component to the faults of a connection. The call itself stays in the
//! process, and one byte in each direction stands in for its request and its reply.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_runtime::{ByteStream, ResetFlag};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt as _, TokioAsyncReadCompatExt as _};

use super::NetworkFaults;
use super::rules::Path;
use super::stream::Stream;

/// How long a call without a timeout waits for its request or its reply to get through.
const MESSAGE_WAIT: Duration = Duration::from_secs(30);

/// Why a request or a reply did not arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageLost {
    #[error("the connection timed out")]
    TimedOut,
    #[error("the connection was reset")]
    Reset,
}

/// The connection of one call. Members keep their connections open, so it needs no handshake.
pub struct CallConnection {
    stream: Arc<Stream>,
    caller: Compat<ByteStream>,
    callee: Compat<ByteStream>,
}

impl fmt::Debug for CallConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallConnection")
            .field("path", self.stream.path())
            .finish_non_exhaustive()
    }
}

/// A message that was given up for lost must not linger until the fault is healed.
impl Drop for CallConnection {
    fn drop(&mut self) {
        self.stream.forget_server();
    }
}

impl CallConnection {
    pub(crate) fn open(faults: &Arc<NetworkFaults>, path: Path) -> Self {
        let (near, far) = tokio::io::duplex(1);
        let callee: ByteStream = Box::pin(far.compat());
        let stream = Stream::open(faults, path, Box::pin(near.compat()), ResetFlag::default());
        Self {
            caller: Arc::clone(&stream).client().compat(),
            callee: callee.compat(),
            stream,
        }
    }

    /// Waits until the request has reached the pod.
    pub fn request(&mut self, timeout: Option<Duration>) -> BoxFuture<'_, Result<(), MessageLost>> {
        Box::pin(pass(&mut self.caller, &mut self.callee, timeout))
    }

    /// Waits until the reply has reached the caller.
    pub fn reply(&mut self, timeout: Option<Duration>) -> BoxFuture<'_, Result<(), MessageLost>> {
        Box::pin(pass(&mut self.callee, &mut self.caller, timeout))
    }
}

async fn pass(
    sender: &mut Compat<ByteStream>,
    receiver: &mut Compat<ByteStream>,
    timeout: Option<Duration>,
) -> Result<(), MessageLost> {
    let passing = async {
        sender.write_u8(0).await?;
        receiver.read_u8().await?;
        Ok::<(), io::Error>(())
    };
    match tokio::time::timeout(timeout.unwrap_or(MESSAGE_WAIT), passing).await {
        Ok(passed) => passed.map_err(|_| MessageLost::Reset),
        Err(_) => Err(MessageLost::TimedOut),
    }
}
