//! Tests connections over a fake data plane. Each pod immediately sends its name and how it was
//! reached.

use std::collections::BTreeSet;

use coracle_runtime::budget::Ledger as _;
use coracle_runtime::{Connecting, Opening, RuntimeCommand, SessionSpec};
use futures_util::FutureExt as _;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use super::lookups::lookup;
use super::*;
use crate::Pods;
use crate::services::SocketWatch;
use crate::testing::{duplex, plane, view_of};

/// The node `here` is local, and `there` belongs to another member. The listed pods refuse
/// connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct World {
    refusing: BTreeSet<String>,
}

impl World {
    fn greet(&self, way: &str, pod: &Uid, port: u16) -> Connecting {
        let greeting = format!("{way} {pod}:{port}");
        let refuses = self.refusing.contains(&pod.to_string());
        Box::pin(async move {
            if refuses {
                return Err(OpenError::refused("connection refused"));
            }
            let (ours, theirs) = duplex(64);
            theirs
                .compat()
                .write_all(greeting.as_bytes())
                .await
                .unwrap();
            Ok(ours)
        })
    }
}

impl Runtime for World {
    fn command(&self, _command: RuntimeCommand) {}

    fn open(&self, spec: StreamSpec) -> Connecting {
        match spec {
            StreamSpec::Port { pod, port, .. } => self.greet("runtime", &pod, port),
            StreamSpec::Datagrams { .. } => panic!("no test sends datagrams"),
        }
    }

    fn session(&self, _spec: SessionSpec) -> Opening {
        panic!("no test opens a session")
    }
}

impl Pods for World {
    fn runtime(&self, node: &str) -> Option<Arc<dyn Runtime>> {
        (node == "here").then(|| Arc::new(self.clone()) as _)
    }

    fn pod_at(&self, _address: IpAddr) -> Option<(String, Uid)> {
        None
    }

    fn address_of(&self, pod: &Uid) -> Option<IpAddr> {
        (*pod == Uid::from("new")).then(|| "10.42.0.7".parse().unwrap())
    }

    fn is_remote(&self, node: &str) -> bool {
        node == "there"
    }

    fn is_unresponsive(&self, _node: &str) -> bool {
        false
    }

    fn dial(&self, to: &PodPort) -> Option<Connecting> {
        (to.node == "there").then(|| self.greet("member", &to.pod, to.port))
    }
}

/// The Service `web` with these endpoints, each a pod and its node; the pods in `ending` are being
/// deleted.
pub(super) fn view(endpoints: &[(&str, &str)], ending: &[&str]) -> View {
    view_of(&objects(endpoints, ending))
}

pub(super) fn objects(endpoints: &[(&str, &str)], ending: &[&str]) -> Vec<serde_json::Value> {
    let endpoint = |(index, (pod, node)): (usize, &(&str, &str))| {
        let address = format!("10.42.0.{index}");
        json!({"addresses": [address], "nodeName": node, "targetRef": {"kind": "Pod", "uid": pod}})
    };
    let endpoints: Vec<_> = endpoints.iter().enumerate().map(endpoint).collect();
    let mut objects = vec![
        json!({"kind": "Service", "metadata": {"name": "web", "namespace": "shop", "uid": "web"}, "spec": {
            "clusterIP": "10.43.0.5", "selector": {"a": "b"}, "ports": [{"name": "http", "port": 80}]}}),
        json!({
            "kind": "EndpointSlice",
            "metadata": {
                "name": "web-1", "namespace": "shop", "uid": "slice", "labels": {"kubernetes.io/service-name": "web"},
                "ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": "web", "uid": "web"}],
            },
            "endpoints": endpoints, "ports": [{"name": "http", "port": 3000}],
        }),
    ];
    objects.extend(ending.iter().map(|pod| {
        json!({"kind": "Pod", "metadata": {
            "name": pod, "namespace": "shop", "uid": pod, "deletionTimestamp": "2026-01-01T00:00:00Z"}})
    }));
    objects
}

