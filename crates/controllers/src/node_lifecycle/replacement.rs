//! Decides whether the pods of a lost member would run elsewhere if they were evicted.
//!
//! A machine that is only asleep or cut off still has its pods. Evicting one that gets no working
//! replacement gains nothing, and costs a restart or the pod itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::resources::{NODES, PODS};
use coracle_api::typed::{Container, Job, Pod};
use coracle_api::well_known::HOSTNAME_LABEL;
use coracle_api::workload::pod::is_terminal;
use coracle_api::workload::taint::{Taint, UNREACHABLE, tolerations_of};
use coracle_api::{Fields, Object, ObjectKey, Revision};
use coracle_base::Instant;
use coracle_scheduler::{Forecast, Misfit};
use coracle_store::View;

use crate::Context;
use crate::node::NodeHealth;
use crate::object::value_of;
use crate::storage::replicated_volume::failover::{Obstacle, obstacle_to_replacing};

/// How long a plan is used while the cluster changes. Making one reads all pods.
const PLAN_LIFETIME: Duration = Duration::from_secs(2);

/// Why a pod stays on its lost node.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Tie {
    #[error("It {0}.")]
    NotReplaced(Obstacle),
    #[error("Its controller replaces a pod only after it has stopped.")]
    MustStopFirst,
    #[error("It mounts {0} from that machine.")]
    HostPath(String),
    #[error(transparent)]
    Misfit(Misfit),
}

/// The outcome of replacing all pods of one node, which compete for the room on the others.
#[derive(Debug)]
struct Plan {
    made_at: Instant,
    revision: Revision,
    pods: BTreeSet<ObjectKey>,
    misfits: BTreeMap<ObjectKey, Misfit>,
}

impl Plan {
    fn new(context: Context<'_>, node: &str) -> Self {
        let view = context.view;
        let mut forecast = Forecast::new(view);
        for key in view.list(&NODES, None).map(|node| node.key()) {
            let health = view.typed::<NodeHealth>(key);
            if health.is_some_and(|health| health.has_fast_failover && health.ready != "True") {
                forecast = forecast.without(&key.name);
            }
        }
        let pods: Vec<ObjectKey> = view
            .indexed(&PODS, "spec.nodeName", node)
            .filter(|pod| !pod.is_terminating() && !is_terminal(pod.attribute("status.phase")))
            .filter(|pod| own_tie(view, pod).is_none())
            .map(|pod| pod.key().clone())
            .collect();
        Self {
            made_at: context.now.mono,
            revision: view.revision(),
            pods: pods.iter().cloned().collect(),
            misfits: forecast.replace_all(pods),
        }
    }

    fn is_current(&self, context: Context<'_>) -> bool {
        self.revision == context.view.revision() || context.now.mono < self.made_at + PLAN_LIFETIME
    }
}

/// The recent plans, by node.
#[derive(Debug, Default)]
pub(super) struct Plans(BTreeMap<String, Plan>);

impl Plans {
    /// Returns what keeps a pod on its node, which must be a member's and not ready.
    pub(super) fn tie(&mut self, context: Context<'_>, pod: &Object) -> Option<Tie> {
        if let Some(tie) = own_tie(context.view, pod) {
            return Some(tie);
        }
        let node = pod.attribute("spec.nodeName");
        self.0.retain(|name, plan| {
            plan.is_current(context) && (name != node || plan.pods.contains(pod.key()))
        });
        let entry = self.0.entry(node.to_owned());
        let plan = entry.or_insert_with(|| Plan::new(context, node));
        plan.misfits.get(pod.key()).cloned().map(Tie::Misfit)
    }
}

/// Whether a pod may have served clients or written files.
pub(super) fn has_started(pod: &Object) -> bool {
    pod.attribute("status.phase") != "Pending"
}

/// Returns what keeps a pod on its node, however much room the others have.
fn own_tie(view: &View, pod: &Object) -> Option<Tie> {
    if let Some(obstacle) = obstacle_to_replacing(view, pod) {
        return Some(Tie::NotReplaced(obstacle));
    }
    let owner = pod.metadata().controller()?;
    let must_stop_first = match owner.kind.as_str() {
        "StatefulSet" => true,
        "Job" => {
            let job = value_of(view, view.by_uid(&owner.uid)?)?;
            Job(&job).spec().pod_replacement_policy() == Some("Failed")
        }
        _ => false,
    };
    if must_stop_first {
        return Some(Tie::MustStopFirst);
    }
    needed_host_path(pod)
        .filter(|_| has_started(pod))
        .map(Tie::HostPath)
}

/// Whether a pod tolerates an unreachable node without a time limit.
pub fn is_never_evicted(pod: &Object) -> bool {
    let taint = Taint {
        key: UNREACHABLE.into(),
        effect: "NoExecute".into(),
        ..Taint::default()
    };
    let tolerations = tolerations_of(pod);
    taint.is_tolerated(&tolerations) && taint.toleration_seconds(&tolerations).is_none()
}

/// Returns a path of the machine that a pod writes to or is pinned for. Any other, such as
/// `/etc/localtime`, is expected on every machine.
pub fn needed_host_path(pod: &Object) -> Option<String> {
    let fields = pod.fields(Fields::Only(&[("spec", Fields::All)]));
    let spec = Pod(&fields).spec();
    let is_pinned = spec.node_selector().get(HOSTNAME_LABEL).is_some();
    let is_written = |name: &str| {
        let mut mounts = spec
            .init_and_main_containers()
            .flat_map(Container::volume_mounts);
        mounts.any(|mount| mount.name() == name && !mount.read_only())
    };
    let paths = || spec.volumes().filter(|volume| volume.host_path().exists());
    let written =
        paths().find(|it| it.host_path().r#type() != Some("Socket") && is_written(it.name()));
    let volume = written.or_else(|| paths().next().filter(|_| is_pinned))?;
    Some(volume.host_path().path().to_owned())
}
