//! Tests the client against in-memory servers, on a paused clock.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use coracle_api::Uid;
use coracle_runtime::{
    Connecting, ConnectingHttp, ContainerId, EndpointConnection, EndpointKey, HttpConnection,
    LogStream, RequestRoute, ReservePooled, Resolving, RoutingRequest, RuntimeEvent,
};
use futures_util::{StreamExt as _, stream};
use http_body_util::{Empty, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use super::*;
use crate::memory::{MemoryAccount, NodeMemory};
use crate::open_files::OpenFiles;
use crate::wasi::outgoing::connections::{CACHED_MAX, IDLE_TIME, POD_IDLE_TIME, READ_AHEAD_BYTES};

const SECOND: Duration = Duration::from_secs(1);

/// Servers that respond with the connection number and the HTTP version. The host name and path
/// select their behavior.
#[derive(Debug, Default)]
struct Servers {
    opened: AtomicUsize,
    /// Each open connection holds a clone.
    open: Arc<()>,
    /// The number of requests to `far`, whose two pods take turns.
    turn: AtomicUsize,
    /// Each unfinished request to `far` holds a clone.
    calls: Arc<()>,
    are_pods_ending: Arc<AtomicBool>,
}

/// A connection to a pod of another member.
#[derive(Debug)]
struct ToPod(EndpointKey, Arc<AtomicBool>);

impl EndpointConnection for ToPod {
    fn endpoint_key(&self) -> Option<&EndpointKey> {
        Some(&self.0)
    }

    fn is_ending(&self) -> bool {
        self.1.load(Ordering::Relaxed)
    }
}

impl coracle_runtime::TestHost for Servers {
    fn event(&self, _: RuntimeEvent) {}

    fn log(&self, _: &ContainerId, _: LogStream, _: &[u8]) {}

    fn connect(&self, _: &Uid, _: Destination) -> Connecting {
        unreachable!("the client asks for HTTP connections")
    }

    fn resolve(&self, _: &Uid, _: &str) -> Resolving {
        unreachable!("the host resolves the names of requests")
    }

    fn route_request(&self, from: &Uid, to: Destination, reserve: ReservePooled) -> RoutingRequest {
        if to.host != "far" {
            let connecting = self.connect_http(from, to, false);
            return Box::pin(async move { connecting.await.map(RequestRoute::Other) });
        }
        let pod = ["a", "b"][self.turn.fetch_add(1, Ordering::Relaxed) % 2];
        // Only their UIDs tell the pods apart.
        let key = EndpointKey {
            address: ([10, 42, 1, 1], 80).into(),
            pod: Some(("there".into(), pod.into())),
        };
        let call = Box::new(Arc::clone(&self.calls));
        if reserve(&key) {
            return Box::pin(std::future::ready(Ok(RequestRoute::Reserved(call))));
        }
        let connection = Arc::new(ToPod(key, Arc::clone(&self.are_pods_ending)));
        let connecting = self.connect_http(from, to, false);
        Box::pin(async move {
            Ok(RequestRoute::Remote {
                stream: connecting.await?.stream,
                connection,
                call,
            })
        })
    }

    fn connect_http(&self, _: &Uid, to: Destination, is_tls: bool) -> ConnectingHttp {
        let number = self.opened.fetch_add(1, Ordering::Relaxed) + 1;
        let open = Arc::clone(&self.open);
        let answer = hyper::service::service_fn(move |request: Request<Incoming>| async move {
            let path = request.uri().path();
            if path == "/closes" || (path == "/first-closes" && number == 1) {
                return Err("closed");
            }
            sleep(if path == "/late" {
                5 * SECOND
            } else {
                Duration::ZERO
            })
            .await;
            let host = request.headers().get(header::HOST);
            let text = Bytes::from(format!("{number} {:?} {host:?}", request.version()));
            let gap = if path == "/gap" {
                5 * SECOND
            } else {
                Duration::ZERO
            };
            let body = stream::iter([text])
                .chain(stream::once(sleep(gap)).map(|()| Bytes::from_static(b".")));
            Ok(Response::new(StreamBody::new(
                body.map(|text| Ok::<_, !>(Frame::data(text))),
            )))
        });
        Box::pin(async move {
            match to.host.as_str() {
                "slow" => sleep(5 * SECOND).await,
                "unreachable" => return Err(OpenError::unreachable("no route to host").into()),
                "silent" => return Err(OpenError::timed_out("i/o timeout").into()),
                "closed" => return Err(OpenError::refused("connection refused").into()),
                "stranger" => {
                    return Err(HttpConnectError::Certificate("unknown authority".into()));
                }
                _ => {}
            }
            let (near, far) = tokio::io::duplex(4_096);
            let is_dead = to.host == "dead-at-first" && number == 1;
            tokio::spawn(async move {
                sleep(if is_dead {
                    10 * TIMEOUT
                } else {
                    Duration::ZERO
                })
                .await;
                let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                let served = server.serve_connection(TokioIo::new(far), answer).await;
                drop(open);
                served
            });
            Ok(HttpConnection {
                stream: Box::pin(near.compat()),
                is_http2: is_tls,
                is_reusable: !matches!(to.host.as_str(), "service" | "far"),
            })
        })
    }
}

fn client(servers: &Arc<Servers>) -> HttpClient {
    client_with(servers, &memory(u64::MAX))
}

fn memory(node_bytes: u64) -> Arc<MemoryAccount> {
    let node = Arc::new(NodeMemory::new(node_bytes));
    Arc::new(MemoryAccount::new(None, node))
}

fn client_with(servers: &Arc<Servers>, memory: &Arc<MemoryAccount>) -> HttpClient {
    let connections = Connections::new(
        Arc::clone(servers) as _,
        "pod".into(),
        OpenFiles::default(),
        Arc::clone(memory),
    );
    HttpClient::new(connections, Spawner::on(&tokio::runtime::Handle::current()))
}

async fn fetch(client: &HttpClient, uri: &str, options: RequestOptions) -> String {
    send(client, Request::get(uri), options).await
}

async fn send(
    client: &HttpClient,
    request: http::request::Builder,
    options: RequestOptions,
) -> String {
    let body = Empty::new().map_err(Error::from).boxed_unsync();
    let request = request
        .header(header::HOST, "as wasmtime sets it")
        .body(body)
        .unwrap();
    let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
    let (to, is_tls) = destination(request.uri()).unwrap();
    let text = match client
        .send(Origin { to, is_tls }, request, options, permit)
        .await
    {
        Ok(response) => match response.into_body().collect().await {
            Ok(body) => String::from_utf8(body.to_bytes().into()).unwrap(),
            Err(error) => format!("body: {error:?}"),
        },
        Err(Failure { error, explanation }) => format!("{error:?} {explanation:?}"),
    };
    // The paused clock advances only when the connection's tasks have returned it to the pool.
    sleep(Duration::from_millis(1)).await;
    text
}

async fn get(client: &HttpClient, uri: &str) -> String {
    fetch(client, uri, RequestOptions::default()).await
}

#[tokio::test(start_paused = true)]
async fn a_client_reuses_its_own_connections_until_they_were_idle_for_long() {
    let servers = Arc::default();
    let one = client(&servers);
    let other = client(&servers);
    for _ in 0..2 {
        assert_eq!(
            get(&one, "http://outside/").await,
            r#"1 HTTP/1.1 Some("outside")."#
        );
        assert_eq!(get(&one, "https://outside/").await, "2 HTTP/2.0 None.");
        assert_eq!(get(&other, "https://outside/").await, "3 HTTP/2.0 None.");
    }
    sleep(2 * IDLE_TIME + SECOND).await;
    assert_eq!(Arc::strong_count(&servers.open) - 1, 0);
}

#[tokio::test(start_paused = true)]
async fn grpc_without_tls_takes_http2_and_other_requests_to_its_host_do_not() {
    let client = client(&Arc::default());
    for (content_type, wanted) in [
        ("application/grpc", "1 HTTP/2.0"),
        ("application/grpc-web", "2 HTTP/1.1"),
        ("application/grpc+proto", "1 HTTP/2.0"),
    ] {
        let request = Request::post("http://outside/").header(header::CONTENT_TYPE, content_type);
        let answer = send(&client, request, RequestOptions::default()).await;
        assert!(answer.starts_with(wanted), "{content_type}: {answer}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_is_not_reusable_closes_after_its_request() {
    let servers = Arc::default();
    let client = client(&servers);
    assert!(get(&client, "http://service/").await.starts_with("1 "));
    assert_eq!(Arc::strong_count(&servers.open) - 1, 0);
    assert!(get(&client, "http://service/").await.starts_with("2 "));
}

/// Returns the number of the connection that a request has used, or its error.
async fn connection_of(client: &HttpClient, request: http::request::Builder) -> String {
    let answer = send(client, request, RequestOptions::default()).await;
    answer.split(' ').next().unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn a_container_keeps_a_connection_for_each_pod_and_is_charged_until_it_expires() {
    let servers = Arc::default();
    let memory = memory(u64::MAX);
    let one = client_with(&servers, &memory);
    for expected in ["1", "2", "1", "2", "1"] {
        assert_eq!(
            connection_of(&one, Request::get("http://far/")).await,
            expected
        );
    }
    assert_eq!(memory.spared(), 2 * u64::from(READ_AHEAD_BYTES));
    assert_eq!(Arc::strong_count(&servers.calls) - 1, 0);
    let other = client(&servers);
    assert_eq!(
        connection_of(&other, Request::get("http://far/")).await,
        "3"
    );

    sleep(POD_IDLE_TIME + SECOND).await;
    assert_eq!(Arc::strong_count(&servers.open) - 1, 0);
    assert_eq!(memory.spared(), 0);
}

#[tokio::test(start_paused = true)]
async fn idle_connections_close_when_their_pod_or_their_container_ends() {
    let servers = Arc::<Servers>::default();
    get(&client(&servers), "http://far/").await;
    sleep(Duration::from_millis(1)).await;
    assert_eq!(Arc::strong_count(&servers.open) - 1, 0);

    let client = client(&servers);
    get(&client, "http://far/").await;
    assert_eq!(Arc::strong_count(&servers.open) - 1, 1);
    servers.are_pods_ending.store(true, Ordering::Relaxed);
    sleep(SECOND).await;
    assert_eq!(Arc::strong_count(&servers.open) - 1, 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_spare_memory_keeps_no_connection_to_a_pod() {
    let servers = Arc::default();
    let client = client_with(&servers, &memory(1 << 10));
    assert!(get(&client, "http://far/").await.starts_with("1 "));
    assert_eq!(Arc::strong_count(&servers.open) - 1, 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_must_not_run_twice_never_gets_an_idle_connection_to_a_pod() {
    let client = client(&Arc::default());
    get(&client, "http://far/").await;
    get(&client, "http://far/").await;
    let requests = [
        Request::post("http://far/"),
        Request::put("http://far/"),
        Request::delete("http://far/"),
    ];
    for (request, expected) in requests.into_iter().zip(["3", "4", "5"]) {
        assert_eq!(connection_of(&client, request).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_goes_again_once_if_a_pod_closes_its_idle_connection() {
    for (path, expected) in [("first-closes", "3"), ("closes", "HttpProtocolError")] {
        let servers = Arc::default();
        let client = client(&servers);
        get(&client, "http://far/").await;
        get(&client, "http://far/").await;
        let request = Request::get(format!("http://far/{path}"));
        assert_eq!(connection_of(&client, request).await, expected);
        assert_eq!(servers.opened.load(Ordering::Relaxed), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_first_requests_share_one_http2_connection() {
    let servers = Arc::default();
    let client = client(&servers);
    let requests = [(); 5].map(|()| get(&client, "https://slow/"));
    let mut answers = futures_util::future::join_all(requests).await;
    answers.dedup();
    assert_eq!(answers.len(), 1, "{answers:?}");
    assert_eq!(Arc::strong_count(&servers.open) - 1, 1);
}

#[tokio::test(start_paused = true)]
async fn the_host_header_has_the_port_unless_it_is_the_default() {
    let client = client(&Arc::default());
    for (uri, host) in [("http://a:80", "a"), ("http://a:443?b", "a:443")] {
        let answer = get(&client, uri).await;
        assert!(answer.ends_with(&format!("Some({host:?}).")), "{answer}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_to_many_hosts_leave_a_limited_number_of_connections() {
    let servers = Arc::default();
    let client = client(&servers);
    for number in 0..3 * CACHED_MAX {
        let scheme = if number % 2 == 0 { "http" } else { "https" };
        assert!(
            get(&client, &format!("{scheme}://host-{number}/"))
                .await
                .ends_with('.')
        );
        assert!(Arc::strong_count(&servers.open) - 1 <= CACHED_MAX);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_dial_has_the_error_code_of_its_cause() {
    let client = client(&Arc::default());
    for (uri, error) in [
        ("http://closed/", "ConnectionRefused None"),
        ("http://unreachable/", "DestinationIpUnroutable None"),
        ("http://silent/", "ConnectionTimeout None"),
    ] {
        assert_eq!(get(&client, uri).await, error);
    }
}

#[tokio::test(start_paused = true)]
async fn each_timeout_limits_its_own_part_of_a_request() {
    let client = client(&Arc::default());
    let connect = RequestOptions {
        connect_timeout: Some(SECOND),
        ..RequestOptions::default()
    };
    let first_byte = RequestOptions {
        first_byte_timeout: Some(SECOND),
        ..RequestOptions::default()
    };
    let between_bytes = RequestOptions {
        between_bytes_timeout: Some(SECOND),
        ..RequestOptions::default()
    };
    let parts = [
        ("http://slow/", connect, "ConnectionTimeout None"),
        (
            "http://outside/late",
            first_byte,
            "ConnectionReadTimeout None",
        ),
        (
            "http://outside/gap",
            between_bytes,
            "body: ConnectionReadTimeout",
        ),
    ];
    for (slow, _, error) in parts {
        for (bounded, options, _) in parts {
            let began = Instant::now();
            let answer = fetch(&client, slow, options).await;
            if bounded == slow {
                assert_eq!((answer.as_str(), began.elapsed().as_secs()), (error, 1));
            } else {
                assert!(answer.ends_with('.'), "{slow} with {options:?}: {answer}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_certificate_has_its_own_error_and_an_explanation() {
    let answer = get(&client(&Arc::default()), "https://stranger/").await;
    assert_eq!(answer, r#"TlsCertificateError Some("unknown authority")"#);
}

#[tokio::test(start_paused = true)]
async fn a_dead_http2_connection_is_replaced_with_and_without_a_timeout_of_the_guest() {
    for first_byte_timeout in [None, Some(SECOND)] {
        let client = client(&Arc::default());
        let began = Instant::now();
        let options = RequestOptions {
            first_byte_timeout,
            ..RequestOptions::default()
        };
        assert!(
            !fetch(&client, "https://dead-at-first/", options)
                .await
                .ends_with('.')
        );
        assert!(began.elapsed() < 60 * SECOND, "{:?}", began.elapsed());
        assert_eq!(
            fetch(&client, "https://dead-at-first/", options).await,
            "2 HTTP/2.0 None."
        );
    }
}

#[test]
fn an_authority_with_a_user_or_an_impossible_port_has_no_destination() {
    let port = |uri: &str| destination(&uri.parse().unwrap()).map(|(to, _)| to.port);
    assert_eq!(
        ["https://a/", "http://[::1]/", "http://a:81/"].map(port),
        [Some(443), Some(80), Some(81)]
    );
    assert_eq!(
        ["https://a:65979/", "https://user:word@a/"].map(port),
        [None, None]
    );
}
