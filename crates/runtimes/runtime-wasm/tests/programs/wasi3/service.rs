//! A WASI 0.3 service. The request path selects the task.

use std::sync::atomic::{AtomicU32, Ordering};

use wasip3::clocks::monotonic_clock::wait_for;
use wasip3::http::client;
use wasip3::http::types::{ErrorCode, Fields, Method, Request, Response, Scheme};
use wasip3::{wit_bindgen, wit_future, wit_stream};

wasip3::http::service::export!(Service);

struct Service;

const SECOND: u64 = 1_000_000_000;

/// Requests that this instance has seen.
static SEEN: AtomicU32 = AtomicU32::new(0);

impl wasip3::exports::http::handler::Guest for Service {
    async fn handle(request: Request) -> Result<Response, ErrorCode> {
        let seen = SEEN.fetch_add(1, Ordering::Relaxed) + 1;
        let path = request.get_path_with_query().unwrap_or_default();
        let (what, rest) = path.split_once('?').unwrap_or((&path, ""));
        let number: u64 = rest.parse().unwrap_or(0);
        let count = || Ok(text(200, format!("request {seen} of this instance\n")));
        match what {
            "/count" => count(),
            "/hold" => {
                let held = Vec::<u8>::with_capacity((number as usize) << 20);
                let _held = std::hint::black_box(held);
                wait_for(SECOND / 50).await;
                count()
            }
            "/hold-later" => {
                wait_for(SECOND / 5).await;
                let held = Vec::<u8>::with_capacity((number as usize) << 20);
                let _held = std::hint::black_box(held);
                wait_for(SECOND / 5).await;
                count()
            }
            "/read" => {
                let (mut asked, _) = Request::consume_body(request, wit_future::new(|| Ok(())).1);
                eprintln!("request {seen} reads");
                while asked.next().await.is_some() {}
                count()
            }
            "/forget" => {
                std::mem::forget(request);
                count()
            }
            "/streams" | "/streams-at-once" => {
                for made in 1..=number {
                    std::mem::forget(wit_stream::new::<u8>());
                    if what == "/streams" && made % 500 == 0 {
                        wait_for(SECOND / 1_000).await;
                    }
                }
                count()
            }
            "/leak" => {
                std::mem::forget(std::hint::black_box(Vec::<u8>::with_capacity(1 << 20)));
                count()
            }
            "/sleep" => {
                wait_for(number * SECOND).await;
                count()
            }
            "/sleep-later" => {
                wit_bindgen::spawn_local(wait_for(number * SECOND));
                count()
            }
            "/drip" => {
                let (mut to, body) = wit_stream::new();
                wit_bindgen::spawn_local(async move {
                    // The pauses are 1, 2, 3 and more seconds long.
                    for seconds in 1..=number {
                        wait_for(seconds * SECOND).await;
                        to.write_all(vec![b'.']).await;
                    }
                });
                Ok(Response::new(Fields::new(), Some(body), wit_future::new(|| Ok(None)).1).0)
            }
            "/fetch" => match fetch(rest).await {
                Ok(status) => Ok(text(200, format!("{rest} says {status}\n"))),
                Err(error) => Ok(text(502, format!("{error:?}\n"))),
            },
            "/echo" => {
                let (_, done) = wit_future::new(|| Ok(()));
                let (body, trailers) = Request::consume_body(request, done);
                Ok(Response::new(Fields::new(), Some(body), trailers).0)
            }
            // gRPC methods that echo each message, either once or three times.
            "/test.Echo/Once" | "/test.Echo/Each" => Ok(grpc(request, 1)),
            "/test.Echo/Thrice" => Ok(grpc(request, 3)),
            "/later" => {
                let gate = rest.to_owned();
                wit_bindgen::spawn_local(async move {
                    let _ = fetch(&gate).await;
                    eprintln!("the task of request {seen} is done");
                });
                Ok(text(200, "begun\n".to_owned()))
            }
            "/flood" => {
                flood(rest);
                Ok(text(200, "begun\n".to_owned()))
            }
            "/once" => {
                let trailers = wit_future::new(|| Ok(None)).1;
                Ok(Response::new(Fields::new(), Some(write_once(number)), trailers).0)
            }
            "/post-once" => {
                let trailers = wit_future::new(|| Ok(None)).1;
                let body = Some(write_once(number));
                let (request, _) = Request::new(Fields::new(), body, trailers, None);
                request.set_method(&Method::Post).unwrap();
                request.set_authority(Some("localhost:8080")).unwrap();
                request.set_path_with_query(Some("/echo")).unwrap();
                client::send(request).await
            }
            "/endless" => {
                let (mut to, body) = wit_stream::new();
                wit_bindgen::spawn_local(async move {
                    while to.write_all(vec![b'.'; 4096]).await.is_empty() {}
                    eprintln!("request {seen} cleans up");
                });
                Ok(Response::new(Fields::new(), Some(body), wit_future::new(|| Ok(None)).1).0)
            }
            "/log" => {
                wasi3::say(format!("asked {seen} times\n")).await;
                Ok(text(200, "logged\n".to_owned()))
            }
            "/half" => {
                let (mut asked, _) = Request::consume_body(request, wit_future::new(|| Ok(())).1);
                let (mut to, body) = wit_stream::new();
                wit_bindgen::spawn_local(async move {
                    to.write_all(b"half".to_vec()).await;
                    asked.next().await;
                    panic!("asked to");
                });
                Ok(Response::new(Fields::new(), Some(body), wit_future::new(|| Ok(None)).1).0)
            }
            "/trap" => panic!("asked to"),
            "/spin" => {
                if !rest.is_empty() {
                    let _ = fetch(rest).await;
                }
                eprintln!("request {seen} spins");
                loop {
                    std::hint::black_box(());
                }
            }
            "/grow" => {
                let mut kept = Vec::new();
                loop {
                    kept.push(std::hint::black_box(vec![1_u8; 1 << 20]));
                }
            }
            "/error" => Err(ErrorCode::InternalError(Some("asked to".to_owned()))),
            _ => Ok(text(404, "not found\n".to_owned())),
        }
    }
}

