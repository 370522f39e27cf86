//! The stream in which a node answers a step of a capture.
//!
//! An answer has items, such as the files that were asked for. Each is `Data` and `Hole` up to its
//! `Done`, or up to `Failed`. `Working` can come at any time. A frame is a tag, the length of its
//! payload in four bytes, and the payload.

use std::io;

use bytes::{BufMut as _, Bytes};
use coracle_base::wire;
use coracle_peers::transfer::Chunks;
use futures_util::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

/// The sender may be a worker, so the length of a frame must not decide what the receiver allocates.
const PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// The limit of an item that is decoded as a whole. A page with the longest paths and links fits.
const VALUE_BYTES_MAX: usize = 8 << 20;

static ZEROS: [u8; PAYLOAD_BYTES_MAX] = [0; PAYLOAD_BYTES_MAX];

#[derive(Debug)]
pub(super) enum Frame {
    Working,
    Data(Bytes),
    /// This many zeros.
    Hole(u64),
    Done,
    /// Has the reason, for the user.
    Failed(String),
}

impl Frame {
    pub(super) fn encode(&self) -> Bytes {
        let mut frame = Vec::new();
        match self {
            Self::Working => put(&mut frame, b'W', &[]),
            Self::Data(data) => put(&mut frame, b'D', data),
            Self::Hole(length) => put(&mut frame, b'H', &length.to_be_bytes()),
            Self::Done => put(&mut frame, b'.', &[]),
            Self::Failed(reason) => put(&mut frame, b'F', reason.as_bytes()),
        }
        frame.into()
    }

    async fn read(input: &mut StreamReader<Chunks, Bytes>) -> io::Result<Self> {
        let malformed = || io::Error::other("the node has sent a malformed frame");
        let tag = input.read_u8().await?;
        let length = input.read_u32().await? as usize;
        if length > PAYLOAD_BYTES_MAX {
            return Err(malformed());
        }
        let mut payload = vec![0; length];
        input.read_exact(&mut payload).await?;
        match tag {
            b'W' => Ok(Self::Working),
            b'D' => Ok(Self::Data(payload.into())),
            b'H' => Ok(Self::Hole(u64::from_be_bytes(
                payload.try_into().map_err(|_| malformed())?,
            ))),
            b'.' => Ok(Self::Done),
            b'F' => Ok(Self::Failed(String::from_utf8_lossy(&payload).into_owned())),
            _ => Err(malformed()),
        }
    }
}

fn put(frames: &mut Vec<u8>, tag: u8, payload: &[u8]) {
    frames.put_u8(tag);
    frames.put_u32(payload.len() as u32);
    frames.extend_from_slice(payload);
}

/// Sends frames from a blocking thread. What is written to it becomes `Data`.
pub(super) struct FrameWriter {
    out: mpsc::Sender<Bytes>,
    /// Only whole frames, because a heartbeat may come between two chunks.
    buffer: Vec<u8>,
}

impl FrameWriter {
    pub(super) fn new(out: mpsc::Sender<Bytes>) -> Self {
        let buffer = Vec::new();
        Self { out, buffer }
    }

    pub(super) fn add(&mut self, frame: &Frame) -> io::Result<()> {
        self.buffer.extend_from_slice(&frame.encode());
        self.send_if_full()
    }

    fn send_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() < PAYLOAD_BYTES_MAX {
            return Ok(());
        }
        io::Write::flush(self)
    }
}

