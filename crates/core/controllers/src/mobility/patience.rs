//! Decides how long a pod waits for a machine that has fallen silent.
//!
//! The eviction from a lost node and the failover of a claim both end a pod that may still be
//! running, with whatever it has not saved. So both wait for the same time, which `coracle status`
//! predicts.

use std::time::Duration;

use coracle_api::Object;
use coracle_api::cluster::settings::KUBERNETES_TOLERATION;
use coracle_api::resources::NODES;
use coracle_api::typed::{Workload, seconds};
use coracle_api::workload::taint::{Taint, UNREACHABLE, tolerations_of};
use coracle_store::View;

use super::{Occasion, Stay, Subject, reason_to_stay};
use crate::node::NodeHealth;
use crate::object::value_of;

/// How long a pod tolerates a `NoExecute` taint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Toleration {
    /// The pod has only the toleration that the API server adds, so the cluster's settings apply.
    Default,
    /// The pod's author has chosen this time.
    Own(Duration),
    Unlimited,
}

impl Toleration {
    pub(crate) fn of(view: &View, pod: &Object, taint: &Taint) -> Self {
        let tolerations = tolerations_of(pod);
        if !taint.is_tolerated(&tolerations) {
            return Self::Own(Duration::ZERO);
        }
        let Some(time) = taint.toleration_seconds(&tolerations).map(seconds) else {
            return Self::Unlimited;
        };
        // A toleration in the workload's template is the user's choice, even if its time equals the
        // default.
        let owner = pod.metadata().controller();
        let owner = owner.and_then(|owner| value_of(view, view.by_uid(&owner.uid)?));
        let is_in_template = owner.is_some_and(|owner| {
            let mut tolerations = Workload(&owner).spec().template().spec().tolerations();
            tolerations.any(|toleration| toleration.tolerates(taint))
        });
        let defaults = [KUBERNETES_TOLERATION, view.settings().pod_toleration()];
        if defaults.contains(&time) && !is_in_template {
            Self::Default
        } else {
            Self::Own(time)
        }
    }

    pub(super) fn of_lost_node(view: &View, pod: &Object) -> Self {
        let taint = Taint {
            key: UNREACHABLE.into(),
            effect: "NoExecute".into(),
            ..Taint::default()
        };
        Self::of(view, pod, &taint)
    }
}

/// Returns how long a pod's machine must be silent before the pod is replaced, or `None` if the pod
/// waits without a limit.
pub(crate) fn patience(view: &View, pod: &Object) -> Option<Duration> {
    let settings = view.settings();
    match Toleration::of_lost_node(view, pod) {
        Toleration::Default => Some(settings.patience()),
        Toleration::Own(time) => Some(settings.member_grace() + time),
        Toleration::Unlimited => None,
    }
}

/// Whether at most one node besides `lost` is ready. That node may be the one that is cut off, while
/// the pods of the others still serve their clients.
pub(crate) fn is_isolated(view: &View, lost: &str) -> bool {
    let others = view.list(&NODES, None).filter(|it| *it.key().name != *lost);
    let health = others.filter_map(|node| view.typed::<NodeHealth>(node.key()));
    health.filter(|node| node.ready == "True").nth(1).is_none()
}

/// When another pod would take over from one whose machine falls silent, from the soonest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Takeover {
    /// A stand-in starts as soon as the node is suspect.
    StandIn,
    /// The pod is replaced once its machine has been silent for this long.
    After(Duration),
    /// The pod waits for its machine.
    Never,
}

/// Predicts the takeover from a running pod, provided that another node has room for it.
pub fn takeover(view: &View, pod: &Object) -> Takeover {
    if reason_to_stay(view, pod, Occasion::Suspicion).is_none() {
        return Takeover::StandIn;
    }
    let stays = reason_to_stay(view, pod, Occasion::Loss)
        .is_some_and(|reason| !matches!(reason, Stay::LongToleration(_)));
    let Some(patience) = patience(view, pod).filter(|_| !stays) else {
        return Takeover::Never;
    };
    let settings = view.settings();
    let waits_for_witness = settings.pod_toleration_seconds.is_none()
        && Toleration::of_lost_node(view, pod) == Toleration::Default
        && !Subject::new(view, pod).is_fenced()
        && is_isolated(view, pod.attribute("spec.nodeName"));
    Takeover::After(if waits_for_witness {
        settings.member_grace() + KUBERNETES_TOLERATION
    } else {
        patience
    })
}
