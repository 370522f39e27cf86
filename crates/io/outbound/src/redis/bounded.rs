//! Limits the size of responses from a Valkey or Redis server. A pod chooses its server, but the
//! node holds each response in its own memory.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The maximum number of values in a response. A parsed value takes more memory than its bytes, and
/// `SCAN` may return more than its count.
const VALUES_MAX: usize = 16_384;
/// The maximum size of a protocol line, such as a length, a number or an error.
const LINE_BYTES_MAX: usize = 4096;

/// Why a server's response is rejected.
#[derive(Debug, thiserror::Error)]
enum ResponseError {
    #[error("the response is not in the protocol of Valkey and Redis")]
    Malformed,
    #[error("the values are more than {limit} bytes together")]
    TooLarge { limit: usize },
    #[error("the response has more than {VALUES_MAX} values")]
    TooManyValues,
}

/// A stream that fails when a response exceeds the limits.
pub struct LimitedStream<S> {
    stream: S,
    count: Count,
}

/// Tracks the RESP2 framing of a stream.
#[derive(Default)]
struct Count {
    bytes_max: usize,
    bytes: usize,
    values: usize,
    /// The number of values that the response's arrays have announced but not yet started.
    missing: usize,
    line: Vec<u8>,
    /// The remaining bytes of a bulk string, including its line ending.
    in_string: usize,
}

impl<S> LimitedStream<S> {
    /// `bytes_max` limits the total size of the values in each response.
    pub fn new(stream: S, bytes_max: usize) -> Self {
        Self {
            stream,
            count: Count::new(bytes_max),
        }
    }
}

impl<S> fmt::Debug for LimitedStream<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LimitedStream").finish_non_exhaustive()
    }
}

impl Count {
    fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    fn take(&mut self, mut bytes: &[u8]) -> Result<(), ResponseError> {
        loop {
            let skipped = self.in_string.min(bytes.len());
            self.in_string -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else {
                return Ok(());
            };
            bytes = rest;
            self.line.push(*byte);
            if self.line.len() > LINE_BYTES_MAX || !b"+-:$*".contains(&self.line[0]) {
                return Err(ResponseError::Malformed);
            }
            let Some(line) = self.line.strip_suffix(b"\r\n") else {
                continue;
            };
            let length = || {
                str::from_utf8(&line[1..])
                    .ok()
                    .and_then(|text| text.parse::<usize>().ok())
                    .ok_or(ResponseError::Malformed)
            };
            let (string, items) = match line {
                b"$-1" | b"*-1" => (0, 0),
                [b'$', ..] => (length()?, 0),
                [b'*', ..] => (0, length()?),
                _ => (line.len(), 0),
            };
            if line[0] == b'$' && line != b"$-1" {
                self.in_string = string.saturating_add(2);
            }
            self.line.clear();
            self.bytes = self.bytes.saturating_add(string);
            self.values += 1;
            self.missing = self.missing.saturating_sub(1).saturating_add(items);
            // Check the announced sizes, so that an oversized response fails before it is buffered.
            if self.bytes > self.bytes_max {
                return Err(ResponseError::TooLarge {
                    limit: self.bytes_max,
                });
            }
            if self.values.saturating_add(self.missing) > VALUES_MAX {
                return Err(ResponseError::TooManyValues);
            }
            // The response is complete, and the limits apply to each response separately.
            if self.missing == 0 {
                self.bytes = 0;
                self.values = 0;
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let counted = self.count.take(&buffer.filled()[before..]);
        Poll::Ready(
            counted
                .map_err(io::Error::other)
                .inspect_err(|_| buffer.set_filled(before)),
        )
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 1_024;

    #[test]
    fn a_response_is_counted_in_chunks_of_any_size_and_a_string_may_hold_any_bytes() {
        let mut count = Count::new(BYTES_MAX);
        for byte in b"*3\r\n$5\r\n\r\n?\r\n\r\n$-1\r\n*1\r\n" {
            count.take(&[*byte]).unwrap();
        }
        assert_eq!((count.values, count.bytes, count.missing), (4, 5, 1));
        count.take(b":7\r\n").unwrap();
        assert_eq!(
            (count.values, count.bytes, count.missing),
            (0, 0, 0),
            "the next answer has its own count"
        );
    }

    #[test]
    fn a_response_beyond_a_limit_or_of_another_protocol_is_rejected() {
        let refusal = |text: &str| {
            Count::new(BYTES_MAX)
                .take(text.as_bytes())
                .unwrap_err()
                .to_string()
        };
        assert!(refusal(&format!("${}\r\n", BYTES_MAX + 1)).contains("bytes together"));
        assert!(refusal(&format!("*{VALUES_MAX}\r\n")).contains("values"));
        assert!(refusal("HTTP/1.1 400 Bad Request\r\n").contains("protocol"));
    }
}