impl io::Write for FrameWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let payload = &bytes[..bytes.len().min(PAYLOAD_BYTES_MAX)];
        if self.buffer.is_empty() {
            // Growing step by step would copy each byte again.
            self.buffer.reserve(2 * PAYLOAD_BYTES_MAX);
        }
        put(&mut self.buffer, b'D', payload);
        self.send_if_full().map(|()| payload.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let sent = self
            .out
            .blocking_send(std::mem::take(&mut self.buffer).into());
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// The items that a node sends.
#[expect(missing_debug_implementations, reason = "a stream has none")]
pub struct Answer {
    /// `None` once the transfer has failed.
    input: Option<StreamReader<Chunks, Bytes>>,
    /// The rest of a hole.
    zeros: u64,
}

impl Answer {
    pub(super) fn new(frames: Chunks) -> Self {
        let input = Some(StreamReader::new(frames));
        Self { input, zeros: 0 }
    }

    /// Returns the next bytes of the current item, or `None` once at its end.
    pub async fn next_bytes(&mut self) -> io::Result<Option<Bytes>> {
        while self.zeros == 0 {
            let input = self.input.take();
            let mut input = input.ok_or_else(transfer_failed)?;
            let frame = Frame::read(&mut input).await?;
            self.input = Some(input);
            match frame {
                Frame::Working => {}
                Frame::Data(data) => return Ok(Some(data)),
                Frame::Hole(length) => self.zeros = length,
                Frame::Done => return Ok(None),
                Frame::Failed(reason) => return Err(io::Error::other(reason)),
            }
        }
        let length = self.zeros.min(PAYLOAD_BYTES_MAX as u64);
        self.zeros -= length;
        Ok(Some(Bytes::from_static(&ZEROS[..length as usize])))
    }

    /// Streams the next item.
    pub(super) fn into_item(self) -> Chunks {
        let chunks = stream::try_unfold(self, |mut answer| async move {
            let data = answer.next_bytes().await?;
            Ok(data.map(|data| (data, answer)))
        });
        chunks.boxed()
    }

    /// Decodes the next item.
    pub(super) async fn next_value<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut value = Vec::new();
        while let Some(bytes) = self.next_bytes().await? {
            if value.len() + bytes.len() > VALUE_BYTES_MAX {
                let message = format!("the response has more than {VALUE_BYTES_MAX} bytes");
                return Err(io::Error::other(message));
            }
            value.extend_from_slice(&bytes);
        }
        wire::decode(&value).map_err(io::Error::other)
    }

    /// Returns whether another item follows the one that has ended.
    pub(super) async fn has_more(&mut self) -> io::Result<bool> {
        let input = self.input.as_mut().ok_or_else(transfer_failed)?;
        loop {
            match input.fill_buf().await?.first() {
                Some(b'W') => drop(Frame::read(input).await?),
                tag => return Ok(tag.is_some()),
            }
        }
    }
}

fn transfer_failed() -> io::Error {
    io::Error::other("the transfer has failed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_heartbeat_after_the_last_item_is_no_further_item() {
        let frames = [Frame::Done, Frame::Working, Frame::Done, Frame::Working];
        let frames = stream::iter(frames.map(|frame| Ok(frame.encode())));
        let mut answer = Answer::new(frames.boxed());
        for has_more in [true, false] {
            answer.next_value::<()>().await.unwrap();
            assert_eq!(answer.has_more().await.unwrap(), has_more);
        }
    }

    #[tokio::test]
    async fn a_failed_item_spoils_no_other_and_one_that_is_cut_off_is_not_complete() {
        let data = |text: &'static str| Frame::Data(text.into());
        let frames = [
            Frame::Working,
            data("one"),
            Frame::Failed("unreadable".into()),
            data("two"),
            Frame::Working,
            Frame::Hole(2),
            Frame::Done,
            data("three"),
        ];
        let frames = stream::iter(frames.map(|frame| Ok(frame.encode())));
        let mut answer = Answer::new(frames.boxed());
        let mut next = async || {
            let mut item = Vec::new();
            while let Some(bytes) = answer.next_bytes().await? {
                item.extend_from_slice(&bytes);
            }
            io::Result::Ok(item)
        };
        assert_eq!(next().await.unwrap_err().to_string(), "unreadable");
        assert_eq!(next().await.unwrap(), b"two\0\0");
        assert!(next().await.is_err());
        assert!(next().await.is_err());
    }
}