fn text(status: u16, words: String) -> Response {
    let (mut to, body) = wit_stream::new();
    let (_, trailers) = wit_future::new(|| Ok(None));
    let (response, _) = Response::new(Fields::new(), Some(body), trailers);
    response.set_status_code(status).unwrap();
    wit_bindgen::spawn_local(async move {
        to.write_all(words.into_bytes()).await;
    });
    response
}

/// Returns a body of letters from one write, whose result it ignores as Spin's SDK for Go does.
fn write_once(bytes: u64) -> wit_bindgen::StreamReader<u8> {
    let (mut to, body) = wit_stream::new();
    wit_bindgen::spawn_local(async move {
        let letters = (b'a'..=b'z').cycle().take(bytes as usize);
        let _ = to.write(letters.collect()).await;
    });
    body
}

fn grpc(request: Request, times: usize) -> Response {
    let field =
        |name: &str, value: &str| Fields::from_list(&[(name.to_owned(), value.into())]).unwrap();
    let (mut asked, _) = Request::consume_body(request, wit_future::new(|| Ok(())).1);
    let (mut to, body) = wit_stream::new();
    let (end, trailers) = wit_future::new(|| Ok(None));
    wit_bindgen::spawn_local(async move {
        // Each message has a five-byte prefix with a flag and its length.
        let mut message = Vec::new();
        while let Some(byte) = asked.next().await {
            message.push(byte);
            if message
                .get(1..5)
                .is_some_and(|length| *length == (message.len() as u32 - 5).to_be_bytes())
            {
                to.write_all(std::mem::take(&mut message).repeat(times))
                    .await;
            }
        }
        drop(to);
        let _ = end.write(Ok(Some(field("grpc-status", "0")))).await;
    });
    Response::new(
        field("content-type", "application/grpc"),
        Some(body),
        trailers,
    )
    .0
}

async fn fetch(authority: &str) -> Result<u16, ErrorCode> {
    let (_, trailers) = wit_future::new(|| Ok(None));
    let (request, _) = Request::new(Fields::new(), None, trailers, None);
    request.set_scheme(Some(&Scheme::Http)).unwrap();
    request
        .set_authority(Some(authority).filter(|named| !named.is_empty()))
        .unwrap();
    request.set_path_with_query(Some("/count")).unwrap();
    Ok(client::send(request).await?.get_status_code())
}

/// Begins one request more than a pod may have, and prints each error.
fn flood(authority: &str) {
    for _ in 0..=1_024 {
        let (body_writer, body) = wit_stream::new();
        let (trailers_writer, trailers) = wit_future::new(|| Ok(None));
        let (request, sent) = Request::new(Fields::new(), Some(body), trailers, None);
        request.set_scheme(Some(&Scheme::Http)).unwrap();
        request.set_authority(Some(authority)).unwrap();
        request.set_path_with_query(Some("/")).unwrap();
        wit_bindgen::spawn_local(async move {
            let _open = (body_writer, trailers_writer, sent);
            eprintln!("{:?}", client::send(request).await.map(drop));
        });
    }
}
