//! Rate limits, request bodies and health checks of the HTTP server.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use bytes::Bytes;
use coracle::{Cluster, Limits};
use coracle_api::UserInfo;
use coracle_server::http::request_body::RequestBody;
use coracle_server::http::{RemoteClient, Trusted, router};
use futures_util::future::{BoxFuture, FutureExt as _};
use http::{HeaderValue, Response};
use tower::ServiceExt as _;

use super::Internals as _;

/// Returns a cluster's router as an external user sees it.
fn outside(
    cluster: &Cluster,
    user: &str,
) -> impl Fn(&str) -> BoxFuture<'static, Response<Body>> + use<> {
    let router = router(cluster.server());
    let trusted = Trusted(UserInfo::admin(user));
    move |uri| {
        let mut request = http::Request::get(uri).body(Body::empty()).unwrap();
        request.extensions_mut().insert(trusted.clone());
        request.extensions_mut().insert(RemoteClient {
            stall_tracker: Arc::default(),
            from: [192, 0, 2, 1].into(),
        });
        Box::pin(router.clone().oneshot(request).map(Result::unwrap))
    }
}

fn tight_limits() -> Limits {
    let mut limits = Limits::default();
    limits.requests = 4;
    limits.requests_per_client = 3;
    limits.waiting_per_client = 5_000;
    limits
}

