//! Copies bytes between streams with a growing buffer. Idle connections hold little memory, and
//! fast ones need few system calls.

use std::io;
use std::time::Duration;

use coracle_os::abort::abort;
use futures_util::FutureExt as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::time::timeout;

/// The initial and the largest read size.
const BUFFER_INITIAL: usize = 8 << 10;
pub(crate) const BUFFER_MAX: usize = 64 << 10;

/// How long the server of an upgraded connection may keep sending after the client has closed.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the client of an upgraded connection may take to read the rest and to close, after the
/// server has. The sockets between them may hold megabytes.
const LINGER_MAX: Duration = Duration::from_mins(10);

/// Copies in both directions until both have ended. Each direction closes independently.
///
/// # Errors
///
/// Returns the first error in either direction, which stops both and resets a guest's socket.
pub async fn copy_bidirectional(
    one: impl AsyncRead + AsyncWrite,
    other: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let (mut from_one, mut to_one) = split(one);
    let (mut from_other, mut to_other) = split(other);
    let there = copy_one_direction(&mut from_one, &mut to_other);
    let back = copy_one_direction(&mut from_other, &mut to_one);
    let copied = tokio::try_join!(there, back).map(drop);
    if copied.is_err() {
        abort((from_one, to_one, from_other, to_other));
    }
    copied
}

/// Copies between the upgraded connections of a proxy's server and its client.
pub(crate) async fn copy_upgraded(server: OnUpgrade, client: OnUpgrade) {
    if let (Ok(server), Ok(client)) = (server.await, client.await) {
        copy_until_client_closes(TokioIo::new(server), TokioIo::new(client)).await;
    }
}

/// Reads from the client until it closes, even if the server is gone. A closed socket would answer
/// the client's next ping with a reset, which discards what it has not read yet (RFC 9112, 9.6).
async fn copy_until_client_closes(
    server: impl AsyncRead + AsyncWrite,
    client: impl AsyncRead + AsyncWrite,
) {
    let (mut from_server, mut to_server) = split(server);
    let (mut from_client, mut to_client) = split(client);
    let mut there = std::pin::pin!(async {
        let copied = copy_one_direction(&mut from_client, &mut to_server).await;
        if copied.is_err() {
            let _ = to_server.shutdown().await;
            let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
        }
    });
    let mut back = std::pin::pin!(async {
        let copied = copy_one_direction(&mut from_server, &mut to_client).await;
        if copied.is_err() {
            let _ = to_client.shutdown().await;
        }
    });
    let _ = tokio::select! {
        biased;
        () = &mut there => timeout(HALF_CLOSE_TIMEOUT, back).await,
        () = &mut back => timeout(LINGER_MAX, there).await,
    };
}

/// Copies one stream to the other until its end, then shuts down the writer.
///
/// # Errors
///
/// Fails if either stream breaks.
pub async fn copy_one_direction(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_INITIAL];
    let mut end = None;
    while end.is_none() {
        let mut count = match from.read(&mut buffer).await? {
            0 => break,
            count => count,
        };
        // TLS yields one record per read. Batch the records that are ready into a single write.
        while count < buffer.len() {
            match from.read(&mut buffer[count..]).now_or_never() {
                Some(Ok(more @ 1..)) => count += more,
                Some(result) => {
                    end = Some(result);
                    break;
                }
                None => break,
            }
        }
        to.write_all(&buffer[..count]).await?;
        to.flush().await?;
        grow(&mut buffer, 0, count, BUFFER_MAX);
    }
    // Report a read error only after forwarding the bytes that came before it.
    end.transpose()?;
    to.shutdown().await
}

/// Doubles a buffer, up to `most` bytes, if a read filled all of it after the first `head` bytes.
pub fn grow(buffer: &mut Vec<u8>, head: usize, filled: usize, most: usize) {
    if head + filled == buffer.len() && buffer.len() < most {
        buffer.resize((2 * buffer.len()).min(most), 0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::{ReadBuf, duplex};

    use super::*;

    /// Returns one scripted result per read, and records each write.
    #[derive(Default)]
    struct Chunks {
        gives: VecDeque<io::Result<&'static str>>,
        taken: Vec<String>,
    }

    impl AsyncRead for Chunks {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Ready(
                self.gives
                    .pop_front()
                    .unwrap()
                    .map(|chunk| buffer.put_slice(chunk.as_bytes())),
            )
        }
    }

    impl AsyncWrite for Chunks {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.taken.push(String::from_utf8(bytes.to_vec()).unwrap());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn available_bytes_are_forwarded_together_and_before_an_error() {
        let broken = io::Error::from(io::ErrorKind::ConnectionReset);
        let mut from = Chunks {
            gives: [Ok("one"), Ok(", two"), Err(broken)].into(),
            taken: Vec::new(),
        };
        let mut to = Chunks::default();
        assert_eq!(
            copy_one_direction(&mut from, &mut to)
                .await
                .unwrap_err()
                .kind(),
            io::ErrorKind::ConnectionReset
        );
        assert_eq!(to.taken, ["one, two"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_that_pings_gets_all_that_a_closed_server_has_sent() {
        let (mut client, near) = duplex(100);
        let (far, mut server) = duplex(1_000);
        server.write_all(&[7; 1_000]).await.unwrap();
        drop(server);
        let carrying = tokio::spawn(copy_until_client_closes(far, near));
        for _ in 0..20 {
            client.write_all(b"a rather long ping").await.unwrap();
            tokio::time::sleep(2 * HALF_CLOSE_TIMEOUT).await;
            client.read_exact(&mut [0; 50]).await.unwrap();
        }
        // This client never closes, which must not keep the connection forever.
        carrying.await.unwrap();
    }

    #[tokio::test]
    async fn each_direction_closes_independently_and_bulk_data_arrives_intact() {
        let (mut client, near) = duplex(1 << 20);
        let (far, mut server) = duplex(1 << 20);
        let carrying = tokio::spawn(copy_bidirectional(near, far));
        let sent: Vec<u8> = (0..3 << 20)
            .map(|number: u32| number.to_le_bytes()[1])
            .collect();
        let pouring = {
            let sent = sent.clone();
            tokio::spawn(async move {
                client.write_all(&sent).await.unwrap();
                client.shutdown().await.unwrap();
                let mut answer = String::new();
                client.read_to_string(&mut answer).await.map(|_| answer)
            })
        };
        let mut read = Vec::new();
        server.read_to_end(&mut read).await.unwrap();
        assert!(read == sent);
        server.write_all(b"thanks").await.unwrap();
        drop(server);
        assert_eq!(pouring.await.unwrap().unwrap(), "thanks");
        carrying.await.unwrap().unwrap();
    }
}
