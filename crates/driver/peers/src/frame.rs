//! Frames of a control connection: a length, then the bytes. An empty frame is a keepalive.

use std::io;
use std::time::Duration;

use bytes::buf::Chain;
use bytes::{Buf as _, Bytes};
use coracle_raft::link::Fragment;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::network::{GREETING_WAIT, timed_out};

/// The maximum size of a greeting.
const GREETING_BYTES_MAX: usize = 16 << 10;

/// A frame in two parts. With a single vectored write, a long one can bypass a stream's buffer.
pub(crate) type Encoded = Chain<Bytes, Bytes>;

/// Returns the frame that holds `head` and then `data`, which is not copied.
pub(crate) fn encode(head: &[u8], data: Bytes) -> Encoded {
    let length = (head.len() + data.len()) as u32;
    Bytes::from([&length.to_be_bytes(), head].concat()).chain(data)
}

/// Writes a frame without flushing.
pub async fn write(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let length =
        u32::try_from(bytes.len()).map_err(|_| invalid("the message is too long to be sent"))?;
    stream.write_all(&length.to_be_bytes()).await?;
    stream.write_all(bytes).await
}

/// Writes a frame that holds a fragment, without flushing.
pub async fn write_fragment(
    stream: &mut (impl AsyncWrite + Unpin),
    fragment: &Fragment,
) -> io::Result<()> {
    let mut frame = encode(&fragment.head(), fragment.bytes.clone());
    stream.write_all_buf(&mut frame).await
}

pub async fn greet(
    stream: &mut (impl AsyncWrite + Unpin),
    greeting: &impl Serialize,
) -> io::Result<()> {
    write(stream, &serde_json::to_vec(greeting)?).await?;
    stream.flush().await
}

pub(crate) async fn greeting<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let bytes = read_bounded(stream, GREETING_BYTES_MAX, GREETING_WAIT).await?;
    serde_json::from_slice(&bytes).map_err(io::Error::from)
}

/// Reads a frame of at most `limit` bytes. It may take any time, as long as bytes keep arriving.
pub(super) async fn read_bounded(
    stream: &mut (impl AsyncRead + Unpin),
    limit: usize,
    silence_max: Duration,
) -> io::Result<Bytes> {
    let mut length = [0; 4];
    timeout(silence_max, stream.read_exact(&mut length))
        .await
        .map_err(|_| timed_out())??;
    let length = u32::from_be_bytes(length) as usize;
    if length > limit {
        return Err(invalid(format!(
            "a frame of {length} bytes is longer than {limit}"
        )));
    }
    // The announced bytes may never arrive, so the buffer grows with the data.
    let mut bytes = Vec::with_capacity(length.min(64 << 10));
    let mut rest = stream.take(length as u64);
    while bytes.len() < length {
        let read = timeout(silence_max, rest.read_buf(&mut bytes)).await;
        if read.map_err(|_| timed_out())?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes.into())
}

pub(crate) fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
        read_bounded(stream, 1 << 20, GREETING_WAIT).await
    }

    #[tokio::test]
    async fn frames_are_read_as_they_were_written_and_broken_ones_are_errors() {
        let mut out = Vec::new();
        for frame in [&b"one"[..], b"", &vec![7; 100_000]] {
            write(&mut out, frame).await.unwrap();
        }
        let mut input = out.as_slice();
        assert_eq!(read(&mut input).await.unwrap(), "one");
        assert_eq!(read(&mut input).await.unwrap(), "");
        assert_eq!(read(&mut input).await.unwrap().len(), 100_000);
        read(&mut input).await.unwrap_err();
        read(&mut &out[..5]).await.unwrap_err();
        let huge = u32::MAX.to_be_bytes();
        assert!(
            read(&mut huge.as_slice())
                .await
                .unwrap_err()
                .to_string()
                .contains("longer")
        );
    }
}
