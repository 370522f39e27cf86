//! A WASI 0.2 service that calls a neighbor. `/get/ADDRESS/COUNT` makes requests one after another,
//! and `/send/ADDRESS/COUNT` sends a stream of that many blocks.

mod stream;

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use coracle_bench_guests::ANSWER;
use wasip2::exports::http::incoming_handler::Guest;
use wasip2::http::outgoing_handler;
use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingRequest, OutgoingResponse, ResponseOutparam,
    Scheme,
};

wasip2::http::proxy::export!(Caller);

struct Caller;

impl Guest for Caller {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        let outcome = call(&request.path_with_query().unwrap_or_default());
        let text = outcome.map_or_else(|error| error.to_string(), |()| "done".to_owned());
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().expect("the body is taken once");
        ResponseOutparam::set(out, Ok(response));
        let stream = body.write().expect("the stream is taken once");
        let sent = stream.blocking_write_and_flush(text.as_bytes());
        drop(stream);
        if sent.is_ok() {
            let _ = OutgoingBody::finish(body, None);
        }
    }
}

fn call(path: &str) -> Result<(), Box<dyn Error>> {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["", "get", address, count] => (0..count.parse::<u32>()?).try_for_each(|_| get(address)),
        ["", "send", address, count] => send(address, count.parse()?),
        _ => Err("no such path".into()),
    }
}

fn get(address: &str) -> Result<(), Box<dyn Error>> {
    let request = OutgoingRequest::new(Fields::new());
    let named = request
        .set_scheme(Some(&Scheme::Http))
        .and(request.set_authority(Some(address)))
        .and(request.set_path_with_query(Some("/")));
    named.map_err(|()| "invalid address")?;
    let pending = outgoing_handler::handle(request, None)?;
    pending.subscribe().block();
    let response = pending.get().and_then(Result::ok).ok_or("no response")??;
    let body = response.consume().expect("the body is taken once");
    let mut answer = Vec::new();
    let mut stream = body.stream().expect("the stream is taken once");
    stream.read_to_end(&mut answer)?;
    (answer == ANSWER).ok_or("wrong answer".into())
}

fn send(address: &str, blocks: u32) -> Result<(), Box<dyn Error>> {
    let mut connection = TcpStream::connect(address)?;
    let block = stream::block();
    for _ in 0..blocks {
        connection.write_all(&block)?;
    }
    connection.shutdown(Shutdown::Write)?;
    let mut receipt = Vec::new();
    connection.read_to_end(&mut receipt)?;
    (receipt == stream::receipt(blocks)).ok_or("wrong receipt".into())
}