pub(super) fn to(namespace: &str, service: &str, port: u16) -> ServicePort {
    let service = ObjectKey::new(SERVICES, namespace, service);
    ServicePort {
        service,
        port,
        protocol: Protocol::Tcp,
        peer: "me".into(),
        via: Via::Anyhow,
        from: End::Node,
        socket: SocketWatch::default(),
    }
}

/// The greeting of the pod behind a new connection to `web`.
async fn reached(plane: &Arc<DataPlane>) -> String {
    match dial_service(plane, to("shop", "web", 80)).await {
        Ok(stream) => {
            let mut said = String::new();
            stream.compat().read_to_string(&mut said).await.unwrap();
            said
        }
        Err(error) => error.message,
    }
}

#[test]
fn a_members_own_ports_lead_to_no_service() {
    let service = json!({"kind": "Service", "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"externalIPs": ["192.0.2.7"], "ports": [{"port": 22}, {"port": 80}, {"port": 6443}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.2"}]}}});
    let plane = plane(view_of(&[service]), World::default(), None);
    for (to, is_service) in [
        ("192.0.2.2:22", false),
        ("192.0.2.2:6443", false),
        ("192.0.2.2:80", true),
        ("192.0.2.7:22", true),
    ] {
        let resolved = resolved(
            &plane,
            [10, 42, 0, 9].into(),
            to.parse().unwrap(),
            Protocol::Tcp,
        );
        assert_eq!(matches!(resolved, Resolved::Service(_)), is_service, "{to}");
    }
}

#[tokio::test]
async fn a_pod_has_its_address_before_its_status_reports_it() {
    let pod = json!({"kind": "Pod", "metadata": {"name": "new", "namespace": "shop", "uid": "new"}, "status": {}});
    let plane = plane(view_of(&[pod]), World::default(), None);
    let told = source(&plane, &End::Pod("new".into()));
    assert_eq!(
        told.map(|address| address.ip().to_string()).as_deref(),
        Some("10.42.0.7")
    );
}

#[tokio::test]
async fn a_connection_to_a_pod_of_a_fake_node_fails_with_that_cause() {
    let node = json!({"kind": "Node", "metadata": {"name": "f", "uid": "f", "annotations": {"kwok.x-k8s.io/node": "fake"}}});
    let plane = plane(view_of(&[node]), World::default(), None);
    for (name, cause) in [
        ("f", "is fake and runs no containers"),
        ("gone", "is not reachable from here"),
    ] {
        let target = PodPort::of(name.into(), "a".into(), 80, Protocol::Tcp);
        let error = dial_local_pod(&plane, &target).await.err().unwrap();
        assert!(error.message.ends_with(cause), "{}", error.message);
    }
}

#[tokio::test]
async fn endpoints_are_balanced_across_nodes() {
    let plane = plane(
        view(&[("a", "here"), ("b", "there")], &[]),
        World::default(),
        None,
    );
    let both = BTreeSet::from([reached(&plane).await, reached(&plane).await]);
    assert_eq!(
        both,
        BTreeSet::from(["runtime a:3000".into(), "member b:3000".into()])
    );
}

#[tokio::test]
async fn another_endpoint_takes_the_connection_that_one_refuses() {
    let refusing = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
    let endpoints = [("a", "here"), ("b", "there"), ("c", "here")];
    let plane = plane(view(&endpoints, &[]), World { refusing }, None);
    for _ in 0..3 {
        assert_eq!(reached(&plane).await, "runtime c:3000");
    }
}

#[tokio::test]
async fn a_pod_that_is_being_deleted_gets_no_connection_of_a_service() {
    let plane = plane(
        view(&[("a", "here"), ("b", "here")], &["a"]),
        World::default(),
        None,
    );
    assert_eq!(
        [reached(&plane).await, reached(&plane).await],
        ["runtime b:3000", "runtime b:3000"]
    );
    let alone = self::plane(view(&[("a", "here")], &["a"]), World::default(), None);
    assert_eq!(
        reached(&alone).await,
        "pod a port 3000: connect: connection refused: the pod is terminating"
    );
}

