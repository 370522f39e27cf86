//! Tests that no client takes the memory, the request slots, the streams or the connections of the
//! others.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use coracle::{Cluster, ClusterClock, Limits};
use coracle_api::UserInfo;
use coracle_server::http::{RemoteClient, Trusted, router};
use futures_util::future::{BoxFuture, select_all};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::Response;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tower::ServiceExt as _;

use super::Internals as _;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

const WATCH: &str = "/api/v1/configmaps?watch=1";

const ACCOUNTS_MAY_EDIT: &str =
    "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: accounts},
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit},
    subjects: [{apiGroup: rbac.authorization.k8s.io, kind: Group, name: 'system:serviceaccounts'}]}";

async fn cluster(limits: Limits) -> Cluster {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(0)
        .limits(limits)
        .start()
        .await
        .unwrap();
    cluster.apply(ACCOUNTS_MAY_EDIT).await.unwrap();
    // The role gets its rules from the aggregation controller.
    while send(&cluster, account("a", "a"), "GET", MAPS, Body::empty())
        .await
        .status()
        != 200
    {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster
}

fn account(namespace: &str, name: &str) -> UserInfo {
    let groups = vec![
        "system:serviceaccounts".into(),
        "system:authenticated".into(),
    ];
    UserInfo {
        name: format!("system:serviceaccount:{namespace}:{name}"),
        groups,
        ..UserInfo::default()
    }
}

fn send(
    cluster: &Cluster,
    user: UserInfo,
    method: &str,
    uri: &str,
    body: Body,
) -> BoxFuture<'static, Response<Body>> {
    let request = http::Request::builder()
        .method(method)
        .uri(uri)
        .header("content-type", "application/json");
    let mut request = request.body(body).unwrap();
    request.extensions_mut().insert(Trusted(user));
    request.extensions_mut().insert(RemoteClient {
        stall_tracker: Arc::default(),
        from: [192, 0, 2, 1].into(),
    });
    Box::pin(
        router(cluster.server())
            .oneshot(request)
            .map(Result::unwrap),
    )
}

/// Returns a body that stalls after these bytes and never ends.
fn unfinished(bytes: Bytes) -> Body {
    Body::from_stream(stream::iter([Ok::<_, std::io::Error>(bytes)]).chain(stream::pending()))
}

/// Starts a POST whose body never ends.
fn stall(cluster: &Cluster, user: UserInfo, uri: &str, bytes: Bytes) -> JoinHandle<Response<Body>> {
    tokio::spawn(send(cluster, user, "POST", uri, unfinished(bytes)))
}

/// The paused clock advances only when no task can run.
async fn until_idle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

async fn creates_at_once(cluster: &Cluster, user: UserInfo) -> bool {
    let began = cluster.now();
    let map = r#"{"metadata": {"generateName": "a"}}"#;
    send(cluster, user, "POST", MAPS, map.into()).await.status() == 201 && cluster.now() == began
}

