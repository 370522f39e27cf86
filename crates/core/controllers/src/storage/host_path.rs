//! Keeps the [record](host_path) of the nodes on which a workload has written to a `hostPath`.

use std::collections::BTreeSet;

use coracle_api::resources::{
    CRON_JOBS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
};
use coracle_api::storage::host_path::{self, NODES_ANNOTATION};
use coracle_api::{GroupResource, Object, ObjectKey};
use coracle_store::View;
use serde_json::json;

use crate::mobility::is_active;
use crate::node::{is_member_node, node_key};
use crate::object::patch;
use crate::relocation::{pods_of, replicas_of};
use crate::{Context, Controller, Outcome, Watch};

const WORKLOADS: [GroupResource; 6] = [
    CRON_JOBS,
    DEPLOYMENTS,
    JOBS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
    STATEFUL_SETS,
];

#[derive(Debug)]
pub(crate) struct HostPathController;

impl Controller for HostPathController {
    fn name(&self) -> &'static str {
        "host-path-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        // A workload that is replaced as a whole loses its record.
        let watched = WORKLOADS.into_iter().chain([PODS]);
        watched
            .map(|resource| Watch::of_latest(resource, workload_key))
            .collect()
    }

    fn reconcile(&mut self, Context { view, .. }: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some(workload) = view.object(key).filter(|it| !it.is_terminating()) else {
            return Outcome::default();
        };
        let has_written = |pod: &&Object| {
            let node = node_key(pod).and_then(|node| view.object(&node));
            node.is_some_and(|node| is_member_node(node))
                && pod.attribute("status.phase") != "Pending"
                && host_path::holds_data(pod)
        };
        let pods = pods_of(view, workload).into_iter();
        let (active, former): (Vec<_>, Vec<_>) =
            pods.filter(has_written).partition(|pod| is_active(pod));
        let node_of = |pod: &&Object| pod.attribute("spec.nodeName").to_owned();
        let recorded = host_path::recorded_nodes(workload);
        let mut nodes: BTreeSet<String> = active.iter().map(node_of).collect();
        // A node is forgotten only when all replicas run without it.
        if active.len() < replicas_of(workload).max(1) {
            nodes.extend(recorded.iter().cloned());
        }
        if nodes.is_empty() {
            nodes.extend(former.iter().map(node_of));
        }
        if nodes == recorded {
            return Outcome::default();
        }
        let names = Vec::from_iter(nodes).join(",");
        let change = json!({"metadata": {"annotations": {NODES_ANNOTATION: names}}});
        vec![patch(workload, None, change)].into()
    }
}

fn workload_key(view: &View, object: &Object) -> Vec<ObjectKey> {
    if !host_path::is_mentioned(object) {
        return Vec::new();
    }
    let key = view.built_in_workload_of(object).key();
    Vec::from_iter(WORKLOADS.contains(&key.resource).then(|| key.clone()))
}