#[tokio::test(start_paused = true)]
async fn connections_wait_for_a_pod_with_a_claim_that_exits_with_its_node() {
    let with_stopping = |node: &str| {
        let ready = json!({"type": "Ready", "reason": coracle_api::well_known::NODE_STOPPING});
        let features = [coracle_api::cluster::settings::FEATURE_FAST_FAILOVER];
        let claim = json!({"persistentVolumeClaim": {"claimName": "data"}});
        let mut objects = objects(&[("a", node)], &[]);
        objects.extend([
            json!({"kind": "Node", "metadata": {"name": node}, "status": {"conditions": [ready], "declaredFeatures": features}}),
            json!({"kind": "Pod", "metadata": {"name": "a", "namespace": "shop", "uid": "a"}, "spec": {"volumes": [claim]}}),
        ]);
        view_of(&objects)
    };
    let own = plane(with_stopping("here"), World::default(), None);
    assert!(reached(&own).await.ends_with("the pod is terminating"));

    let (_member, views) = coracle_os::watch::channel(with_stopping("there"));
    let refusing = BTreeSet::from(["a".to_owned()]);
    let other = Arc::new(DataPlane {
        views,
        ..Arc::into_inner(plane(view_of(&[]), World { refusing }, None)).unwrap()
    });
    let refusal = reached(&other).await;
    assert!(refusal.ends_with("ready within 60s"), "{refusal}");
}

#[tokio::test]
async fn the_service_of_the_api_server_leads_to_its_socket() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let service = json!({"kind": "Service", "metadata": {"name": "kubernetes", "namespace": "default"}, "spec": {
        "clusterIP": "10.43.0.1", "ports": [{"name": "https", "port": 443}]}});
    let at = |address| {
        plane(
            view_of(std::slice::from_ref(&service)),
            World::default(),
            address,
        )
    };
    let stream = dial_service(
        &at(listener.local_addr().ok()),
        to("default", "kubernetes", 443),
    )
    .await
    .unwrap();
    listener.accept().await.unwrap();
    drop(stream);
    let refused = dial_service(&at(None), to("default", "kubernetes", 443))
        .await
        .err()
        .unwrap();
    assert_eq!(
        refused.message,
        "connection refused: the API server has no socket"
    );
}

#[tokio::test(start_paused = true)]
async fn connections_to_a_stopped_deployment_are_held_in_bounded_number_and_time() {
    let metadata = |uid| json!({"namespace": "shop", "name": "web", "uid": uid, "annotations": {"coracle.dev/scale-to-zero": "5s"}});
    let labels = json!({"app": "web"});
    let view = view_of(&[
        json!({"kind": "Service", "metadata": metadata("s"), "spec": {"clusterIP": "10.43.0.9", "selector": labels, "ports": [{"port": 80}]}}),
        json!({"kind": "Deployment", "metadata": metadata("d"), "spec": {"replicas": 0, "template": {"metadata": {"labels": labels}}}}),
    ]);
    let (_member, views) = coracle_os::watch::channel(view.clone());
    let plane = Arc::new(DataPlane {
        views,
        ..Arc::into_inner(plane(view, World::default(), None)).unwrap()
    });
    let refusal = async |port| {
        let began = Instant::now();
        let error = dial_service(&plane, to("shop", "web", port))
            .await
            .err()
            .unwrap();
        (
            began.elapsed().as_secs(),
            error.message.rsplit(": ").next().unwrap().to_owned(),
        )
    };
    let mut refusals = futures_util::future::join_all((0..1025).map(|_| refusal(80))).await;
    assert_eq!(
        refusals.pop().unwrap(),
        (0, "too many connections wait for a pod".into())
    );
    refusals.push(refusal(80).await);
    refusals.dedup();
    assert_eq!(refusals, [(60, "no pod became ready within 60s".into())]);
    assert_eq!(
        refusal(81).await.0,
        0,
        "a port that the Service lacks is refused at once"
    );
}

