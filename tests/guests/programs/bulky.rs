//! A service that responds with 1 MiB in a single write, so its instance never waits for a client.

use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam,
};

wasip2::http::proxy::export!(Bulky);

struct Bulky;

impl wasip2::exports::http::incoming_handler::Guest for Bulky {
    fn handle(_request: IncomingRequest, out: ResponseOutparam) {
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().unwrap();
        let stream = body.write().unwrap();
        stream.check_write().unwrap();
        if stream.write(&vec![b'.'; 1 << 20]).is_err() {
            response.set_status_code(507).unwrap();
        }
        drop(stream);
        OutgoingBody::finish(body, None).unwrap();
        ResponseOutparam::set(out, Ok(response));
    }
}

fn main() {}
