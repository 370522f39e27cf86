//! The stream in which a node sends the archives of several volumes.
//!
//! It begins with `Done` once the node has captured the volumes. Each archive follows as `Data`,
//! and ends with `Done` too. `Failed` can take the place of any `Done`, and `Working` can come at
//! any time. A frame is a tag, the length of its payload in four bytes, and the payload.

use std::io;

use bytes::{BufMut as _, Bytes};
use coracle_peers::transfer::Chunks;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use crate::volumes::VolumeError;

/// The sender may be a worker, so the length of a frame must not decide what the receiver allocates.
pub(super) const PAYLOAD_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(super) enum Frame {
    Working,
    Data(Bytes),
    Done,
    /// Has the reason, for the user.
    Failed(String),
}

impl Frame {
    pub(super) fn encode(&self) -> Bytes {
        let (tag, payload): (u8, &[u8]) = match self {
            Self::Working => (b'W', &[]),
            Self::Data(data) => (b'D', data),
            Self::Done => (b'.', &[]),
            Self::Failed(reason) => (b'F', reason.as_bytes()),
        };
        let mut frame = Vec::with_capacity(payload.len() + 5);
        frame.put_u8(tag);
        frame.put_u32(payload.len() as u32);
        frame.extend_from_slice(payload);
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
            b'.' => Ok(Self::Done),
            b'F' => Ok(Self::Failed(String::from_utf8_lossy(&payload).into_owned())),
            _ => Err(malformed()),
        }
    }
}

/// Sends frames from a blocking thread. What is written to it becomes `Data`.
pub(super) struct FrameWriter(pub(super) mpsc::Sender<Bytes>);

impl FrameWriter {
    pub(super) fn send(&self, frame: &Frame) -> io::Result<()> {
        let sent = self.0.blocking_send(frame.encode());
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl io::Write for FrameWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let payload = &bytes[..bytes.len().min(PAYLOAD_BYTES_MAX)];
        self.send(&Frame::Data(Bytes::copy_from_slice(payload)))?;
        Ok(payload.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The archives that a node sends. The input is `None` once it has failed.
pub(crate) struct Archives(Option<StreamReader<Chunks, Bytes>>);

impl Archives {
    /// Waits until the node has captured the volumes.
    pub(super) async fn receive(frames: Chunks) -> Result<Self, VolumeError> {
        let mut archives = Self(Some(StreamReader::new(frames)));
        match archives.next_data().await? {
            None => Ok(archives),
            Some(_) => Err(io::Error::other("the node has sent its files too early").into()),
        }
    }

    /// Streams the next archive, which must be read to its end or its error.
    pub(crate) fn next_archive(&mut self) -> BoxStream<'_, io::Result<Bytes>> {
        let chunks = stream::try_unfold(self, |archives| async move {
            let data = archives.next_data().await?;
            Ok(data.map(|data| (data, archives)))
        });
        chunks.boxed()
    }

    async fn next_data(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let input = self.0.take();
            let mut input = input.ok_or_else(|| io::Error::other("the transfer has failed"))?;
            let frame = Frame::read(&mut input).await?;
            self.0 = Some(input);
            match frame {
                Frame::Working => {}
                Frame::Data(data) => return Ok(Some(data)),
                Frame::Done => return Ok(None),
                Frame::Failed(reason) => return Err(io::Error::other(reason)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_failed_archive_spoils_no_other_and_one_that_is_cut_off_is_not_complete() {
        let data = |text: &'static str| Frame::Data(text.into());
        let frames = [
            Frame::Working,
            Frame::Done,
            data("one"),
            Frame::Failed("unreadable".into()),
            data("two"),
            Frame::Working,
            Frame::Done,
            data("three"),
        ];
        let frames = stream::iter(frames.map(|frame| Ok(frame.encode())));
        let mut archives = Archives::receive(frames.boxed()).await.unwrap();
        let mut next = async || archives.next_archive().try_collect::<Vec<_>>().await;
        assert_eq!(next().await.unwrap_err().to_string(), "unreadable");
        assert_eq!(next().await.unwrap(), ["two"]);
        assert!(next().await.is_err());
        assert!(next().await.is_err());
    }
}
