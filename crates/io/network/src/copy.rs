//! Copies bytes between streams with a growing buffer. Idle connections hold little memory, and
//! fast ones need few system calls.

use std::io;
use std::time::Duration;

use coracle_os::abort::abort;
use futures_util::FutureExt as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};

/// The initial and the largest read size.
const BUFFER_INITIAL: usize = 8 << 10;
pub(crate) const BUFFER_MAX: usize = 64 << 10;

/// How long one side of an upgraded connection may keep sending after the other side has closed.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Copies between two upgraded connections. Once one side closes, the other has a limited time to
/// finish, so that it cannot hold the connection forever.
pub(crate) async fn copy_upgraded(one: OnUpgrade, other: OnUpgrade) {
    let (Ok(one), Ok(other)) = (one.await, other.await) else {
        return;
    };
    let (mut from_one, mut to_one) = split(TokioIo::new(one));
    let (mut from_other, mut to_other) = split(TokioIo::new(other));
    let mut there = std::pin::pin!(copy_one_direction(&mut from_one, &mut to_other));
    let mut back = std::pin::pin!(copy_one_direction(&mut from_other, &mut to_one));
    let rest = tokio::select! {
        biased;
        result = &mut there => result.map(|()| back as std::pin::Pin<&mut (dyn Future<Output = _> + Send)>),
        result = &mut back => result.map(|()| there as _),
    };
    if let Ok(rest) = rest {
        let _ = tokio::time::timeout(HALF_CLOSE_TIMEOUT, rest).await;
    }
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
