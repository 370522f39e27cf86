//! Tests requests through the proxy to a pod that runs a hyper server. Each response describes how
//! its request arrived.

use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_api::Uid;
use coracle_api::ingress::CONTROLLER;
use coracle_runtime::budget::SpareMemory;
use coracle_runtime::{
    ByteStream, Connecting, Opening, Responder, Runtime, RuntimeCommand, SessionSpec, StreamSpec,
};
use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::compat::Compat;

use super::*;
use crate::dialer::PodPort;
use crate::dialer::entrances::GuestListener as _;
use crate::ingress::listen::{ForGuests, Port, serve};
use crate::ingress::{Shared, backends};
use crate::testing::{duplex, plane, view_of};
use crate::{Pods, ServiceBuffers};

#[derive(Clone, Debug, Default)]
struct Pod {
    connections: Arc<AtomicUsize>,
    /// Whether the runtime answers requests directly, without a connection.
    is_guest: bool,
    /// The bytes with which it answers the head of each request, instead of its server.
    raw_response: Option<String>,
}

impl Runtime for Pod {
    fn command(&self, _command: RuntimeCommand) {}

    /// `/close` closes a reused connection without a response. `/early` responds before it reads
    /// the body.
    fn open(&self, spec: StreamSpec) -> Connecting {
        assert!(
            matches!(
                spec,
                StreamSpec::Port {
                    port: 3000,
                    from: None,
                    ..
                }
            ),
            "{spec:?}"
        );
        if let Some(response) = self.raw_response.clone() {
            let (ours, theirs) = duplex(4096);
            tokio::spawn(async move {
                let mut theirs = theirs.compat();
                read_head(&mut theirs).await;
                theirs.write_all(response.as_bytes()).await.unwrap();
                tokio::io::copy(&mut theirs, &mut tokio::io::sink()).await
            });
            return Box::pin(std::future::ready(Ok(ours)));
        }
        let number = self.connections.fetch_add(1, Ordering::Relaxed) + 1;
        let requests = AtomicUsize::new(0);
        let service = service_fn(move |request: Request<Incoming>| {
            let closes =
                requests.fetch_add(1, Ordering::Relaxed) > 0 && request.uri().path() == "/close";
            async move {
                let (head, body) = request.into_parts();
                if head.uri.path() == "/early" {
                    tokio::spawn(body.collect());
                    return Ok(Response::new("early".to_owned()));
                }
                let length = body
                    .collect()
                    .await
                    .map_err(|_| "no body")?
                    .to_bytes()
                    .len();
                let upgrade = if head.headers.contains_key(header::UPGRADE) {
                    ", upgrade"
                } else {
                    ""
                };
                let said = format!(
                    "connection {number}, {:?}, {length} bytes{upgrade}",
                    head.version
                );
                if closes {
                    Err("closed")
                } else {
                    Ok(Response::new(said))
                }
            }
        });
        let (ours, theirs) = duplex(4096);
        tokio::spawn(async move {
            auto::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(theirs.compat()), service)
                .await
        });
        Box::pin(std::future::ready(Ok(ours)))
    }

    fn responder(&self, _spec: &StreamSpec) -> Option<Responder> {
        let responder: Responder =
            Box::new(|_| Box::pin(async { Response::new(full_body("no connection")) }));
        self.is_guest.then_some(responder)
    }

    fn session(&self, _spec: SessionSpec) -> Opening {
        panic!("no test opens a session")
    }
}

impl Pods for Pod {
    fn runtime(&self, node: &str) -> Option<Arc<dyn Runtime>> {
        (node == "here").then(|| Arc::new(self.clone()) as _)
    }

    fn pod_at(&self, _address: IpAddr) -> Option<(String, Uid)> {
        None
    }

    fn address_of(&self, _pod: &Uid) -> Option<IpAddr> {
        None
    }

    fn is_remote(&self, _node: &str) -> bool {
        false
    }

