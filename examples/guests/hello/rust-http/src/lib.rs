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

        let stream = body.write().unwrap();
        let greeting = b"Hello from Rust\n";
        stream.blocking_write_and_flush(greeting).unwrap();

        // WASI requires the stream to be dropped before its body is finished.
        drop(stream);
        OutgoingBody::finish(body, None).unwrap();
    }
}
