//! The eviction of a lost member's pods does no harm: it spares the pods that nothing would replace,
//! and it is not hurried while only one node is ready.

use std::collections::BTreeSet;

use coracle_api::cluster::settings::{FEATURE_FAST_FAILOVER, KUBERNETES_TOLERATION};
use coracle_api::resources::{NODES, PERSISTENT_VOLUMES, PODS};
use coracle_api::storage::{attribute, claim_attribute, claims_of};
use coracle_api::typed::{Node, Pod};
use coracle_api::well_known::HOSTNAME_LABEL;
use coracle_api::workload::end::TAINT_EVICTION;
use coracle_api::workload::pod::is_declared;
use coracle_api::workload::taint::UNREACHABLE;
use coracle_api::{Object, ObjectKey};
use coracle_store::{Change, View};
use serde_json::Value;

use super::{Broken, Checked};

#[derive(Debug, Default)]
pub(super) struct Evictions {
    /// The nodes that are down, and during whose outage two others have been ready at once. The
    /// present state would not do, because an eviction commits later than it is decided.
    witnessed: BTreeSet<ObjectKey>,
}

impl Evictions {
    pub(super) fn changed(&mut self, view: &View, changes: &[Change]) -> Checked {
        for change in changes {
            let Some(new) = change.new.as_deref() else {
                continue;
            };
            if new.key().resource == NODES {
                self.follow_nodes(view, new.key());
            } else if new.key().resource == PODS
                && is_evicted(new)
                // A pod that was deleted before gets the same mark when it is given up.
                && !new.is_terminating()
                && !change.old.as_deref().is_some_and(is_evicted)
                && let Some(harm) = self.harm(view, new)
            {
                return Err(Broken {
                    property: "an eviction does no harm",
                    violation: format!("{} is evicted, although {harm}", new.key()),
                });
            }
        }
        Ok(())
    }

    fn follow_nodes(&mut self, view: &View, changed: &ObjectKey) {
        // Some tests have thousands of fake nodes.
        let node = view.typed::<Value>(changed);
        if !node.is_some_and(|node| is_declared(&node, FEATURE_FAST_FAILOVER)) {
            return;
        }
        let is_ready = |key: &ObjectKey| {
            view.typed::<Value>(key)
                .is_some_and(|it| Node(&it).is_ready())
        };
        let keys = view.list(&NODES, None).map(|node| node.key().clone());
        let (ready, down): (Vec<_>, Vec<_>) = keys.partition(is_ready);
        self.witnessed.retain(|node| down.contains(node));
        if ready.len() > 1 {
            self.witnessed.extend(down);
        }
    }

    fn harm(&self, view: &View, object: &Object) -> Option<&'static str> {
        let key = ObjectKey::new(NODES, "", object.attribute("spec.nodeName"));
        let node = view
            .typed::<Value>(&key)
            .filter(|node| is_declared(node, FEATURE_FAST_FAILOVER))?;
        let mut taints = Node(&node).spec().taints();
        let taint = taints.find(|taint| taint.key == UNREACHABLE && taint.effect == "NoExecute")?;
        let value = object.value(None);
        let pod = Pod(&value);
        let Some(owner) = object.metadata().controller() else {
            return Some("it has no controller");
        };
        if owner.kind == "StatefulSet" {
            return Some("its StatefulSet must wait for it to stop");
        }
        if pod.spec().node_selector().get(HOSTNAME_LABEL).is_some() || has_local_claim(view, object)
        {
            return Some("it can run nowhere else");
        }
        let evicted_at = pod
            .status()
            .conditions()
            .of_type("DisruptionTarget")
            .last_transition_time()?;
        let is_early = evicted_at < taint.time_added? + KUBERNETES_TOLERATION;
        let is_isolated = !Node(&node).is_ready() && !self.witnessed.contains(&key);
        (is_early && is_isolated && pod.status().phase() == "Running")
            .then_some("only one node is ready")
    }
}

fn is_evicted(pod: &Object) -> bool {
    str::from_utf8(pod.body()).is_ok_and(|body| body.contains(TAINT_EVICTION))
}

/// Whether the pod runs with a claim that exists only on its node.
fn has_local_claim(view: &View, pod: &Object) -> bool {
    let node = pod.attribute("spec.nodeName");
    pod.attribute("status.phase") == "Running"
        && claims_of(pod).any(|claim| {
            view.indexed(
                &PERSISTENT_VOLUMES,
                attribute::CLAIM,
                &claim_attribute(&claim),
            )
            .any(|volume| volume.attribute(attribute::NODE) == node)
        })
}
