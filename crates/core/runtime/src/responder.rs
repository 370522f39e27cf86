//! HTTP requests that a runtime handles in process, without a connection.

use std::error::Error;
use std::pin::Pin;

use bytes::Bytes;
use http::{Request, Response};

/// The streamed body of a request or a response, with its trailers.
pub type HttpBody =
    Pin<Box<dyn http_body::Body<Data = Bytes, Error = Box<dyn Error + Send + Sync>> + Send>>;

/// Handles one request, which names its host in the URI or in `Host`. A failed handler produces a
/// 500 response.
///
/// A stopping container waits for this value, its future and the response body. Dropping any of
/// them acts like a client disconnect.
pub type Responder = Box<
    dyn FnOnce(Request<HttpBody>) -> Pin<Box<dyn Future<Output = Response<HttpBody>> + Send>>
        + Send,
>;
