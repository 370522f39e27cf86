//! A WASI 0.3 service that sends several requests to the server named in its environment before it
//! responds.

use coracle_bench_guests::ANSWER;
use wasip3::http::client;
use wasip3::http::types::{ErrorCode, Fields, Request, Response, Scheme};
use wasip3::wit_future;

wasip3::http::service::export!(Fetch);

struct Fetch;

impl wasip3::exports::http::handler::Guest for Fetch {
    async fn handle(_request: Request) -> Result<Response, ErrorCode> {
        let setting = |name| std::env::var(name).expect("the bench sets it");
        let server = setting("SERVER");
        let times = setting("TIMES").parse().expect("it is a number");
        for _ in 1..times {
            let (body, _) =
                Response::consume_body(fetch(&server).await?, wit_future::new(|| Ok(())).1);
            assert_eq!(body.collect().await, ANSWER);
        }
        let (body, trailers) =
            Response::consume_body(fetch(&server).await?, wit_future::new(|| Ok(())).1);
        Ok(Response::new(Fields::new(), Some(body), trailers).0)
    }
}

async fn fetch(server: &str) -> Result<Response, ErrorCode> {
    let (scheme, authority) = server.split_once("://").expect("the server is a URL");
    let (request, _) = Request::new(Fields::new(), None, wit_future::new(|| Ok(None)).1, None);
    request
        .set_scheme(Some(&if scheme == "https" {
            Scheme::Https
        } else {
            Scheme::Http
        }))
        .expect("it is valid");
    request.set_authority(Some(authority)).expect("it is valid");
    request.set_path_with_query(Some("/")).expect("it is valid");
    client::send(request).await
}
