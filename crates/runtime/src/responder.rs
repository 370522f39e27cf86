//! HTTP requests that a runtime answers inside the process, without a connection.

use std::error::Error;
use std::pin::Pin;

use bytes::Bytes;
use http::{Request, Response};

/// The streamed body of a request or a response, with its trailers.
pub type HttpBody =
    Pin<Box<dyn http_body::Body<Data = Bytes, Error = Box<dyn Error + Send + Sync>> + Send>>;

/// Answers one request, which names its host in the URI or in `Host`. A failed handler gives a
/// response with status 500.
///
/// A stopping container waits for this value, for its future and for the response's body. Dropping
/// one of them is like a client that leaves.
pub type Responder = Box<
    dyn FnOnce(Request<HttpBody>) -> Pin<Box<dyn Future<Output = Response<HttpBody>> + Send>>
        + Send,
>;
