//! The bodies of requests. This is the only place that buffers one, and it counts each against
//! [`crate::limits::Limits::body_bytes`].

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use coracle_api::{Reason, Status};
use coracle_routes::table::MANIFEST_BYTES_MAX;
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout_at};

use super::fair::{BodyShare, Flow};
use crate::http::HttpServer;

/// The HTTP/2 window of a connection: the bytes that a client can send before the server reads any.
pub(super) const WINDOW_BYTES: u32 = 256 << 10;
/// The memory that a request takes beside its body. It bounds the number of requests whose bodies
/// never come.
const OVERHEAD_BYTES: usize = 16 << 10;

/// A request's body. Its bytes count for the client's flow until this value is dropped.
#[expect(missing_debug_implementations, reason = "the body may be a Secret")]
pub struct RequestBody {
    unread: Body,
    share: Option<BodyShare>,
}

impl RequestBody {
    /// Counts the bytes that the connection may buffer for a body. A client in the process has no
    /// flow, and nothing counts.
    ///
    /// # Errors
    ///
    /// 429 when the flow has no room for them.
    pub fn admit(flow: Option<&Flow>, body: Body) -> Result<Self, Status> {
        let mut share = flow.filter(|_| !body.is_end_stream()).map(Flow::body_share);
        if let Some(share) = &mut share {
            let buffered = body
                .size_hint()
                .upper()
                .unwrap_or(u64::MAX)
                .min(WINDOW_BYTES.into());
            share.grow_to(OVERHEAD_BYTES + buffered as usize)?;
        }
        Ok(Self {
            unread: body,
            share,
        })
    }

    /// Whether the request has no body, or the body was taken.
    pub(crate) fn is_empty(&self) -> bool {
        self.unread.is_end_stream()
    }

    /// The body as a stream, for a caller that passes it on.
    pub(crate) fn take(&mut self) -> Body {
        std::mem::take(&mut self.unread)
    }

    /// Counts what the request has made of its body, in place of the body.
    ///
    /// # Errors
    ///
    /// 429 when the flow has no room for these bytes.
    pub(crate) fn count(&mut self, bytes: usize) -> Result<(), Status> {
        self.share
            .as_mut()
            .map_or(Ok(()), |share| share.grow_to(OVERHEAD_BYTES + bytes))
    }

    /// Reads the whole body.
    ///
    /// # Errors
    ///
    /// 413 beyond `limit` bytes, 408 after the time that a client may stall, and 429 when the flow
    /// has no room.
    pub async fn read(&mut self, server: &HttpServer, limit: usize) -> Result<Bytes, Status> {
        let mut body = self.take();
        let mut bytes = Vec::new();
        let mut began = Instant::now();
        let declared = body
            .size_hint()
            .upper()
            .map_or(limit, |declared| declared.min(limit as u64) as usize);
        let stall = server.access.requests.limits().stall;
        while let Some(frame) = timeout_at(began + stall, body.frame())
            .await
            .map_err(|_| late())?
        {
            let Ok(piece) = frame.map_err(|error| unreadable(&error))?.into_data() else {
                continue;
            };
            let length = bytes.len() + piece.len();
            if length > limit {
                let message = format!("Request entity too large: limit is {limit}");
                return Err(Status::failure(
                    413,
                    Some(Reason::RequestEntityTooLarge),
                    message,
                ));
            }
            if length > bytes.capacity() {
                let capacity = (bytes.capacity() * 2).min(declared).max(length);
                if let Some(share) = &mut self.share {
                    share.grow_to(OVERHEAD_BYTES + capacity)?;
                }
                bytes.reserve_exact(capacity - bytes.len());
            }
            // A kept piece would hold the connection's whole buffer, however short the piece is.
            bytes.extend_from_slice(&piece);
            // An image upload may take any time while it makes progress.
            if limit > server.api.options.max_body.max(MANIFEST_BYTES_MAX) {
                began = Instant::now();
            }
        }
        Ok(bytes.into())
    }
}

/// The answer to a body that stalls.
pub(super) fn late() -> Status {
    Status::failure(
        408,
        Some(Reason::Timeout),
        "the body of the request did not come in time",
    )
}

/// The answer to a body that breaks off.
pub(super) fn unreadable(error: &axum::Error) -> Status {
    Status::bad_request(format!("the body of the request cannot be read: {error}"))
}