#[tokio::test(start_paused = true)]
async fn a_backup_that_trickles_in_holds_up_other_restores_for_a_limited_time() {
    let cluster = cluster(Limits::default()).await;
    let restore = |length: usize, body: Body| {
        let request = http::Request::post("/coracle/v1/namespaces/default/restore");
        let request = request.header("content-length", length).body(body);
        let client = cluster.api();
        tokio::spawn(async move { client.fetch(request.unwrap()).await.unwrap().status() })
    };
    let length = 3_600;
    let byte_per_second = stream::iter(0..length).then(|_| async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok::<_, std::io::Error>(Bytes::from_static(b"x"))
    });
    let began = cluster.now();
    let trickling = restore(length, Body::from_stream(byte_per_second));
    until_idle().await;

    assert_eq!(restore(9, "no backup".into()).await.unwrap(), 400);
    assert_eq!(trickling.await.unwrap(), 408);
    let waited = cluster.now().duration_since(began).unwrap();
    assert!(waited < Limits::default().stall * 2, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn the_paths_of_health_and_version_read_no_body() {
    let cluster = cluster(Limits::default()).await;
    for path in ["/healthz", "/livez", "/readyz", "/version", "/version/"] {
        let answer = send(
            &cluster,
            UserInfo::anonymous(),
            "GET",
            path,
            unfinished(Bytes::from("a")),
        )
        .await;
        assert_eq!(answer.status(), 200, "{path}");
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_bodies_of_one_namespace_are_limited_in_bytes_and_leave_room_for_others() {
    let cluster = cluster(Limits::default()).await;
    let large = Bytes::from(vec![b' '; 2 << 20]);
    let names = (0..40).map(|number| number.to_string());
    let posts: Vec<_> = names
        .map(|name| stall(&cluster, account("a", &name), MAPS, large.clone()))
        .collect();
    until_idle().await;
    let (refused, held): (Vec<_>, Vec<_>) = posts.into_iter().partition(JoinHandle::is_finished);
    assert!(
        (16..=32).contains(&held.len()),
        "the server holds {} bodies of 2 MiB",
        held.len()
    );
    assert_eq!(select_all(refused).await.0.unwrap().status(), 429);
    assert!(creates_at_once(&cluster, account("b", "a")).await);
    assert!(creates_at_once(&cluster, UserInfo::admin("admin")).await);
    held.iter().for_each(JoinHandle::abort);
    until_idle().await;
    let again = stall(&cluster, account("a", "a"), MAPS, large);
    until_idle().await;
    assert!(!again.is_finished(), "an ended request returns its bytes");
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn bodies_that_never_come_hold_no_request_slot() {
    let mut limits = Limits::default();
    limits.requests = 4;
    limits.requests_per_client = 3;
    let cluster = cluster(limits).await;
    let clients = [
        (account("a", "a"), MAPS),
        (account("b", "a"), MAPS),
        (account("c", "a"), "/coracle/v1/dashboard/links"),
        (UserInfo::anonymous(), "/coracle/v1/dashboard/session"),
    ];
    let _posts: Vec<_> = clients
        .iter()
        .flat_map(|(user, uri)| [(); 3].map(|()| stall(&cluster, user.clone(), uri, Bytes::new())))
        .collect();
    until_idle().await;
    assert!(creates_at_once(&cluster, UserInfo::admin("admin")).await);
    assert!(creates_at_once(&cluster, account("d", "a")).await);
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_watches_of_a_namespace_count_together_and_the_administrator_has_room_of_its_own() {
    let mut limits = Limits::default();
    limits.streams = 8;
    limits.streams_per_client = 4;
    let cluster = cluster(limits).await;
    let mut open = Vec::new();
    let mut counts = Vec::new();
    for namespace in ["a", "b", "c", "d", "e"] {
        for name in ["0", "1", "2", "3", "4", "5", "6", "7"] {
            open.push(
                send(
                    &cluster,
                    account(namespace, name),
                    "GET",
                    WATCH,
                    Body::empty(),
                )
                .await,
            );
        }
        counts.push(
            open.iter()
                .rev()
                .take(8)
                .filter(|watch| watch.status() == 200)
                .count(),
        );
    }
    assert_eq!(counts, [4, 2, 1, 1, 0]);
    assert_eq!(
        send(
            &cluster,
            UserInfo::admin("admin"),
            "GET",
            WATCH,
            Body::empty()
        )
        .await
        .status(),
        200
    );
    cluster.shutdown().await.unwrap();
}

/// The status line of a GET on a new connection.
async fn status_line(cluster: &Cluster, header: &str) -> String {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(cluster.ca_certificate().as_bytes()).unwrap())
        .unwrap();
    let config = rustls::ClientConfig::builder_with_provider(coracle_credentials::tls::provider());
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let stream = TcpStream::connect(cluster.address().unwrap())
        .await
        .unwrap();
    let mut stream = connector
        .connect(ServerName::try_from("localhost").unwrap(), stream)
        .await
        .unwrap();
    stream
        .write_all(format!("GET {MAPS} HTTP/1.1\r\nhost: localhost\r\n{header}\r\n").as_bytes())
        .await
        .unwrap();
    let mut line = [0; 12];
    stream.read_exact(&mut line).await.unwrap();
    String::from_utf8_lossy(&line).into_owned()
}

#[tokio::test]
async fn the_administrator_connects_while_anonymous_clients_hold_all_connections() {
    let mut limits = Limits::default();
    limits.connections = 4;
    limits.connections_per_address = 4;
    let cluster = Cluster::builder()
        .nodes(0)
        .limits(limits)
        .listen(([127, 0, 0, 1], 0).into())
        .start()
        .await
        .unwrap();
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(
            TcpStream::connect(cluster.address().unwrap())
                .await
                .unwrap(),
        );
    }
    let administrator = format!("authorization: Bearer {}\r\n", cluster.token());
    assert_eq!(status_line(&cluster, &administrator).await, "HTTP/1.1 200");
    assert_eq!(status_line(&cluster, "").await, "HTTP/1.1 429");
    cluster.shutdown().await.unwrap();
}
