//! The metrics and the tracing spans of a running member.

use std::fmt;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use coracle::{Cluster, ClusterClock};
use coracle_api::UserInfo;
use coracle_server::http::{Trusted, router};
use tower::ServiceExt as _;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata};

use super::Internals as _;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn request(method: &str, uri: &str, body: Body) -> http::Request<Body> {
    let media = if method == "PATCH" {
        "application/apply-patch+yaml"
    } else {
        "application/json"
    };
    let request = http::Request::builder()
        .method(method)
        .uri(uri)
        .header("content-type", media);
    request
        .extension(Trusted(UserInfo::admin("admin")))
        .body(body)
        .unwrap()
}

async fn send(cluster: &Cluster, method: &str, uri: &str, body: &'static str) -> Body {
    router(cluster.server())
        .oneshot(request(method, uri, body.into()))
        .await
        .unwrap()
        .into_body()
}

async fn scrape(cluster: &Cluster) -> String {
    let bytes = axum::body::to_bytes(send(cluster, "GET", "/metrics", "").await, usize::MAX)
        .await
        .unwrap();
    String::from_utf8(bytes.into()).unwrap()
}

#[track_caller]
fn value(text: &str, series: &str) -> f64 {
    let found = text
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    found
        .unwrap_or_else(|| panic!("{series} is missing in:\n{text}"))
        .parse()
        .unwrap()
}

#[track_caller]
fn count(text: &str, series: &str) -> u64 {
    value(text, series).to_string().parse().unwrap()
}

