//! Requests a container's log, and splits it where Docker did. The API client is no use for that:
//!
//! - Docker sends a terminal's log without frames. The client then waits for newlines, which a
//!   program that redraws its line never writes.
//! - Over HTTP/1.1, each line is an HTTP chunk, which hyper hands to the reader's task separately.

use std::path::{Path, PathBuf};

use bollard::container::LogOutput;
use bollard::errors::Error;
use bytes::{Buf as _, BytesMut};
use coracle_http::body;
use coracle_http::client::send_once;
use futures_util::{Stream, stream};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Request, StatusCode, Version};
use tokio::net::UnixStream;

/// The size at which Docker splits lines, in bytes.
pub(super) const CHUNK_BYTES: usize = 16 << 10;
/// The length of Docker's prefix on each chunk: a timestamp with nanoseconds, and a space.
const STAMP_BYTES: usize = 31;
/// The length of a frame's header: the stream, three zeros, and the length of the chunk.
const HEADER_BYTES: usize = 8;

/// Streams the chunks of a log from `since` onward, each with its timestamp prefix.
pub(super) fn request(
    socket: &Path,
    docker: &str,
    since: i32,
    follows: bool,
    tty: bool,
) -> impl Stream<Item = Result<LogOutput, Error>> + use<> {
    let query = format!("follow={follows}&stdout=true&stderr=true&since={since}&timestamps=true");
    let path = format!("/containers/{docker}/logs?{query}");
    // With HTTP/1.0, a broken connection looks like the end. That is harmless if frames reveal an
    // incomplete chunk, and if another request follows anyway.
    let version = if follows && !tty {
        Version::HTTP_10
    } else {
        Version::HTTP_11
    };
    let cut: Cut = if tty { cut_line } else { cut_frame };
    let state = State::Requesting(socket.to_owned(), path, version);
    stream::try_unfold(state, move |state| next(state, cut))
}

/// Takes the next chunk from the bytes that have arrived, if it is complete.
type Cut = fn(&mut BytesMut) -> Option<LogOutput>;

enum State {
    /// The request to send: the Engine's socket, the path and the protocol.
    Requesting(PathBuf, String, Version),
    /// The response body and the unconsumed bytes: less than one chunk, plus the rest of the last
    /// read.
    Reading(Incoming, BytesMut),
    Finished,
}

async fn next(mut state: State, cut: Cut) -> Result<Option<(LogOutput, State)>, Error> {
    loop {
        state = match state {
            State::Requesting(socket, path, version) => {
                State::Reading(send_request(&socket, path, version).await?, BytesMut::new())
            }
            State::Reading(mut body, mut read) => {
                if let Some(chunk) = cut(&mut read) {
                    return Ok(Some((chunk, State::Reading(body, read))));
                }
                let Some(frame) = body.frame().await else {
                    return Ok(cut_rest(&mut read).map(|chunk| (chunk, State::Finished)));
                };
                read.extend_from_slice(&frame?.into_data().unwrap_or_default());
                State::Reading(body, read)
            }
            State::Finished => return Ok(None),
        }
    }
}

async fn send_request(socket: &Path, path: String, version: Version) -> Result<Incoming, Error> {
    let stream = UnixStream::connect(socket).await?;
    let request = Request::get(path)
        .version(version)
        .header(hyper::header::HOST, "docker")
        .body(body::empty())?;
    let response = send_once(Box::new(stream), request).await?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => {
            let message = "the log is refused".to_owned();
            Err(Error::DockerResponseServerError {
                status_code: status.as_u16(),
                message,
            })
        }
    }
}

/// Takes a frame of stdout or stderr. Anything else comes out as unframed data.
fn cut_frame(read: &mut BytesMut) -> Option<LogOutput> {
    let header: [u8; HEADER_BYTES] = *read.first_chunk()?;
    let [stream @ (1 | 2), 0, 0, 0, length @ ..] = header else {
        return cut_rest(read);
    };
    let length = u32::from_be_bytes(length) as usize;
    if read.len() - HEADER_BYTES < length {
        return None;
    }
    read.advance(HEADER_BYTES);
    let message = read.split_to(length).freeze();
    Some(match stream {
        1 => LogOutput::StdOut { message },
        _ => LogOutput::StdErr { message },
    })
}

/// Takes a line of a terminal, or part of a long line.
fn cut_line(read: &mut BytesMut) -> Option<LogOutput> {
    let text = read.get(STAMP_BYTES..).unwrap_or_default();
    let part = &text[..text.len().min(CHUNK_BYTES)];
    let line = part
        .iter()
        .position(|byte| *byte == b'\n')
        .map(|newline| newline + 1);
    let length = line.or((part.len() == CHUNK_BYTES).then_some(CHUNK_BYTES))?;
    let message = read.split_to(STAMP_BYTES + length).freeze();
    Some(LogOutput::Console { message })
}

fn cut_rest(read: &mut BytesMut) -> Option<LogOutput> {
    let message = read.split().freeze();
    (!message.is_empty()).then_some(LogOutput::Console { message })
}
