//! A hostile worker uses its certificate on the protocol between members.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use coracle::Cluster;
use coracle_api::UserInfo;
use coracle_engine::worker::{Call, Feed};
use coracle_engine::{MemberRecord, PeerMessage, Wants, worker};
use coracle_peers::credentials::CONTROL;
use coracle_peers::{Network, bulk, frame};
use coracle_raft::MemberId;
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueResponse};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::time::Instant;

use super::Internals as _;

const TIMEOUT: Duration = Duration::from_mins(1);

const DESK: MemberId = MemberId(1);

const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {nodeName: desk, containers: [{name: c, image: web}]}}";

/// A full member, and two workers.
async fn start(directory: &tempfile::TempDir) -> [Cluster; 3] {
    let machine = |name| {
        Cluster::builder()
            .nodes(0)
            .name(name)
            .data_dir(directory.path().join(name))
            .listen(([127, 0, 0, 1], 0).into())
    };
    let desk = machine("desk").start().await.unwrap();
    let join = async |name| {
        let token = desk.worker_token(TIMEOUT).await.unwrap();
        machine(name)
            .join(desk.address().unwrap().to_string(), token)
            .worker()
            .start()
            .await
            .unwrap()
    };
    let hostile = join("hostile").await;
    let other = join("other").await;
    hostile.server().replica.read().await.unwrap();
    [desk, hostile, other]
}

fn network(cluster: &Cluster) -> Arc<Network> {
    Arc::clone(cluster.server().api.peers().network().unwrap())
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    let mut looks = tokio::time::interval(Duration::from_millis(20));
    while !holds() {
        assert!(looks.tick().await < began + TIMEOUT, "{what}");
    }
}

#[tokio::test]
async fn the_certificate_of_a_worker_opens_no_route_of_full_members() {
    let directory = tempfile::tempdir().unwrap();
    let [desk, hostile, _other] = start(&directory).await;
    desk.apply(POD).await.unwrap();
    let network = network(&hostile);
    for to in [DESK, MemberId(3)] {
        until("the member is reached", || network.reaches(to)).await;
        for route in [
            "PUT /state",
            "POST /state",
            "POST /call",
            "GET /status",
            "GET /usage",
            "GET /api/v1/secrets",
            "GET /api/v1/namespaces/default/pods/web/log",
            "POST /coracle/v1/shutdown",
            "POST /coracle/v1/images/offer?name=web",
            "GET /coracle/v1/images/contents?name=web&node=desk",
            "GET /coracle/v1/volumes/files?name=data&node=desk",
            "GET /coracle/v1/volumes/kept?node=desk",
            "PUT /coracle/v1/volumes/files?upload=a&offset=0&node=desk",
        ] {
            let (method, path) = route.split_once(' ').unwrap();
            let request = || bulk::request(method.parse().unwrap(), path, Body::empty());
            let plain = network
                .bulk(to)
                .await
                .unwrap()
                .send_request(request())
                .await
                .unwrap();
            let admin = UserInfo::admin("admin");
            let (mut parts, body) = request().into_parts();
            let as_admin = network
                .proxy_request(to, &admin, &mut parts, Body::new(body), ())
                .await
                .unwrap();
            assert_eq!(
                [plain.status(), as_admin.status()],
                [403; 2],
                "{route} at {to:?}"
            );
        }
    }
    let pod = desk
        .server()
        .replica
        .view()
        .list(&coracle_api::resources::PODS, None)
        .next()
        .cloned()
        .unwrap();
    let call = Call::KeyValue(
        pod.metadata().uid.clone().unwrap(),
        String::new(),
        KeyValueCall::Open,
    );
    let answer: Result<KeyValueResponse, _> = hostile.server().replica.call(call).await.unwrap();
    assert_eq!(answer, Err(KeyValueError::AccessDenied));
}

#[tokio::test]
async fn a_worker_can_neither_send_a_message_of_the_group_nor_tell_a_member_that_it_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    let [desk, hostile, _other] = start(&directory).await;
    let of_desk = network(&desk);
    let network = network(&hostile);
    let mut stream = network.connect(DESK, CONTROL).await.unwrap();
    frame::greet(
        &mut stream,
        &json!({"protocol": 1, "port": hostile.address().unwrap().port()}),
    )
    .await
    .unwrap();
    let mut outbox = coracle_raft::link::Outbox::default();
    let message = PeerMessage::Removed;
    outbox.push("", message.traffic(), message.encode().into());
    let fragment = outbox.pop(coracle_base::Instant::ZERO).unwrap();
    frame::write_fragment(&mut stream, &fragment).await.unwrap();
    stream.flush().await.unwrap();
    let _ = tokio::time::timeout(
        TIMEOUT,
        tokio::io::copy(&mut stream, &mut tokio::io::sink()),
    )
    .await
    .unwrap();
    assert!(desk.server().replica.status().await.is_some() && !desk.was_removed());

    // The worker now responds to each hello from the desk with "removed".
    until("the worker is reached", || of_desk.reaches(network.me)).await;
    network.peer_table.update(vec![MemberRecord {
        wants: Wants::Removed,
        ..MemberRecord::voter(DESK)
    }]);
    network.peer_table.set_group(vec![network.me]);
    let is_refused = || {
        of_desk
            .failure(network.me)
            .is_some_and(|why| why.contains("refuses"))
    };
    until("the desk is refused", || is_refused() || desk.was_removed()).await;
    assert!(!desk.was_removed());
}

#[tokio::test]
async fn a_worker_learns_which_interfaces_a_pod_may_import_without_the_roles() {
    let desk = Cluster::builder().nodes(0).start().await.unwrap();
    desk.apply(POD).await.unwrap();
    let server = desk.server();
    let mut feed = Feed::new("desk".into(), vec!["a:b/c@1.0.0".into(), "a:b/d".into()]);
    let record = MemberRecord {
        name: "desk".into(),
        ..MemberRecord::voter(DESK)
    };
    server
        .replica
        .propose(record.create(&server.replica.view()).unwrap())
        .await
        .unwrap()
        .unwrap();
    let mut mirror = coracle_store::Store::new(coracle_store::StoreOptions::default());
    let mut granted = || {
        let view = server.replica.view();
        mirror.mirror(
            view.revision(),
            view.time(),
            worker::changes_of(
                &mirror.view(),
                feed.poll(server.api.options(), &view),
                false,
            ),
        );
        let pod = view
            .list(&coracle_api::resources::PODS, None)
            .next()
            .unwrap()
            .metadata()
            .uid
            .clone()
            .unwrap();
        ["a:b/c@1.0.1", "a:b/d"]
            .map(|interface| worker::is_granted(&mirror.view(), &pod, interface))
    };
    assert_eq!(granted(), [false; 2]);
    let grant = "{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: c},
        rules: [{apiGroups: [coracle.dev], resources: [interfaces], verbs: [use], resourceNames: ['a:b/c']}]}";
    let binding = "{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: c},
        roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: c}, subjects: [{kind: ServiceAccount, name: default}]}";
    for manifest in [grant, binding] {
        desk.apply(manifest).await.unwrap();
    }
    assert_eq!(granted(), [true, false]);
}
