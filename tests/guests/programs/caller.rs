//! Gets each URL of its arguments over `wasi:http`, and prints the status and the body, or the
//! error.
//!
//! Like an operator, it sends its ServiceAccount's token where the pod has one.

use std::io::Read as _;

use wasip2::http::outgoing_handler;
use wasip2::http::types::{ErrorCode, Fields, OutgoingRequest, Scheme};

fn main() {
    for url in std::env::args().skip(1) {
        match get(&url) {
            Ok(answer) => println!("{answer}"),
            Err(error) => println!("{error:?}"),
        }
    }
}

fn get(url: &str) -> Result<String, ErrorCode> {
    let (scheme, rest) = url.split_once("://").unwrap();
    let (authority, path) = rest.split_at(rest.find('/').unwrap());
    let headers = Fields::new();
    if let Ok(token) =
        std::fs::read_to_string("/var/run/secrets/kubernetes.io/serviceaccount/token")
    {
        headers
            .append("authorization", format!("Bearer {token}").as_bytes())
            .unwrap();
    }
    let request = OutgoingRequest::new(headers);
    request
        .set_scheme(Some(if scheme == "https" {
            &Scheme::Https
        } else {
            &Scheme::Http
        }))
        .unwrap();
    request.set_authority(Some(authority)).unwrap();
    request.set_path_with_query(Some(path)).unwrap();
    let pending = outgoing_handler::handle(request, None)?;
    pending.subscribe().block();
    let response = pending.get().unwrap().unwrap()?;
    let body = response.consume().unwrap();
    let mut text = String::new();
    body.stream().unwrap().read_to_string(&mut text).unwrap();
    Ok(format!("{} {}", response.status(), text.trim()))
}
