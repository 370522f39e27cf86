//! Why a node runs no pods.

use serde_json::Value;

use crate::finding::Finding;
use crate::value::{condition, items, message, name, text, word};
use crate::{Sight, relative};

/// The conditions that are a fault while they are true, each with its remedy.
const FAULTS: [(&str, &str); 4] = [
    ("MemoryPressure", "Give the pods memory requests and limits, stop other programs, or add memory."),
    (
        "DiskPressure",
        "Free space on the disks of the data directory and of Docker Engine: unused claims, images, other files.",
    ),
    ("PIDPressure", "Stop the programs with the most processes, or raise the limit of the kernel or the cgroup."),
    ("NetworkUnavailable", "Check the program that sets this condition."),
];

/// The faults of a node that keep new pods away.
pub(crate) fn fault(node: &Value) -> Option<Finding> {
    let faults: Vec<_> = FAULTS.into_iter().filter(|(fault, _)| condition(node, fault)["status"] == "True").collect();
    let told: Vec<_> =
        faults.iter().map(|(fault, _)| format!("{fault}: {}", message(condition(node, fault)))).collect();
    let mut finding = Finding::failing(format!("Node {} reports {}.", name(node), told.join("; and ")));
    if faults.first()?.0.ends_with("Pressure") {
        finding = finding
            .detail("The node evicts pods, and its taint keeps new ones away until five minutes after the shortage.")
            .detail("The option --eviction-hard of `coracle up` sets the thresholds.");
    }
    Some(faults.into_iter().fold(finding, |finding, (_, remedy)| finding.advise(remedy)))
}

/// The fault that stops all pods of a node. `node` is null where the caller may not read it.
pub(crate) fn outage(sight: &Sight<'_>, name: &str, node: &Value) -> Option<Finding> {
    let ready = condition(node, "Ready");
    let transition = ready["lastTransitionTime"].as_str().filter(|_| ready["status"] != "True");
    // The members notice a loss long before the node's grace period ends.
    let (finding, since) = if let Some(member) = sight.away(name) {
        let finding = Finding::failing(format!("Node {name} is lost: its member does not answer."))
            .run(format!("Check the power and network of {name}, and start the member there."), "coracle up")
            .run(
                "If the machine is gone for good, remove the member.",
                format!("coracle members remove {}", member.id),
            );
        (finding, member.away_since.as_deref().or(transition))
    } else if ready["status"] == "Unknown" {
        let finding = Finding::failing(format!("Node {name} is lost: it sends no heartbeats."));
        (finding.run("Check its machine and its member.", "coracle status"), transition)
    } else if ready["status"] == "False" {
        (Finding::failing(format!("Node {name} is not ready: {}.", message(ready))), transition)
    } else {
        return None;
    };
    let since = since.map(|since| format!("The cluster noticed it {}.", relative(since, &sight.now.rfc3339())));
    let finding = since.into_iter().fold(finding, Finding::detail);
    Some(finding.detail("The cluster evicts its pods when their tolerations end; `coracle settings` shows the times."))
}

pub(crate) fn find(sight: &Sight<'_>, node: &Value) -> Finding {
    let name = name(node);
    if let Some(finding) = outage(sight, name, node).or_else(|| fault(node)) {
        return finding;
    }
    if condition(node, "Ready").is_null() {
        return Finding::waiting(format!("Node {name} has not reported its status yet."));
    }
    if node["spec"]["unschedulable"] == true {
        return Finding::waiting(format!("Node {name} is cordoned and takes no new pods."))
            .run("Open it again.", format!("kubectl uncordon {}", word(name)));
    }
    let mut finding = Finding::healthy(format!("Node {name} is ready."));
    // A machine without Docker Engine is a usual node.
    let runtime = condition(node, "ContainerRuntimeUnhealthy");
    if runtime["status"] == "True" {
        finding = finding.detail(format!("It runs WebAssembly only: {}.", message(runtime)));
    }
    let taints: Vec<&str> = items(&node["spec"]["taints"]).map(|taint| text(&taint["key"])).collect();
    if taints.is_empty() { finding } else { finding.detail(format!("It has the taints {}.", taints.join(", "))) }
}
