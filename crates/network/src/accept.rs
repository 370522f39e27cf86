//! Accepts the connections of a socket and serves a bounded number concurrently.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// How long a socket waits for others to close their file descriptors when there is none left.
const EXHAUSTED_WAIT: Duration = Duration::from_millis(50);

/// Serves at most `most` connections at a time until the socket closes. More wait in the kernel's backlog. Open connections outlive the
/// socket.
pub async fn connections<Serving>(
    listener: &TcpListener,
    most: usize,
    closed: &CancellationToken,
    serve: impl Fn(TcpStream, SocketAddr) -> Serving,
) where
    Serving: Future<Output = ()> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(most));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let accepted = tokio::select! {
            biased;
            () = closed.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, from)) => {
                let serving = serve(stream, from);
                tokio::spawn(async move {
                    serving.await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(EXHAUSTED_WAIT).await;
            }
        }
    }
}

// Only Linux has more than one loopback address.
#[cfg(all(test, target_os = "linux"))]
mod tests;
