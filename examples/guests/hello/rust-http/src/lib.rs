//! A `wasi:http` service: the node speaks HTTP, and each request has an instance of its own.

use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam,
};

struct Hello;
wasip2::http::proxy::export!(Hello);

impl wasip2::exports::http::incoming_handler::Guest for Hello {
    fn handle(_request: IncomingRequest, out: ResponseOutparam) {
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().unwrap();
        ResponseOutparam::set(out, Ok(response));
        body.write()
            .unwrap()
            .blocking_write_and_flush(b"Hello from Rust\n")
            .unwrap();
        OutgoingBody::finish(body, None).unwrap();
    }
}
