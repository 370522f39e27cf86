//! A WASI 0.3 service that echoes the request body.

use wasip3::http::types::{ErrorCode, Fields, Request, Response};
use wasip3::wit_future;

wasip3::http::service::export!(Echo);

struct Echo;

impl wasip3::exports::http::handler::Guest for Echo {
    async fn handle(request: Request) -> Result<Response, ErrorCode> {
        let (body, trailers) = Request::consume_body(request, wit_future::new(|| Ok(())).1);
        Ok(Response::new(Fields::new(), Some(body), trailers).0)
    }
}
