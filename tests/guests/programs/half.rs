//! A service that starts its response, waits for one byte of the request body, and traps.

use wasip2::http::types::{Fields, IncomingRequest, OutgoingResponse, ResponseOutparam};

wasip2::http::proxy::export!(Half);

struct Half;

impl wasip2::exports::http::incoming_handler::Guest for Half {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        let response = OutgoingResponse::new(Fields::new());
        let asked = request.consume().unwrap();
        let body = response.body().unwrap();
        ResponseOutparam::set(out, Ok(response));
        body.write()
            .unwrap()
            .blocking_write_and_flush(b"half")
            .unwrap();
        asked.stream().unwrap().blocking_read(1).unwrap();
        panic!("asked to");
    }
}

fn main() {}
