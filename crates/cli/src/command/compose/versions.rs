//! Refuses a project during an upgrade. An older node would forward only the listed ports of its
//! Services, and ignore its host names, devices and file owners.

use anyhow::{Result, ensure};
use coracle_api::cluster::settings::FEATURE_FAST_FAILOVER;
use coracle_api::typed::{Node, ObjectList};
use coracle_api::well_known::{CONTROL_PLANE_ROLE, WORKER_ROLE};
use coracle_api::workload::pod::is_declared;
use serde_json::Value;

use crate::connection::Connection;
use crate::terminal::note;

pub(super) async fn check(connection: &Connection) -> Result<()> {
    let Ok(nodes) = connection.get("/api/v1/nodes").await else {
        note(
            "The nodes cannot be listed. If one runs an older Coracle, it ignores parts of this project.",
        );
        return Ok(());
    };
    let older = older_nodes(&nodes);
    ensure!(
        older.is_empty(),
        "these nodes run an older Coracle, which would ignore parts of the project: {}\n\
         Upgrade or remove them first. Nothing was changed.",
        older.join(", ")
    );
    Ok(())
}

fn older_nodes(nodes: &Value) -> Vec<&str> {
    let is_older = |node: &&Value| {
        let has_role = |role: &str| Node(node).metadata().labels().get(role).is_some();
        // The fast failover came with the same version. Fake nodes lack it, but have no role.
        (has_role(CONTROL_PLANE_ROLE) || has_role(WORKER_ROLE))
            && !is_declared(node, FEATURE_FAST_FAILOVER)
    };
    let older = ObjectList(nodes).items().iter().filter(is_older);
    older.map(|node| Node(node).metadata().name()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn older_members_and_workers_are_named_but_fake_nodes_are_not() {
        let node = |name: &str, label: &str, features: &[&str]| json!({"metadata": {"name": name, "labels": {label: ""}}, "status": {"declaredFeatures": features}});
        let nodes = json!({"items": [
            node("upgraded", CONTROL_PLANE_ROLE, &[FEATURE_FAST_FAILOVER]),
            node("member", CONTROL_PLANE_ROLE, &[]),
            node("worker", WORKER_ROLE, &[]),
            node("fake", "other", &[]),
        ]});
        assert_eq!(older_nodes(&nodes), ["member", "worker"]);
    }
}
