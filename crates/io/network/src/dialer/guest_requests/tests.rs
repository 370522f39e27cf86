//! Tests which requests may take a pooled connection, while the cluster changes.

use std::collections::BTreeSet;

use coracle_api::cluster::settings::FEATURE_FAST_FAILOVER;
use coracle_api::well_known::NODE_STOPPING;
use coracle_api::workload::taint::UNREACHABLE;
use coracle_os::watch;
use coracle_runtime::EndpointConnection;
use coracle_store::View;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;
use crate::dialer::tests::{World, objects};
use crate::testing::{plane, view_of};

const SERVICE: &str = "10.43.0.5";
const POD_A: &str = "10.42.0.0";

/// A guest that pools every connection that it may.
struct Guest {
    plane: Arc<DataPlane>,
    views: watch::Sender<View>,
    pooled: Arc<Mutex<BTreeSet<EndpointKey>>>,
    connections: Vec<Arc<dyn EndpointConnection>>,
}

impl Guest {
    fn new(endpoints: &[(&str, &str)]) -> Self {
        let (views, followed) = watch::channel(view_of(&[]));
        let plane = Arc::new(DataPlane {
            views: followed,
            ..Arc::into_inner(plane(view_of(&[]), World::default(), None)).unwrap()
        });
        let guest = Self {
            plane,
            views,
            pooled: Arc::default(),
            connections: Vec::new(),
        };
        guest.sees(endpoints, &[]);
        guest
    }

    /// Replaces the cluster's objects. Those in `changed` replace their namesakes.
    fn sees(&self, endpoints: &[(&str, &str)], changed: &[Value]) {
        let mut all = objects(endpoints, &[]);
        all.push(json!({"kind": "Node", "metadata": {"name": "there"},
            "spec": {"podCIDR": "10.42.0.0/24"}}));
        all.push(
            json!({"kind": "Pod", "metadata": {"name": "me", "namespace": "shop", "uid": "me"}}),
        );
        all.extend(endpoints.iter().enumerate().map(|(index, (pod, node))| {
            json!({"kind": "Pod", "metadata": {"name": pod, "namespace": "shop", "uid": pod},
                "spec": {"nodeName": node}, "status": {"podIP": format!("10.42.0.{index}")}})
        }));
        all.retain(|old| {
            changed
                .iter()
                .all(|new| new["metadata"]["name"] != old["metadata"]["name"])
        });
        all.extend_from_slice(changed);
        self.views.send_replace(view_of(&all));
    }

    async fn request(&mut self, host: &str) -> String {
        let pooled = Arc::clone(&self.pooled);
        let asked = Arc::<Mutex<String>>::default();
        let pod = Arc::clone(&asked);
        let reserve: ReservePooled = Box::new(move |key| {
            *pod.lock() = key.pod.as_ref().unwrap().1.to_string();
            pooled.lock().contains(key)
        });
        let port = if host == SERVICE { 80 } else { 3000 };
        let to = Destination {
            host: host.into(),
            port,
        };
        match route_request(&self.plane, &"me".into(), &to, &reserve).await {
            Ok(Some(RequestRoute::Reserved(_))) => format!("pooled {}", asked.lock()),
            Ok(Some(RequestRoute::Remote { connection, .. })) => {
                let key = connection.endpoint_key().unwrap().clone();
                self.pooled.lock().insert(key);
                self.connections.push(connection);
                format!("new {}", asked.lock())
            }
            Ok(Some(RequestRoute::Other(connection))) => {
                assert!(!connection.is_reusable);
                "not pooled".into()
            }
            Ok(None) => "not pooled".into(),
            Err(error) => error.message,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_request_is_balanced_and_counted_and_only_other_members_pods_are_pooled() {
    let mut guest = Guest::new(&[("c", "here"), ("a", "there"), ("b", "there")]);
    for expected in [
        "new a",
        "new b",
        "not pooled",
        "pooled a",
        "pooled b",
        "not pooled",
    ] {
        assert_eq!(guest.request(SERVICE).await, expected);
    }
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    let traffic = &guest.plane.traffic.report()[0];
    assert_eq!(traffic.callers[0].connections, 6);
    assert!(!traffic.idle.is_zero(), "it holds up no scale to zero");
}

#[tokio::test(start_paused = true)]
async fn a_new_policy_applies_to_the_next_request() {
    let policy = json!({"kind": "NetworkPolicy", "metadata": {"name": "none", "namespace": "shop"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"]}});
    for host in [SERVICE, POD_A] {
        let mut guest = Guest::new(&[("a", "there")]);
        assert_eq!(guest.request(host).await, "new a");
        assert_eq!(guest.request(host).await, "pooled a");
        guest.sees(&[("a", "there")], std::slice::from_ref(&policy));
        let refusal = guest.request(host).await;
        assert!(refusal.contains("connection refused"), "{refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_pod_at_an_old_address_gets_a_new_connection() {
    for host in [SERVICE, POD_A] {
        let mut guest = Guest::new(&[("a", "there")]);
        assert_eq!(guest.request(host).await, "new a");
        let mut guest = Guest {
            pooled: guest.pooled,
            ..Guest::new(&[("b", "there")])
        };
        assert_eq!(guest.request(host).await, "new b");
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_pooled_for_a_pod_that_is_deleted_or_whose_node_stops() {
    let deleted = json!({"kind": "Pod", "metadata": {
        "name": "a", "namespace": "shop", "uid": "a", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
    let ready = json!({"type": "Ready", "status": "True", "reason": NODE_STOPPING});
    let stopping =
        json!({"kind": "Node", "metadata": {"name": "there"}, "status": {"conditions": [ready]}});
    for changed in [deleted, stopping] {
        let mut guest = Guest::new(&[("a", "there")]);
        assert_eq!(guest.request(SERVICE).await, "new a");
        assert!(!guest.connections[0].is_ending());
        guest.sees(&[("a", "there")], &[changed]);
        assert!(guest.connections[0].is_ending());
        assert_eq!(guest.request(SERVICE).await, "not pooled");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_to_a_suspect_node_dials() {
    let taint = json!({"key": UNREACHABLE, "effect": "NoSchedule"});
    let suspect = json!({"kind": "Node", "metadata": {"name": "there"},
        "spec": {"podCIDR": "10.42.0.0/24", "taints": [taint]},
        "status": {"declaredFeatures": [FEATURE_FAST_FAILOVER]}});
    for host in [SERVICE, POD_A] {
        let mut guest = Guest::new(&[("a", "there")]);
        guest.request(host).await;
        guest.sees(&[("a", "there")], std::slice::from_ref(&suspect));
        guest.request(host).await;
        assert_eq!(guest.connections.len(), 2);
    }
}
