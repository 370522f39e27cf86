//! Predicts how long each workload would be away if one of its machines fell silent.

use std::collections::BTreeMap;

use coracle_api::ObjectKey;
use coracle_api::resources::{DAEMON_SETS, PODS};
use coracle_controllers::mobility::{Takeover, is_active, takeover};
use serde::{Deserialize, Serialize};

use crate::survival::subject;
use crate::{AuthorizedView, WorkloadRisk};

/// Workloads of one namespace whose pods would be replaced in the same way.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct WorkloadFailover {
    /// The namespace of the workloads.
    pub namespace: String,
    /// The kind and name of each workload, such as `deployment/photos`.
    pub subjects: Vec<String>,
    /// Whether a stand-in starts within seconds, beside the pod on the silent machine.
    pub has_stand_in: bool,
    /// How many seconds the machine must be silent before such a pod is replaced. It is `None` for
    /// a workload with a stand-in, and for one whose pods wait for their machine.
    pub patience_seconds: Option<u64>,
}

/// Returns the failovers of the workloads in `namespace`, or in all if it is empty, the quickest
/// first. It leaves out those that `risks` names, and DaemonSets, whose pods belong to their node.
pub(crate) fn failovers(
    view: &AuthorizedView<'_>,
    namespace: &str,
    risks: &[WorkloadRisk],
) -> Vec<WorkloadFailover> {
    let Some(state) = view.for_scheduling() else {
        return Vec::new();
    };
    let scope = Some(namespace).filter(|name| !name.is_empty());
    let mut slowest: BTreeMap<&ObjectKey, Takeover> = BTreeMap::new();
    for pod in state.list(&PODS, scope) {
        let workload = state.workload_of(pod).key();
        let is_bound = !pod.attribute("spec.nodeName").is_empty();
        if is_active(pod) && is_bound && workload.resource != DAEMON_SETS {
            let known = slowest.entry(workload).or_insert(Takeover::StandIn);
            *known = takeover(state, pod).max(*known);
        }
    }

    let mut groups: BTreeMap<(Takeover, &str), Vec<String>> = BTreeMap::new();
    for (workload, takeover) in slowest {
        let subject = subject(workload);
        let is_at_risk = |risk: &WorkloadRisk| {
            *risk.namespace == *workload.namespace && risk.subjects.contains(&subject)
        };
        if !risks.iter().any(is_at_risk) {
            let group = groups.entry((takeover, &workload.namespace));
            group.or_default().push(subject);
        }
    }
    let failover = |((takeover, namespace), subjects): ((Takeover, &str), _)| WorkloadFailover {
        namespace: namespace.to_owned(),
        subjects,
        has_stand_in: takeover == Takeover::StandIn,
        patience_seconds: match takeover {
            Takeover::After(patience) => Some(patience.as_secs()),
            Takeover::StandIn | Takeover::Never => None,
        },
    };
    groups.into_iter().map(failover).collect()
}
