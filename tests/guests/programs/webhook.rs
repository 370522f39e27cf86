//! A validating webhook as a `wasi:http` service. It denies every object that has the word
//! `forbidden` in it.

use std::io::{Read as _, Write};

use wasip2::exports::http::incoming_handler::Guest;
use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam,
};

wasip2::http::proxy::export!(Webhook);

struct Webhook;

impl Guest for Webhook {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        let asked = request.consume().unwrap();
        let mut review = String::new();
        asked.stream().unwrap().read_to_string(&mut review).unwrap();
        // AdmissionReview v1beta1 needs no uid in its response, so the guest needs no JSON parser.
        let allowed = !review.contains("forbidden");
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().unwrap();
        ResponseOutparam::set(out, Ok(response));
        let mut stream = body.write().unwrap();
        write!(
            stream,
            r#"{{"response":{{"allowed":{allowed},"status":{{"message":"says the guest"}}}}}}"#
        )
        .unwrap();
        Write::flush(&mut stream).unwrap();
        drop(stream);
        OutgoingBody::finish(body, None).unwrap();
    }
}

fn main() {}
