//! Decides which Compose services each node must hold back while the whole cluster stops.
//!
//! A node orders its own pods, but neither sees those of other nodes nor reports the exits of its
//! own in the cluster's state. So the member that stops the cluster keeps track:
//!
//! 1. It takes from its view what the pods of each node depend on.
//! 2. Before the stop and during it, it tells each node which services the others still need.
//! 3. Each node answers with what its own remaining pods need.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::annotations::compose::{DEPENDENCIES_MAX, PROJECT_LABEL, ServiceName};
use coracle_api::resources::PODS;
use coracle_api::typed::Pod;
use coracle_store::View;

type Services = BTreeSet<ServiceName>;

/// The dependencies between the nodes of a cluster that is stopping.
#[derive(Debug, Default)]
pub(super) struct StopOrder {
    nodes: BTreeMap<String, NodeServices>,
}

#[derive(Debug, Default)]
struct NodeServices {
    /// The services that have a pod on the node.
    provided: Services,
    /// The services that its remaining pods depend on.
    needed: Services,
}

impl StopOrder {
    pub(super) fn new(view: &View) -> Self {
        let pods: Vec<_> = view
            .list(&PODS, None)
            .filter(|pod| pod.metadata().labels.contains_key(PROJECT_LABEL))
            .map(|pod| pod.value(None))
            .collect();
        Self::of(pods.iter().map(Pod))
    }

    fn of<'a>(pods: impl Iterator<Item = Pod<'a>>) -> Self {
        let mut nodes = BTreeMap::<String, NodeServices>::new();
        let mut graph = BTreeMap::<ServiceName, Services>::new();
        for pod in pods.filter(|pod| !pod.is_terminal()) {
            let name = pod.spec().node_name();
            let Some(service) = ServiceName::of(pod).filter(|_| !name.is_empty()) else {
                continue;
            };
            let dependencies = ServiceName::dependencies_of(pod);
            let node = nodes.entry(name.to_owned()).or_default();
            node.provided.insert(service.clone());
            node.needed.extend(dependencies.iter().cloned());
            graph.entry(service).or_default().extend(dependencies);
        }
        let unordered = behind_cycles(graph);
        for node in nodes.values_mut() {
            node.provided.retain(|it| !unordered.contains(it));
        }
        Self { nodes }
    }

    /// Whether a node has pods that wait for another node's, or that another node's wait for.
    pub(super) fn involves(&self, node: &str) -> bool {
        let is_awaited = |own: &NodeServices| {
            let mut others = self.beside(node);
            others.any(|other| !other.provided.is_disjoint(&own.needed))
        };
        !self.held_on(node).is_empty() || self.nodes.get(node).is_some_and(is_awaited)
    }

    /// Returns the services of a node that pods on other nodes still need.
    pub(super) fn held_on(&self, node: &str) -> Vec<ServiceName> {
        let provided = self.nodes.get(node).into_iter().flat_map(|it| &it.provided);
        provided
            .filter(|service| self.beside(node).any(|it| it.needed.contains(*service)))
            .cloned()
            .collect()
    }

    /// Records what the remaining pods of a node need. That can only become less, so a worker cannot
    /// hold up a service that none of its pods depends on.
    pub(super) fn report(&mut self, node: &str, needed: &[ServiceName]) {
        if let Some(own) = self.nodes.get_mut(node) {
            own.needed.retain(|service| needed.contains(service));
        }
    }

    fn beside<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a NodeServices> {
        let others = self.nodes.iter().filter(move |(name, _)| *name != node);
        others.map(|(_, services)| services)
    }
}

/// Returns the services that would never get their turn, because they or their dependents are in a
/// cycle. `graph` has the dependencies of each service.
fn behind_cycles(mut graph: BTreeMap<ServiceName, Services>) -> Services {
    // A pod also names its indirect dependencies, so no valid chain is longer.
    for _ in 0..=DEPENDENCIES_MAX {
        let needed: Services = graph.values().flatten().cloned().collect();
        let before = graph.len();
        graph.retain(|service, _| needed.contains(service));
        if graph.len() == before {
            break;
        }
    }
    graph.into_keys().collect()
}

#[cfg(test)]
mod tests {
    use coracle_api::annotations::compose::{DEPENDS_ON, SERVICE_LABEL};
    use serde_json::{Value, json};

    use super::*;

    fn pod(service: &str, node: &str, dependencies: &str) -> Value {
        let labels = json!({PROJECT_LABEL: "shop", SERVICE_LABEL: service});
        let metadata = json!({"labels": labels, "annotations": {DEPENDS_ON: dependencies}});
        json!({"metadata": metadata, "spec": {"nodeName": node}})
    }

    fn services(names: &str) -> Vec<ServiceName> {
        ServiceName::dependencies_of(Pod(&pod("", "", names)))
    }

    #[test]
    fn a_service_is_held_until_its_dependents_on_all_other_nodes_have_exited() {
        let pods = [
            pod("db", "a", ""),
            pod("api", "b", "db"),
            pod("web", "c", "api,db"),
            pod("mail", "d", ""),
        ];
        let mut order = StopOrder::of(pods.iter().map(Pod));
        let involved = ["a", "b", "c", "d"].map(|node| order.involves(node));
        assert_eq!(involved, [true, true, true, false]);
        assert_eq!(order.held_on("b"), services("api"));

        order.report("c", &[]);
        assert_eq!(order.held_on("b"), services(""));
        assert_eq!(order.held_on("a"), services("db"));
        order.report("b", &services("mail"));
        assert_eq!(order.held_on("a"), services(""));
        assert_eq!(order.held_on("d"), services(""));
    }

    #[test]
    fn services_in_a_cycle_are_not_held() {
        let pods = [pod("x", "a", "y"), pod("y", "b", "x")];
        let order = StopOrder::of(pods.iter().map(Pod));
        assert!(!order.involves("a") && !order.involves("b"));
    }
}