#[tokio::test]
async fn requests_are_counted_by_verb_and_resource_and_invented_names_share_their_labels() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let map = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}"#;
    for (method, uri) in [
        ("POST", MAPS),
        ("PATCH", &format!("{MAPS}/a?fieldManager=test")),
        ("GET", MAPS),
        ("GET", "/api/v1/configmaps?watch=1"),
        (
            "GET",
            "/apis/apps/v1/namespaces/default/deployments/a/scale",
        ),
        ("GET", "/api/v1/invented"),
        ("GET", &format!("{MAPS}/a/invented")),
        ("ONE", MAPS),
        ("TWO", MAPS),
    ] {
        drop(
            send(
                &cluster,
                method,
                uri,
                if method == "GET" { "" } else { map },
            )
            .await,
        );
    }
    let text = scrape(&cluster).await;
    let mut lines: Vec<_> = text
        .lines()
        .filter_map(|line| line.strip_prefix("apiserver_request_total"))
        .collect();
    lines.sort_unstable();
    assert_eq!(
        lines,
        [
            r#"{verb="APPLY",group="",version="v1",resource="configmaps",subresource="",scope="resource",code="200"} 1"#,
            r#"{verb="GET",group="",version="",resource="",subresource="",scope="",code="404"} 2"#,
            r#"{verb="GET",group="apps",version="v1",resource="deployments",subresource="scale",scope="resource",code="404"} 1"#,
            r#"{verb="LIST",group="",version="v1",resource="configmaps",subresource="",scope="namespace",code="200"} 1"#,
            r#"{verb="POST",group="",version="v1",resource="configmaps",subresource="",scope="resource",code="201"} 1"#,
            r#"{verb="WATCH",group="",version="v1",resource="configmaps",subresource="",scope="cluster",code="200"} 1"#,
            r#"{verb="other",group="",version="",resource="",subresource="",scope="",code="405"} 2"#,
        ]
    );
    let labels = r#"verb="LIST",group="",version="v1",resource="configmaps",subresource="",scope="namespace""#;
    assert_eq!(
        count(
            &text,
            &format!("apiserver_request_duration_seconds_count{{{labels}}}")
        ),
        1
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_request_is_in_flight_until_its_client_leaves() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let endless = Body::from_stream(futures_util::stream::pending::<
        Result<bytes::Bytes, std::io::Error>,
    >());
    let mut writing = Box::pin(router(cluster.server()).oneshot(request("POST", MAPS, endless)));
    assert!(futures_util::FutureExt::now_or_never(&mut writing).is_none());
    let series = r#"apiserver_current_inflight_requests{request_kind="mutating"}"#;
    assert_eq!(count(&scrape(&cluster).await, series), 1);
    drop(writing);
    assert_eq!(count(&scrape(&cluster).await, series), 0);
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_transfer_of_the_leadership_shows_in_the_term_the_role_and_the_queues() {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .members(3)
        .start()
        .await
        .unwrap();
    cluster.member(2).lead().await.unwrap();
    cluster
        .apply("{apiVersion: v1, kind: Namespace, metadata: {name: a}}")
        .await
        .unwrap();
    let before = scrape(&cluster).await;
    cluster.member(1).lead().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let after = scrape(&cluster).await;
    for series in [
        "coracle_raft_term",
        "etcd_server_leader_changes_seen_total",
        "etcd_server_is_leader",
    ] {
        assert_eq!(
            count(&after, series),
            count(&before, series) + 1,
            "{series}"
        );
    }
    assert_eq!(
        (
            count(&before, "etcd_server_has_leader"),
            count(&after, "etcd_server_proposals_pending")
        ),
        (1, 0)
    );
    assert_eq!(
        count(
            &after,
            r#"apiserver_storage_objects{resource="namespaces"}"#
        ),
        5
    );
    let adds = r#"workqueue_adds_total{name="service-account-controller"}"#;
    assert!(!before.contains(adds) && count(&after, adds) >= 5);
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn two_machines_count_their_commits_and_their_traffic_and_every_metric_is_documented() {
    let first = tempfile::tempdir().unwrap();
    let second = tempfile::tempdir().unwrap();
    let machine = |name, path| {
        Cluster::builder()
            .nodes(0)
            .name(name)
            .data_dir(path)
            .listen(([127, 0, 0, 1], 0).into())
    };
    let cluster = machine("first", first.path()).start().await.unwrap();
    let token = send(&cluster, "POST", "/coracle/v1/tokens", "{}").await;
    let token: serde_json::Value =
        serde_json::from_slice(&axum::body::to_bytes(token, 4096).await.unwrap()).unwrap();
    let joining = machine("second", second.path());
    let joining = joining.join(
        cluster.address().unwrap().to_string(),
        token["token"].as_str().unwrap(),
    );
    let other = joining.start().await.unwrap();
    let text = scrape(&cluster).await;
    let id = other.members()[0];
    for series in [
        "etcd_disk_wal_fsync_duration_seconds_sum",
        "etcd_server_proposals_applied_total",
        &format!(r#"etcd_network_peer_sent_bytes_total{{To="{id}"}}"#),
        &format!(r#"etcd_network_peer_received_bytes_total{{From="{id}"}}"#),
    ] {
        assert!(value(&text, series) > 0.0, "{series}");
    }
    let page = include_str!("../../../docs/operate/metrics.md");
    for (name, _) in text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
    {
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
    other.shutdown().await.unwrap();
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_client_gets_open_metrics_only_when_it_asks_for_them() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let prometheus =
        "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    for (accept, content_type, suffix, end) in [
        (
            prometheus,
            "application/openmetrics-text; version=1.0.0; charset=utf-8",
            "",
            true,
        ),
        (
            "application/json, */*",
            "text/plain; version=0.0.4; charset=utf-8",
            "_total",
            false,
        ),
    ] {
        let mut scrape = request("GET", "/metrics", Body::empty());
        scrape
            .headers_mut()
            .insert("accept", accept.parse().unwrap());
        let response = router(cluster.server()).oneshot(scrape).await.unwrap();
        assert_eq!(response.headers()["content-type"], content_type);
        let bytes = axum::body::to_bytes(response.into_body(), usize::MAX)
            .await
            .unwrap();
        let text = str::from_utf8(&bytes).unwrap();
        let name = format!("etcd_server_proposals_failed{suffix}");
        assert!(
            text.contains(&format!("# HELP {name} W"))
                && text.contains(&format!("# TYPE {name} counter\n"))
        );
        assert_eq!(
            (
                count(text, "etcd_server_proposals_failed_total"),
                text.ends_with("# EOF\n")
            ),
            (0, end)
        );
    }
    cluster.shutdown().await.unwrap();
}

/// Keeps a line for each new span.
struct Spans(Arc<Mutex<String>>);

impl tracing::Subscriber for Spans {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_span()
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut lines = self.0.lock().unwrap();
        write!(lines, "\n{}", span.metadata().name()).unwrap();
        span.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            write!(lines, " {field}={value:?}").unwrap();
        });
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &Event<'_>) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[tokio::test(start_paused = true)]
async fn each_request_and_each_reconcile_has_a_span() {
    let lines = Arc::default();
    // With only one subscriber, `tracing` lets the first thread that reaches a span decide for all
    // threads, and that may be another test's thread.
    let _second = tracing::Dispatch::new(Spans(Arc::default()));
    let _guard = tracing::subscriber::set_default(Spans(Arc::clone(&lines)));
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .start()
        .await
        .unwrap();
    drop(
        send(
            &cluster,
            "POST",
            "/api/v1/namespaces",
            r#"{"metadata": {"name": "shop"}}"#,
        )
        .await,
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.shutdown().await.unwrap();
    let lines = lines.lock().unwrap();
    for start in [
        r#"request method=POST path="/api/v1/namespaces" audit_id="#,
        r#"reconcile controller="service-account-controller" key="#,
        r#"reconcile controller="aggregator-sweep" key="#,
    ] {
        assert!(
            lines.lines().any(|line| line.starts_with(start)),
            "{start} is missing in:{lines}"
        );
    }
}
