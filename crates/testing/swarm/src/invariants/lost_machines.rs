//! After a removal, a recovery or a restore, the Nodes and pods of the lost machines go away, and
//! every workload runs again on the other machines.
//!
//! Both properties hold only after some time, so the swarm repeats the checks until a deadline.

use std::collections::BTreeMap;

use coracle_api::resources::{NODES, PODS};
use coracle_store::View;

use super::workloads::unfinished;
use super::{Broken, Checked};
use crate::render;

/// The number of running containers on each machine that still belongs to the cluster, by name.
pub(crate) type Containers = BTreeMap<String, usize>;

/// Checks that no Node or pod belongs to any other machine.
pub(crate) fn check_gone(view: &View, machines: &Containers) -> Checked {
    let is_lost = |node: &str| !node.is_empty() && !machines.contains_key(node);
    let mut nodes = view.list(&NODES, None);
    let mut pods = view.list(&PODS, None);
    let left = nodes
        .find(|node| is_lost(&node.key().name))
        .or_else(|| pods.find(|pod| is_lost(pod.attribute("spec.nodeName"))));
    left.map_or(Ok(()), |object| {
        Err(Broken {
            property: "a lost machine's Node and pods go away",
            violation: format!("{} is still there", object.key()),
        })
    })
}

/// Checks that every workload has its ready pods, and that the runtimes agree. Each pod must have
/// one container.
pub(crate) fn check_workloads_run(view: &View, machines: &Containers) -> Checked {
    let broken = |violation| {
        Err(Broken {
            property: "every workload runs again",
            violation,
        })
    };
    if let Some(object) = unfinished(view, view.time()) {
        return broken(format!("this object is not at rest: {object}"));
    }
    if !render::is_converged(view) {
        return broken("a Deployment lacks pods".to_owned());
    }
    for (node, containers) in machines {
        let pods = view.indexed(&PODS, "spec.nodeName", node).count();
        if pods != *containers {
            return broken(format!(
                "{node} has {pods} pods and {containers} containers"
            ));
        }
    }
    Ok(())
}
