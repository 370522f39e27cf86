//! A service with the `main` that `#[wstd::http_server]` generates. Its responses have only a
//! trailer.

use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam,
};

wasip2::http::proxy::export!(Service);

struct Service;

impl wasip2::exports::http::incoming_handler::Guest for Service {
    fn handle(_request: IncomingRequest, out: ResponseOutparam) {
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().unwrap();
        ResponseOutparam::set(out, Ok(response));
        let trailers = Fields::from_list(&[("grpc-status".to_owned(), b"0".to_vec())]).unwrap();
        OutgoingBody::finish(body, Some(trailers)).unwrap();
    }
}

fn main() {
    unreachable!("HTTP server components should be run with `handle` rather than `run`")
}