#[tokio::test]
async fn a_client_that_floods_does_not_slow_another() {
    let cluster = Cluster::builder()
        .nodes(0)
        .limits(tight_limits())
        .start()
        .await
        .unwrap();
    let flood = outside(&cluster, "flood");
    let done = Arc::new(AtomicUsize::new(0));
    let flooding: Vec<_> = (0..4_000)
        .map(|_| {
            let answer = flood("/api/v1/configmaps");
            let done = Arc::clone(&done);
            tokio::spawn(async move {
                let status = answer.await.status();
                done.fetch_add(1, Ordering::Relaxed);
                status
            })
        })
        .collect();
    tokio::task::yield_now().await;
    let calm = outside(&cluster, "calm");
    let before = done.load(Ordering::Relaxed);
    for _ in 0..20 {
        assert_eq!(calm("/api/v1/namespaces/default").await.status(), 200);
    }
    let meanwhile = done.load(Ordering::Relaxed) - before;
    assert!(
        meanwhile < 2_000,
        "{meanwhile} of the flood went before 20 requests of somebody else"
    );
    for answer in flooding {
        assert_eq!(answer.await.unwrap(), 200);
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_throttled_client_gets_retry_after_and_health_checks_are_exempt() {
    let mut limits = tight_limits();
    limits.rate_per_client = 1;
    limits.streams_per_client = 1;
    let cluster = Cluster::builder()
        .nodes(0)
        .limits(limits)
        .start()
        .await
        .unwrap();
    let ask = outside(&cluster, "jane");
    let watch = ask("/api/v1/configmaps?watch=1").await;
    let second = ask("/api/v1/configmaps?watch=1").await;
    assert_eq!(
        (watch.status().as_u16(), second.status().as_u16()),
        (200, 429)
    );
    let refused = ask("/api/v1/configmaps").await;
    assert_eq!(
        (refused.status().as_u16(), &refused.headers()["retry-after"]),
        (429, &HeaderValue::from_static("1"))
    );
    for path in ["/readyz", "/livez/ping", "/version"] {
        assert_eq!(ask(path).await.status(), 200, "{path}");
    }
    drop(watch);
    let other = outside(&cluster, "joe");
    assert_eq!(other("/api/v1/configmaps?watch=1").await.status(), 200);
    let mut no_streams = Limits::default();
    no_streams.streams = 0;
    let zero = Cluster::builder()
        .limits(no_streams)
        .start()
        .await
        .unwrap_err();
    assert_eq!(
        zero.to_string(),
        "a limit of zero would refuse every client"
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_for_a_webhook_release_their_slots_and_are_limited() {
    let hanging =
        coracle::testing::WebhookScript::allow().after(std::time::Duration::from_hours(1));
    let builder = Cluster::builder()
        .clock(coracle::ClusterClock::Virtual)
        .limits(tight_limits());
    let cluster = builder
        .webhook("a.example.com", hanging)
        .start()
        .await
        .unwrap();
    let configuration = "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: a},
        webhooks: [{name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: 'https://a'},
        rules: [{operations: [CONNECT], apiGroups: [''], apiVersions: [v1], resources: [pods/exec]}]}]}";
    cluster.apply(configuration).await.unwrap();
    let ask = outside(&cluster, "jane");
    let began = cluster.now();
    let execs = (0..13).map(|_| ask("/api/v1/namespaces/default/pods/web/exec"));
    let (first, _, waiting) = futures_util::future::select_all(execs).await;
    assert_eq!(first.status(), 429);
    assert_eq!(ask("/api/v1/namespaces/default").await.status(), 200);
    assert_eq!(cluster.now(), began);
    assert!(
        futures_util::future::join_all(waiting)
            .await
            .iter()
            .all(|answer| answer.status() == 500)
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_manifest_holds_no_slot_while_its_objects_are_rate_limited() {
    let mut limits = tight_limits();
    limits.requests = 1;
    limits.requests_per_client = 1;
    limits.rate_per_client = 2;
    let cluster = Cluster::builder()
        .clock(coracle::ClusterClock::Virtual)
        .limits(limits)
        .start()
        .await
        .unwrap();
    let secret =
        |number| format!("---\n{{apiVersion: v1, kind: Secret, metadata: {{name: s{number}}}}}\n");
    let body = Body::from((0..10).map(secret).collect::<String>());
    let mut request = http::Request::post("/coracle/v1/apply").body(body).unwrap();
    let began = cluster.now();
    request
        .extensions_mut()
        .insert(Trusted(UserInfo::admin("jane")));
    request.extensions_mut().insert(RemoteClient {
        stall_tracker: Arc::default(),
        from: [192, 0, 2, 1].into(),
    });
    assert_eq!(
        router(cluster.server())
            .oneshot(request)
            .await
            .unwrap()
            .status(),
        200
    );
    assert!(cluster.now().duration_since(began).unwrap().as_secs() >= 8);
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_stalled_body_times_out() {
    let mut limits = tight_limits();
    limits.stall = std::time::Duration::from_millis(50);
    let cluster = Cluster::builder()
        .nodes(0)
        .limits(limits)
        .start()
        .await
        .unwrap();
    let body = Body::from_stream(futures_util::stream::pending::<Result<Bytes, std::io::Error>>());
    let refused = RequestBody::admit(None, body)
        .unwrap()
        .read(&cluster.server(), 100)
        .await
        .unwrap_err();
    assert_eq!(refused.code, 408);
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_body_that_a_client_may_not_send_is_not_read() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let body = Body::from_stream(futures_util::stream::pending::<Result<Bytes, std::io::Error>>());
    let mut request = http::Request::post("/api/v1/namespaces/default/configmaps")
        .body(body)
        .unwrap();
    let jane = UserInfo {
        name: "jane".into(),
        ..UserInfo::default()
    };
    request.extensions_mut().insert(Trusted(jane));
    request.extensions_mut().insert(RemoteClient {
        stall_tracker: Arc::default(),
        from: [192, 0, 2, 1].into(),
    });
    assert_eq!(
        router(cluster.server())
            .oneshot(request)
            .await
            .unwrap()
            .status(),
        403
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_member_that_lost_a_task_is_not_healthy() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let ask = outside(&cluster, "monitor");
    assert_eq!(ask("/healthz").await.status(), 200);
    cluster.server().supervisor.fail("the node panicked".into());
    for path in ["/healthz", "/livez", "/readyz"] {
        assert_eq!(ask(path).await.status(), 500, "{path}");
    }
    let error = cluster.shutdown().await.unwrap_err();
    assert_eq!(error.to_string(), "the node panicked");
}