    fn is_unresponsive(&self, _node: &str) -> bool {
        false
    }

    fn dial(&self, _to: &PodPort) -> Option<Connecting> {
        None
    }
}

/// An Ingress in front of a headless Service that maps port 80 to the pod's port 3000.
struct Site {
    proxy: Proxy,
    routes: Routes,
}

impl Site {
    fn new() -> Self {
        Self::with(Pod::default(), json!({}), &[])
    }

    fn with(pod: Pod, annotations: Value, more: &[Value]) -> Self {
        let objects = [
            json!({"kind": "IngressClass", "metadata": {"name": "ours"}, "spec": {"controller": CONTROLLER}}),
            json!({"kind": "Ingress", "metadata": {"name": "web", "namespace": "shop", "annotations": annotations}, "spec": {
                "ingressClassName": "ours", "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}}),
            json!({"kind": "Service", "metadata": {"name": "web", "namespace": "shop"},
                "spec": {"clusterIP": "None", "ports": [{"name": "http", "port": 80}]}}),
            json!({"kind": "Pod", "metadata": {"name": "web", "namespace": "shop", "uid": "pod"}}),
            json!({"kind": "EndpointSlice", "ports": [{"name": "http", "port": 3000}],
                "metadata": {"name": "web", "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
                "endpoints": [{"addresses": ["10.42.0.5"], "nodeName": "here", "targetRef": {"kind": "Pod", "uid": "pod"}}]}),
        ];
        let view = view_of(&[&objects, more].concat());
        let routes = Routes::of(&view);
        let plane = plane(view, pod, None);
        Self {
            proxy: Proxy {
                pool: backends::pool(),
                plane,
                https_port: Some(8443),
            },
            routes,
        }
    }

    /// Returns the status and the body, or the location of a redirect.
    async fn ask(&self, from: &str, request: http::request::Builder, body: HttpBody) -> String {
        let client = Client {
            address: from.parse().unwrap(),
            pod: None,
            port: 80,
            is_https: false,
            socket: SocketWatch::default(),
        };
        let switched = Switched {
            running: TaskTracker::new(),
            closed: CancellationToken::new(),
        };
        let request = request.header("host", "shop.example").body(body).unwrap();
        let (head, body) = self
            .proxy
            .respond(&self.routes, client, &switched, request)
            .await
            .into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        // The clock is paused, so this returns once every task is idle. By then, the connection is
        // back in the pool.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let said = head
            .headers
            .get(header::LOCATION)
            .map_or(&*body, HeaderValue::as_bytes);
        format!("{} {}", head.status.as_u16(), String::from_utf8_lossy(said))
    }

    async fn send(&self, request: http::request::Builder) -> String {
        self.ask("192.0.2.1", request, full_body(String::new()))
            .await
    }
}

/// A body with a byte after each pause.
fn slow(pauses: impl Iterator<Item = u64> + Send + 'static) -> HttpBody {
    let byte = |seconds| async move {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        Ok::<_, !>(Frame::data(Bytes::from_static(b"x")))
    };
    Box::pin(StreamBody::new(stream::iter(pauses).then(byte)).map_err(Into::into))
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_not_read_keeps_its_services_memory_until_its_client_is_disconnected() {
    let spare = SpareMemory::default();
    spare.set_limit(0);
    let mut site = Site::new();
    site.proxy.plane = plane_with(&site, &spare);
    let client = Client {
        address: [192, 0, 2, 1].into(),
        pod: None,
        port: 80,
        is_https: false,
        socket: SocketWatch::default(),
    };
    // A Service is guaranteed the memory of four requests.
    for _ in 0..4 {
        let switched = Switched {
            running: TaskTracker::new(),
            closed: CancellationToken::new(),
        };
        let request = Request::get("/").header("host", "shop.example");
        let request = request.body(full_body("")).unwrap();
        let response = site
            .proxy
            .respond(&site.routes, client.clone(), &switched, request);
        let unread = response.await.into_body().frame().await;
        tokio::spawn(async move {
            switched.closed.cancelled().await;
            drop(unread);
        });
    }
    assert!(spare.lent() >= 1 << 20);

    let began = tokio::time::Instant::now();
    assert!(site.send(Request::get("/")).await.starts_with("200"));
    assert_eq!(began.elapsed().as_secs(), 2);
}

#[tokio::test(start_paused = true)]
async fn clients_share_a_connection_until_it_has_been_idle_too_long() {
    let site = Site::new();
    for from in ["192.0.2.1", "192.0.2.2"] {
        assert_eq!(
            site.ask(from, Request::get("/"), full_body(String::new()))
                .await,
            "200 connection 1, HTTP/1.1, 0 bytes"
        );
    }
    assert_eq!(
        site.ask("192.0.2.1", Request::get("/"), slow(0..2)).await,
        "200 connection 1, HTTP/1.1, 2 bytes"
    );
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(
        site.send(Request::post("/")).await,
        "200 connection 2, HTTP/1.1, 0 bytes"
    );
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert_eq!(
        site.send(Request::get("/")).await,
        "200 connection 3, HTTP/1.1, 0 bytes"
    );
    assert!(
        site.proxy.plane.traffic.report()[0].idle > Duration::ZERO,
        "a kept connection holds up no scale to zero"
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_request_that_is_safe_to_repeat_goes_again_when_a_kept_connection_closes() {
    let site = Site::new();
    site.send(Request::get("/")).await;
    assert_eq!(
        site.send(Request::get("/close")).await,
        "200 connection 2, HTTP/1.1, 0 bytes"
    );
    assert!(site.send(Request::post("/close")).await.starts_with("502"));
    site.send(Request::get("/")).await;
    assert!(
        site.ask("192.0.2.1", Request::put("/close"), full_body("x"))
            .await
            .starts_with("502")
    );
}

#[tokio::test(start_paused = true)]
async fn a_policy_holds_for_a_client_that_would_get_the_connection_of_another() {
    let policy = json!({"kind": "NetworkPolicy", "metadata": {"name": "office", "namespace": "shop"}, "spec": {
        "podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]}});
    for is_guest in [false, true] {
        let site = Site::with(
            Pod {
                is_guest,
                ..Pod::default()
            },
            json!({}),
            std::slice::from_ref(&policy),
        );
        assert!(site.send(Request::get("/")).await.starts_with("200"));
        assert!(
            site.ask("203.0.113.1", Request::get("/"), full_body(String::new()))
                .await
                .starts_with("503")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn grpc_calls_share_http2_connections_and_never_wait_for_a_stream() {
    let site = Site::new();
    let call = || {
        Request::post("/")
            .version(Version::HTTP_2)
            .header("content-type", "application/grpc")
    };
    assert_eq!(
        site.send(call()).await,
        "200 connection 1, HTTP/2.0, 0 bytes"
    );
    let answers =
        futures_util::future::join_all((0..101).map(|_| site.ask("192.0.2.1", call(), slow(1..2))))
            .await;
    let on = |number| {
        answers
            .iter()
            .filter(|said| **said == format!("200 connection {number}, HTTP/2.0, 1 bytes"))
            .count()
    };
    assert_eq!((on(1), on(2)), (100, 1));
    let annotated = Site::with(
        Pod::default(),
        json!({"nginx.ingress.kubernetes.io/backend-protocol": "GRPC"}),
        &[],
    );
    assert_eq!(
        annotated.send(Request::get("/")).await,
        "200 connection 1, HTTP/2.0, 0 bytes"
    );
}

#[tokio::test(start_paused = true)]
async fn a_guest_of_this_process_gets_a_request_without_a_connection_unless_it_is_an_upgrade() {
    let site = Site::with(
        Pod {
            is_guest: true,
            ..Pod::default()
        },
        json!({}),
        &[],
    );
    let upgrade = |to| {
        Request::get("/")
            .header("connection", "upgrade")
            .header("upgrade", to)
    };
    assert_eq!(site.send(Request::get("/")).await, "200 no connection");
    assert_eq!(
        site.send(upgrade("websocket")).await,
        "200 connection 1, HTTP/1.1, 0 bytes, upgrade"
    );
    assert_eq!(
        Site::new().send(upgrade("h2c")).await,
        "200 connection 1, HTTP/1.1, 0 bytes"
    );
}

#[tokio::test(start_paused = true)]
async fn an_upload_goes_on_while_bytes_flow_and_ends_after_a_silent_minute() {
    let site = Site::new();
    let flowing = site
        .ask(
            "192.0.2.1",
            Request::put("/"),
            slow(std::iter::repeat_n(50, 10)),
        )
        .await;
    assert_eq!(flowing, "200 connection 1, HTTP/1.1, 10 bytes");
    assert!(
        site.ask("192.0.2.1", Request::put("/"), slow([1, 70].into_iter()))
            .await
            .starts_with("504")
    );
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_outlasts_its_answer_ends_after_a_silent_minute_too() {
    for annotations in [
        json!({}),
        json!({"nginx.ingress.kubernetes.io/backend-protocol": "GRPC"}),
    ] {
        let (guard, dropped) = tokio::sync::oneshot::channel::<()>();
        let body = slow([50, 50, 3600].into_iter().inspect(move |_| _ = &guard));
        let site = Site::with(Pod::default(), annotations.clone(), &[]);
        let began = tokio::time::Instant::now();
        assert_eq!(
            site.ask("192.0.2.1", Request::put("/early"), body).await,
            "200 early"
        );
        let _ = dropped.await;
        assert_eq!(began.elapsed().as_secs(), 160, "{annotations}");
    }
}

/// A body that declares its length.
struct Declared(u64, HttpBody);

impl Body for Declared {
    type Data = Bytes;
    type Error = <HttpBody as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.1.as_mut().poll_frame(cx)
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0)
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_body_of_http2_has_arrived_before_a_backend_can_answer() {
    let post = |version| Request::post("/").version(version);
    let reading = Site::new()
        .ask(
            "192.0.2.1",
            post(Version::HTTP_2),
            Box::pin(Declared(2, slow(1..3))),
        )
        .await;
    assert_eq!(reading, "200 connection 1, HTTP/1.1, 2 bytes");
    let hasty = Site::with(
        Pod {
            is_guest: true,
            ..Pod::default()
        },
        json!({}),
        &[],
    );
    for (version, length, pause, expected) in [
        (Version::HTTP_2, 1, 3, ("200", 3)),
        (Version::HTTP_2, 1, 70, ("504", 60)),
        (Version::HTTP_2, BUFFERED_BYTES_MAX + 1, 3, ("200", 0)),
        (Version::HTTP_11, 1, 3, ("200", 0)),
    ] {
        let began = tokio::time::Instant::now();
        let body = Declared(length, slow([pause].into_iter()));
        let answer = hasty.ask("192.0.2.1", post(version), Box::pin(body)).await;
        assert_eq!(
            (&answer[..3], began.elapsed().as_secs()),
            expected,
            "{version:?}, {length} bytes"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_protected_site_is_never_open() {
    for (name, value, answer) in [
        ("auth-type", "basic", "503 this Ingress is not served"),
        ("whitelist-source-range", "203.0.113.0/24", "403"),
        ("whitelist-source-range", "192.0.2.0/24", "200"),
        (
            "force-ssl-redirect",
            "true",
            "308 https://shop.example:8443/a?b",
        ),
    ] {
        let site = Site::with(
            Pod::default(),
            json!({format!("nginx.ingress.kubernetes.io/{name}"): value}),
            &[],
        );
        let said = site.send(Request::get("/a?b")).await;
        assert!(said.starts_with(answer), "{name}: {said}");
    }
}

fn behind_proxies(annotations: Value) -> Site {
    let settings = json!({"kind": "Settings", "metadata": {"name": "cluster"},
        "spec": {"trustedProxies": ["192.0.2.1", "172.16.0.0/12"]}});
    Site::with(Pod::default(), annotations, &[settings])
}

#[tokio::test(start_paused = true)]
async fn an_allow_list_sees_the_client_that_trusted_proxies_name_and_no_forged_one() {
    let allowed = "203.0.113.0/24,192.0.2.1";
    let site = behind_proxies(json!({"ingress.kubernetes.io/allowlist-source-range": allowed}));
    let status = async |peer: &str, lines: &[&str]| {
        let mut request = Request::get("/");
        for line in lines {
            request = request.header("x-forwarded-for", *line);
        }
        site.ask(peer, request, full_body("")).await[..3].to_owned()
    };
    let proxy = "192.0.2.1";
    assert_eq!(status(proxy, &[]).await, "200");
    assert_eq!(status(proxy, &["198.51.100.1"]).await, "403");
    assert_eq!(status("172.16.0.1", &["203.0.113.7"]).await, "200");
    assert_eq!(status("192.0.2.2", &["203.0.113.7"]).await, "403");
    assert_eq!(
        status(proxy, &["x, 203.0.113.7:99, 172.16.0.1"]).await,
        "200"
    );
    assert_eq!(status(proxy, &["::ffff:203.0.113.7"]).await, "200");
    assert_eq!(status(proxy, &["203.0.113.7, 198.51.100.1"]).await, "403");
    assert_eq!(status(proxy, &["203.0.113.7", "198.51.100.1"]).await, "403");
    assert_eq!(status(proxy, &["203.0.113.7, unknown"]).await, "400");
    assert_eq!(status(proxy, &[proxy; 17]).await, "400");
}

#[tokio::test(start_paused = true)]
async fn the_redirect_to_https_ends_only_behind_a_trusted_proxy() {
    let site = behind_proxies(json!({"ingress.kubernetes.io/force-ssl-redirect": "true"}));
    let ask = async |peer: &str, scheme: &str| {
        let request = Request::get("/").header("x-forwarded-proto", scheme);
        site.ask(peer, request, full_body("")).await
    };
    assert!(ask("192.0.2.1", "https").await.starts_with("200"));
    assert_eq!(
        ask("192.0.2.1", "https, http").await,
        "308 https://shop.example/"
    );
    assert_eq!(
        ask("192.0.2.2", "https").await,
        "308 https://shop.example:8443/"
    );
}

/// A second Ingress, which gives the site's host a certificate.
fn certificate() -> Value {
    let tls = json!([{"hosts": ["shop.example"], "secretName": "shop"}]);
    json!({"kind": "Ingress", "metadata": {"name": "tls", "namespace": "shop"},
        "spec": {"ingressClassName": "ours", "tls": tls}})
}

#[tokio::test(start_paused = true)]
async fn a_host_with_a_certificate_redirects_all_but_acme_challenges() {
    let site = Site::with(Pod::default(), json!({}), &[certificate()]);
    for (path, answer) in [
        ("/a?b", "308 https://shop.example:8443/a?b"),
        ("/.well-known/acme-challenge/token", "200"),
        ("/.well-known/acme-challenge/../../a", "308"),
    ] {
        let said = site.send(Request::get(path)).await;
        assert!(said.starts_with(answer), "{path}: {said}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_with_a_certificate_serves_plain_http_on_request_or_without_an_https_port() {
    let asked = json!({"nginx.ingress.kubernetes.io/ssl-redirect": "false"});
    let asked = Site::with(Pod::default(), asked, &[certificate()]);
    let mut without_port = Site::with(Pod::default(), json!({}), &[certificate()]);
    without_port.proxy.https_port = None;
    for site in [asked, without_port] {
        assert!(site.send(Request::get("/")).await.starts_with("200"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_backend_that_expects_tls_gets_no_plain_text() {
    let ports = json!([{"name": "http", "port": 80, "appProtocol": "https"}]);
    let service = json!({"kind": "Service", "metadata": {"name": "secure", "namespace": "shop"},
        "spec": {"clusterIP": "None", "ports": ports}});
    let backend = json!({"service": {"name": "secure", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let ingress = json!({"kind": "Ingress", "metadata": {"name": "secure", "namespace": "shop"},
        "spec": {"ingressClassName": "ours", "rules": [{"http": {"paths": paths}}]}});
    let site = Site::with(Pod::default(), json!({}), &[service, ingress]);
    let said = site.send(Request::get("/")).await;
    assert_eq!(said, "503 the backend expects TLS\n");
}

/// Reads up to the first empty line.
async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    head
}

/// A port in front of a pod.
fn port(raw_response: Option<&str>) -> Port {
    let pod = Pod {
        raw_response: raw_response.map(str::to_owned),
        ..Pod::default()
    };
    port_of(Site::with(pod, json!({}), &[]))
}

fn port_of(site: Site) -> Port {
    let Site { proxy, routes } = site;
    let routes = Arc::new(routes).into();
    Port {
        shared: Arc::new(Shared { proxy, routes }),
        number: 80,
        acceptor: None,
        closed: CancellationToken::new(),
    }
}

/// Connects to such a port as a guest, and sends the head of a request.
async fn begin_request(raw_response: Option<&str>, line: &str, fields: &str) -> Compat<ByteStream> {
    let listener = ForGuests::new(port(raw_response));
    let client = listener.connect(&"pod".into(), [10, 42, 0, 5].into());
    let mut client = client.unwrap().compat();
    let head = format!("{line} HTTP/1.1\r\nhost: shop.example\r\n{fields}\r\n");
    client.write_all(head.as_bytes()).await.unwrap();
    client
}

#[tokio::test(start_paused = true)]
async fn early_hints_and_many_cookies_reach_the_client() {
    let hints = "HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n";
    let cookies = "set-cookie: a=1\r\n".repeat(120);
    let response = format!("{hints}HTTP/1.1 200 OK\r\n{cookies}content-length: 0\r\n\r\n");
    let mut client = begin_request(Some(&response), "GET /", "").await;
    assert_eq!(read_head(&mut client).await, hints);
    assert!(read_head(&mut client).await.contains(&cookies));
}

#[tokio::test(start_paused = true)]
async fn the_backend_decides_whether_a_client_continues() {
    let fields = "expect: 100-continue\r\ncontent-length: 5\r\n";
    let refusal = "HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\n\r\n";
    for (response, status, wait) in [
        (Some(refusal), "401", Duration::ZERO),
        (None, "100", Duration::ZERO),
        (Some(""), "100", CONTINUE_WAIT),
    ] {
        let began = tokio::time::Instant::now();
        let mut client = begin_request(response, "PUT /", fields).await;
        let head = read_head(&mut client).await;
        assert_eq!((&head[9..12], began.elapsed()), (status, wait));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_closes_its_sending_side_gets_its_response() {
    let began = tokio::time::Instant::now();
    let fields = "connection: keep-alive\r\nconnection: upgrade\r\nupgrade: websocket\r\n";
    let mut client = begin_request(None, "GET /", fields).await;
    client.shutdown().await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("0 bytes, upgrade"), "{response}");
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test]
async fn a_cut_response_without_a_length_never_looks_complete() {
    for (end, is_whole) in [("0\r\n\r\n", true), ("no chunk\r\n", false)] {
        let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
        let port = port(Some(&format!("{head}4\r\npart\r\n{end}")));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(port, listener));
        let mut client = tokio::net::TcpStream::connect(address).await.unwrap();
        let request = b"GET / HTTP/1.0\r\nhost: shop.example\r\n\r\n";
        client.write_all(request).await.unwrap();
        let mut response = String::new();
        let read = client.read_to_string(&mut response).await;
        assert_eq!(read.is_ok(), is_whole, "{read:?} {response}");
        assert!(
            !is_whole || response.ends_with("\r\n\r\npart"),
            "{response}"
        );
    }
}

/// The site's data plane, on a node with this spare memory.
fn plane_with(site: &Site, spare: &SpareMemory) -> Arc<DataPlane> {
    Arc::new(DataPlane {
        buffers: ServiceBuffers::new(spare.clone()),
        ..Arc::into_inner(plane(site.proxy.plane.view(), Pod::default(), None)).unwrap()
    })
}

/// A port whose own buffers come from this spare memory.
fn port_with(spare: &SpareMemory) -> Port {
    let mut site = Site::new();
    site.proxy.plane = plane_with(&site, spare);
    port_of(site)
}

fn connect(listener: &ForGuests) -> Compat<ByteStream> {
    let client = listener.connect(&"pod".into(), [10, 42, 0, 5].into());
    client.unwrap().compat()
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_charged_and_closed_if_the_node_has_no_memory_for_them() {
    let spare = SpareMemory::default();
    spare.set_limit(0);
    let listener = ForGuests::new(port_with(&spare));
    let mut clients: Vec<_> = (0..100).map(|_| connect(&listener)).collect();
    let mut open = 0;
    for client in &mut clients {
        let read = tokio::time::timeout(Duration::from_millis(1), client.read_u8());
        open += usize::from(read.await.is_err());
    }
    // Each takes 32 KiB of the 1 MiB that the Ingress always gets, or of that loan's slack.
    assert!((32..=48).contains(&open), "{open} are open");

    drop(clients);
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(spare.lent(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_streams_of_http2_get_503_once_their_heads_exceed_what_the_node_can_spare() {
    let spare = SpareMemory::default();
    spare.set_limit(0);
    let listener = ForGuests::new(port_with(&spare));
    let stream = TokioIo::new(connect(&listener));
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let mut send = |body: HttpBody| {
        let request = Request::post("http://shop.example/")
            .header("cookie", "x".repeat(50 << 10))
            .header("content-length", 1);
        tokio::spawn(sender.send_request(request.body(body).unwrap()))
    };

    let stalled: Vec<_> = (0..40).map(|_| send(slow([50].into_iter()))).collect();
    let mut statuses = Vec::new();
    for response in stalled {
        statuses.push(response.await.unwrap().unwrap().status().as_u16());
    }
    assert_eq!(statuses[..18], [200; 18]);
    assert_eq!(statuses[30..], [503; 10]);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let response = send(full_body("x")).await.unwrap().unwrap();
    assert_eq!(response.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_waits_for_its_backend_does_not_stall_the_others_of_its_connection() {
    // The Service always gets the memory for a few requests, so the others wait.
    let spare = SpareMemory::default();
    spare.set_limit(0);
    let mut site = Site::new();
    site.proxy.plane = plane_with(&site, &spare);
    site.proxy.plane.buffers.exempt_ingress();
    let listener = ForGuests::new(port_of(site));
    let stream = TokioIo::new(connect(&listener));
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);

    let send = |_| {
        let request = Request::post("http://shop.example/");
        let sending = sender.send_request(request.body(full_body(vec![0; 600 << 10])).unwrap());
        tokio::spawn(async { sending.await?.collect().await })
    };
    for upload in (0..40).map(send).collect::<Vec<_>>() {
        let answer = upload.await.unwrap().unwrap().to_bytes();
        assert!(answer.ends_with(b"614400 bytes"), "{answer:?}");
    }
}
