//! Reads the log of a container that has a terminal. Docker sends this log without frames, and the
//! API client then waits for newlines, which a program that redraws its line never writes. This
//! module therefore requests the log itself, and splits it where Docker did.

use std::path::{Path, PathBuf};

use bollard::errors::Error;
use bytes::{Bytes, BytesMut};
use coracle_http::body;
use coracle_http::client::send_once;
use futures_util::{Stream, stream};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use tokio::net::UnixStream;

/// The size at which Docker splits lines, in bytes.
pub(super) const CHUNK_BYTES: usize = 16 << 10;
/// The length of Docker's prefix on each chunk: a timestamp with nanoseconds, and a space.
const STAMP_BYTES: usize = 31;

/// Streams the chunks of a log from `since` onward, each with its timestamp prefix.
pub(super) fn chunks(
    socket: &Path,
    docker: &str,
    since: i32,
    follows: bool,
) -> impl Stream<Item = Result<Bytes, Error>> + use<> {
    let query = format!("follow={follows}&stdout=true&stderr=true&since={since}&timestamps=true");
    stream::try_unfold(
        State::Requesting(
            socket.to_owned(),
            format!("/containers/{docker}/logs?{query}"),
        ),
        next,
    )
}

enum State {
    /// The request to send: the Engine's socket and the path.
    Requesting(PathBuf, String),
    /// The response body and the unconsumed bytes: less than one chunk, plus the rest of the last
    /// read.
    Reading(Incoming, BytesMut),
    Finished(BytesMut),
}

async fn next(mut state: State) -> Result<Option<(Bytes, State)>, Error> {
    loop {
        state = match state {
            State::Requesting(socket, path) => {
                State::Reading(send_request(&socket, path).await?, BytesMut::new())
            }
            State::Reading(mut body, mut read) => {
                if let Some(chunk) = cut(&mut read, false) {
                    return Ok(Some((chunk, State::Reading(body, read))));
                }
                match body.frame().await {
                    Some(frame) => {
                        read.extend_from_slice(&frame?.into_data().unwrap_or_default());
                        State::Reading(body, read)
                    }
                    None => State::Finished(read),
                }
            }
            State::Finished(mut read) => {
                return Ok(cut(&mut read, true).map(|chunk| (chunk, State::Finished(read))));
            }
        }
    }
}

async fn send_request(socket: &Path, path: String) -> Result<Incoming, Error> {
    let stream = UnixStream::connect(socket).await?;
    let request = Request::get(path)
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

/// Takes the next chunk: a line, part of a long line, or the remainder at the end of the log.
fn cut(read: &mut BytesMut, is_end: bool) -> Option<Bytes> {
    let text = read.get(STAMP_BYTES..).unwrap_or_default();
    let part = &text[..text.len().min(CHUNK_BYTES)];
    let line = part
        .iter()
        .position(|byte| *byte == b'\n')
        .map(|newline| newline + 1);
    let length = match line.or((part.len() == CHUNK_BYTES).then_some(CHUNK_BYTES)) {
        Some(length) => STAMP_BYTES + length,
        None if is_end && !read.is_empty() => read.len(),
        None => return None,
    };
    Some(read.split_to(length).freeze())
}
