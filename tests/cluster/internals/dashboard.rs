//! The dashboard's sign-in links and sessions.

use std::time::Duration;

use axum::body::Body;
use coracle::{Cluster, ClusterClock};
use coracle_api::UserInfo;
use coracle_credentials::keyring::{Credential, Holder};
use coracle_runtime::Destination;
use coracle_server::http::CertificateUser;
use coracle_server::http::dashboard::sessions::{LINK_LIFE, Session, Sessions, TOKEN_PREFIX};
use http::Response;
use http::header::AUTHORIZATION;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::Internals as _;

const OWN: (&str, &str) = ("origin", "https://desk:6443");

const PODS: &str = "GET /api/v1/namespaces/default/pods";

const LINKS: &str = "POST /coracle/v1/dashboard/links";

const SIGN_IN: &str = "POST /coracle/v1/dashboard/session";

const ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/jane";

async fn cluster() -> Cluster {
    Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(0)
        .start()
        .await
        .unwrap()
}

fn request(token: &str, line: &str, headers: &[(&str, &str)], body: &Value) -> http::Request<Body> {
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = http::Request::builder()
        .method(method)
        .uri(path)
        .header("host", "desk:6443");
    if !token.is_empty() {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request
        .header("content-type", "application/json")
        .body(body.to_string().into())
        .unwrap()
}

async fn send(cluster: &Cluster, request: http::Request<Body>) -> Response<Body> {
    coracle_server::http::router(cluster.server())
        .oneshot(request)
        .await
        .unwrap()
}

async fn fetch(
    cluster: &Cluster,
    token: &str,
    line: &str,
    headers: &[(&str, &str)],
) -> Response<Body> {
    send(cluster, request(token, line, headers, &json!({}))).await
}

async fn value(response: Response<Body>) -> Value {
    serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
}

async fn code(cluster: &Cluster, token: &str) -> String {
    let offer = value(fetch(cluster, token, LINKS, &[]).await).await;
    offer["links"][0]
        .as_str()
        .unwrap()
        .strip_prefix("https://desk:6443/dashboard/#code=")
        .unwrap()
        .to_owned()
}

async fn redeem(cluster: &Cluster, code: &str) -> Option<String> {
    let answer = value(
        send(
            cluster,
            request("", SIGN_IN, &[OWN], &json!({ "code": code })),
        )
        .await,
    )
    .await;
    answer["token"].as_str().map(str::to_owned)
}

async fn sign_in(cluster: &Cluster, token: &str) -> String {
    redeem(cluster, &code(cluster, token).await).await.unwrap()
}

/// The token of an account that may view the namespace `default`.
async fn viewer(cluster: &Cluster) -> String {
    cluster
        .apply("{apiVersion: v1, kind: ServiceAccount, metadata: {name: jane}}")
        .await
        .unwrap();
    let binding = "{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: jane},
        roleRef: {kind: ClusterRole, name: view}, subjects: [{kind: ServiceAccount, name: jane, namespace: default}]}";
    cluster.apply(binding).await.unwrap();
    // The role `view` is aggregated by a controller.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let answer = value(
        fetch(
            cluster,
            &cluster.token(),
            &format!("POST {ACCOUNT}/token"),
            &[],
        )
        .await,
    )
    .await;
    answer["status"]["token"].as_str().unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn a_link_works_once_and_for_five_minutes() {
    let cluster = cluster().await;
    assert_eq!(fetch(&cluster, "", LINKS, &[]).await.status(), 403);
    let used = code(&cluster, &cluster.token()).await;
    let late = code(&cluster, &cluster.token()).await;
    assert_eq!(
        fetch(&cluster, &format!("{TOKEN_PREFIX}{used}"), PODS, &[])
            .await
            .status(),
        401,
        "a code is no token"
    );
    let session = redeem(&cluster, &used).await.unwrap();
    assert_eq!(redeem(&cluster, &used).await, None);
    tokio::time::sleep(LINK_LIFE).await;
    assert_eq!(redeem(&cluster, &late).await, None);
    assert_eq!(fetch(&cluster, &session, PODS, &[]).await.status(), 200);
    assert_eq!(
        fetch(&cluster, &session, LINKS, &[OWN]).await.status(),
        403,
        "a session cannot renew itself"
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_session_has_the_permissions_of_its_token_and_expires_with_it() {
    let cluster = cluster().await;
    let session = sign_in(&cluster, &viewer(&cluster).await).await;
    assert_eq!(fetch(&cluster, &session, PODS, &[]).await.status(), 200);
    assert_eq!(
        fetch(
            &cluster,
            &session,
            "GET /api/v1/namespaces/default/secrets",
            &[]
        )
        .await
        .status(),
        403
    );
    assert_eq!(
        fetch(
            &cluster,
            &cluster.token(),
            &format!("DELETE {ACCOUNT}"),
            &[]
        )
        .await
        .status(),
        200
    );
    assert_eq!(fetch(&cluster, &session, PODS, &[]).await.status(), 401);
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_session_and_its_watches_end_with_its_certificate_or_at_sign_out() {
    let cluster = cluster().await;
    let mut certified = request("", LINKS, &[], &json!({}));
    let expires = cluster.server().replica.now().wall + Duration::from_mins(1);
    certified.extensions_mut().insert(CertificateUser {
        user: UserInfo::admin("joe"),
        expires,
    });
    let offer = value(send(&cluster, certified).await).await;
    let short = redeem(
        &cluster,
        offer["links"][0]
            .as_str()
            .unwrap()
            .split_once('=')
            .unwrap()
            .1,
    )
    .await
    .unwrap();
    for (session, seconds) in [(sign_in(&cluster, &cluster.token()).await, 0), (short, 60)] {
        let began = tokio::time::Instant::now();
        let watch = fetch(&cluster, &session, &format!("{PODS}?watch=1"), &[]).await;
        if seconds == 0 {
            assert_eq!(
                fetch(
                    &cluster,
                    &session,
                    "DELETE /coracle/v1/dashboard/session",
                    &[OWN]
                )
                .await
                .status(),
                200
            );
        }
        watch.into_body().collect().await.unwrap();
        assert_eq!(began.elapsed().as_secs(), seconds);
        assert_eq!(fetch(&cluster, &session, PODS, &[]).await.status(), 401);
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sql_is_refused_from_a_form_and_with_an_unknown_parameter() {
    let cluster = cluster().await;
    let token = cluster.token();
    let form = [
        ("origin", "https://elsewhere"),
        ("content-type", "text/plain"),
    ];
    for route in ["sql", "migrations"] {
        let line = format!("POST /coracle/v1/namespaces/default/pvc/orders/{route}");
        assert_eq!(fetch(&cluster, &token, &line, &form).await.status(), 415);
        let dry_run = fetch(&cluster, &token, &format!("{line}?dryRun=All"), &[]).await;
        let status = value(dry_run).await;
        assert_eq!(status["message"], "this path has no parameter \"dryRun\"");
    }
}

#[tokio::test(start_paused = true)]
async fn other_origins_and_the_proxy_cannot_use_a_session() {
    let cluster = cluster().await;
    let session = sign_in(&cluster, &cluster.token()).await;
    let node_port = ("origin", "https://desk:30443");
    for header in [
        node_port,
        ("origin", "null"),
        ("sec-fetch-site", "same-site"),
        ("upgrade", "websocket"),
    ] {
        assert_eq!(
            fetch(&cluster, &session, PODS, &[header]).await.status(),
            403,
            "{header:?}"
        );
    }
    assert_eq!(
        fetch(&cluster, "", SIGN_IN, &[node_port]).await.status(),
        403
    );
    assert_eq!(
        fetch(&cluster, &session, &format!("DELETE {ACCOUNT}"), &[])
            .await
            .status(),
        403
    );
    assert_eq!(
        fetch(&cluster, &session, &format!("DELETE {ACCOUNT}"), &[OWN])
            .await
            .status(),
        404
    );
    let proxy = "GET /api/v1//namespaces/default/services/kubernetes:443/%70roxy/";
    assert_eq!(fetch(&cluster, &session, proxy, &[OWN]).await.status(), 403);
    cluster.shutdown().await.unwrap();
}

#[test]
fn a_users_new_links_evict_only_that_users_old_ones() {
    let sessions = Sessions::default();
    let now = coracle_base::Timestamp::EPOCH;
    let offer = |user: &str| {
        sessions.offer(
            Session::new(UserInfo::admin(user), None, now + LINK_LIFE),
            now,
        )
    };
    let other = offer("joe").unwrap();
    let codes: Vec<_> = (0..40).map(|_| offer("jane").unwrap()).collect();
    assert_eq!(
        codes
            .iter()
            .filter(|code| sessions.redeem(code, now).is_ok())
            .count(),
        16
    );
    let accounts =
        (0..200).filter(|account| offer(&format!("system:serviceaccount:shop:{account}")).is_ok());
    assert_eq!(
        accounts.count(),
        128,
        "one namespace cannot take all sessions"
    );
    assert_eq!(
        (0..1024)
            .find_map(|user| offer(&user.to_string()).err())
            .unwrap()
            .code,
        429
    );
    assert!(sessions.redeem(&other, now).is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_user_sees_only_the_calls_within_readable_namespaces() {
    let cluster = cluster().await;
    let viewer = viewer(&cluster).await;
    let namespaces = ["default", "kube-system"];
    let mut pods = Vec::new();
    for namespace in namespaces {
        let head = format!("apiVersion: v1, metadata: {{name: a, namespace: {namespace}}}");
        cluster
            .apply(&format!(
                "{{{head}, kind: Service, spec: {{ports: [{{port: 80}}]}}}}"
            ))
            .await
            .unwrap();
        pods.extend(
            cluster
                .apply(&format!(
                    "{{{head}, kind: Pod, spec: {{containers: [{{name: a, image: a}}]}}}}"
                ))
                .await
                .unwrap(),
        );
    }
    for (pod, namespace) in pods
        .iter()
        .flat_map(|pod| namespaces.map(|namespace| (pod, namespace)))
    {
        let from = pod.object["metadata"]["uid"].as_str().unwrap().into();
        let to = Destination {
            host: format!("a.{namespace}.svc"),
            port: 80,
        };
        drop(
            coracle_network::dialer::dial_from_pod(cluster.server().api.data_plane(), &from, &to)
                .await,
        );
    }
    let admin = cluster.token();
    let calls = async |token| {
        value(fetch(&cluster, token, "GET /coracle/v1/dashboard/calls", &[]).await).await["items"]
            .take()
    };
    assert_eq!(calls(&admin).await.as_array().unwrap().len(), 4);
    let from = json!({"resource": "pods", "namespace": "default", "name": "a"});
    assert_eq!(
        calls(&viewer).await,
        json!([{"namespace": "default", "service": "a", "from": from, "connections": 1}])
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_session_ends_with_the_revocation_of_the_certificate_that_made_it() {
    let cluster = cluster().await;
    let server = cluster.server();
    let mut certified = request("", LINKS, &[], &json!({}));
    let expires = server.replica.now().wall + Duration::from_hours(1);
    let holder = Holder::User {
        name: "joe".into(),
        signed_at: server.replica.view().revision(),
    };
    certified.extensions_mut().insert(CertificateUser {
        user: UserInfo::admin("joe"),
        expires,
    });
    certified
        .extensions_mut()
        .insert(Credential::new(&*server.api.keyring().identity(), holder));
    let offer = value(send(&cluster, certified).await).await;
    let session = redeem(
        &cluster,
        offer["links"][0]
            .as_str()
            .unwrap()
            .split_once('=')
            .unwrap()
            .1,
    )
    .await
    .unwrap();
    assert_eq!(fetch(&cluster, &session, PODS, &[]).await.status(), 200);
    assert_eq!(
        fetch(
            &cluster,
            &cluster.token(),
            "POST /coracle/v1/users/revoke?name=joe&force=true",
            &[]
        )
        .await
        .status(),
        200
    );
    assert_eq!(fetch(&cluster, &session, PODS, &[]).await.status(), 401);
}
