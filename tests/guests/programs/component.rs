//! A component of an application. The query `WHAT=ARGUMENT` selects a part of its environment to
//! inspect, and the response contains the result.

use std::io::Read as _;

use coracle_test_guests::wasi::{config, keyvalue};
use wasip2::http::outgoing_handler;
use wasip2::http::types::{
    ErrorCode, Fields, IncomingRequest, OutgoingBody, OutgoingRequest, OutgoingResponse,
    ResponseOutparam,
};

wasip2::http::proxy::export!(Service);

struct Service;

impl wasip2::exports::http::incoming_handler::Guest for Service {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        let path = request.path_with_query().unwrap_or_default();
        let query = path.split_once('?').unwrap_or_default().1;
        let text = match query.split_once('=').unwrap_or((query, "")) {
            ("header", name) => String::from_utf8(request.headers().get(name).concat()).unwrap(),
            ("env", _) => format!("{:?}", Vec::from_iter(std::env::vars())),
            ("variables", _) => format!("{:?}", config::store::get_all().unwrap()),
            ("read", file) => format!(
                "{:?}",
                std::fs::read_to_string(file).map_err(|error| error.kind())
            ),
            ("write", file) => format!("{:?}", std::fs::write(file, "").is_ok()),
            ("count", bucket) => {
                let bucket = keyvalue::store::open(bucket);
                format!(
                    "{:?}",
                    bucket.and_then(|bucket| keyvalue::atomics::increment(&bucket, "count", 1))
                )
            }
            ("connect", to) => {
                format!(
                    "{:?}",
                    std::net::TcpStream::connect(to)
                        .map(drop)
                        .map_err(|error| error.kind())
                )
            }
            ("get", url) => get(url).unwrap_or_else(|error| format!("{error:?}")),
            _ => panic!("asked to"),
        };
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().unwrap();
        ResponseOutparam::set(out, Ok(response));
        body.write()
            .unwrap()
            .blocking_write_and_flush(text.as_bytes())
            .unwrap();
        OutgoingBody::finish(body, None).unwrap();
    }
}

/// Gets `HOST/PATH`.
fn get(url: &str) -> Result<String, ErrorCode> {
    let (authority, path) = url.split_at(url.find('/').unwrap());
    let request = OutgoingRequest::new(Fields::new());
    request.set_authority(Some(authority)).unwrap();
    request.set_path_with_query(Some(path)).unwrap();
    let pending = outgoing_handler::handle(request, None)?;
    pending.subscribe().block();
    let response = pending.get().unwrap().unwrap()?;
    let body = response.consume().unwrap();
    let mut text = String::new();
    body.stream().unwrap().read_to_string(&mut text).unwrap();
    Ok(format!("{} {text}", response.status()))
}

fn main() {
    panic!("an application does not run its components' `main`");
}
