//! A WASI 0.2 service that computes for a fraction of a second before it responds.

use coracle_bench_guests::ANSWER;
use wasip2::exports::http::incoming_handler::Guest;
use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam,
};

wasip2::http::proxy::export!(Compute);

struct Compute;

impl Guest for Compute {
    fn handle(_request: IncomingRequest, out: ResponseOutparam) {
        for step in 0..900_000_000_u32 {
            std::hint::black_box(step);
        }
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().expect("the body is taken once");
        ResponseOutparam::set(out, Ok(response));
        let stream = body.write().expect("the stream is taken once");
        // A write error only means that the client has disconnected.
        let sent = stream.blocking_write_and_flush(ANSWER);
        drop(stream);
        if sent.is_ok() {
            let _ = OutgoingBody::finish(body, None);
        }
    }
}