#[tokio::test(start_paused = true)]
async fn held_connections_go_on_in_their_order_of_arrival() {
    let metadata = |uid| json!({"namespace": "shop", "name": "web", "uid": uid, "annotations": {"coracle.dev/scale-to-zero": "5s"}});
    let labels = json!({"a": "b"});
    let stopped = view_of(&[
        json!({"kind": "Service", "metadata": metadata("web"), "spec": {"clusterIP": "10.43.0.5", "selector": labels, "ports": [{"port": 80}]}}),
        json!({"kind": "Deployment", "metadata": metadata("d"), "spec": {"replicas": 0, "template": {"metadata": {"labels": labels}}}}),
    ]);
    let (member, views) = coracle_os::watch::channel(stopped.clone());
    let plane = Arc::new(DataPlane {
        views,
        ..Arc::into_inner(plane(stopped, World::default(), None)).unwrap()
    });
    let (connected, mut order) = tokio::sync::mpsc::unbounded_channel();
    for number in 0..20 {
        let plane = Arc::clone(&plane);
        let connected = connected.clone();
        tokio::spawn(async move {
            assert_eq!(reached(&plane).await, "runtime a:3000");
            connected.send(number).unwrap();
        });
        // Paused time advances only when the new connection is held.
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
    drop(connected);
    member.send_replace(view(&[("a", "here")], &[]));
    for number in 0..20 {
        assert_eq!(order.recv().await, Some(number));
    }
}

#[tokio::test]
async fn an_endpoint_slice_does_not_lead_the_node_to_a_metadata_service() {
    let metadata = json!({"name": "web", "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}});
    let view = view_of(&[
        json!({"kind": "Service", "metadata": metadata, "spec": {"clusterIP": "10.43.0.9", "ports": [{"name": "http", "port": 80}]}}),
        json!({"kind": "EndpointSlice", "metadata": metadata, "addressType": "IPv4",
            "ports": [{"name": "http", "port": 80}], "endpoints": [{"addresses": ["100.100.100.200"]}]}),
    ]);
    let to = ServicePort::for_api_server(ObjectKey::new(SERVICES, "shop", "web"), 80);
    let refused = dial_service(&plane(view, World::default(), None), to)
        .await
        .err()
        .unwrap();
    assert!(refused.message.contains("no pod may connect"), "{refused}");
}

#[tokio::test]
async fn an_isolated_cluster_has_no_outside_for_lookups_datagrams_or_http() {
    let plane = Arc::new(DataPlane {
        is_isolated: true,
        ..Arc::into_inner(plane(view_of(&[]), World::default(), None)).unwrap()
    });
    let pod = Uid::from("client");
    let check = |error: String| assert!(error.contains("under virtual time"), "{error}");

    let lookup = resolve(&plane, &pod, "shop.invalid").await;
    check(lookup.unwrap_err().message);
    let outside = SocketAddr::from(([192, 0, 2, 1], 53));
    let datagrams = datagrams_from_pod(&plane, &pod, 6000, outside).await;
    check(datagrams.err().unwrap().message);
    for host in ["shop.invalid", "192.0.2.1"] {
        let to = Destination {
            host: host.to_owned(),
            port: 80,
        };
        let connection = crate::guest_http::connect(&plane, &pod, &to, false).await;
        check(connection.err().unwrap().to_string());
    }
}

#[tokio::test]
async fn abandoned_lookups_count_for_their_namespace_until_the_resolver_answers() {
    let pod =
        |name| json!({"kind": "Pod", "metadata": {"namespace": name, "name": "web", "uid": name}});
    let plane = plane(view_of(&[pod("lab"), pod("shop")]), World::default(), None);
    let lab = End::Pod("lab".into());
    let shop = End::Pod("shop".into());
    // No lookup can finish before this test awaits something.
    for _ in 0..coracle_runtime::LOOKUPS_MAX {
        assert!(
            lookup(&plane, &lab, "localhost", 80)
                .now_or_never()
                .is_none()
        );
    }
    assert_eq!(plane.lookup_threads.report().used, 48);
    assert!(lookup(&plane, &lab, "::1", 80).now_or_never().is_some());

    let mut other = std::pin::pin!(lookup(&plane, &shop, "localhost", 80));
    assert!(other.as_mut().now_or_never().is_none());
    assert_eq!(plane.lookup_threads.report().used, 49);
    assert_eq!(
        other.await.unwrap(),
        lookup(&plane, &lab, "localhost", 80).await.unwrap()
    );
}
