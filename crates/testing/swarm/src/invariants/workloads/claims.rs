//! A StatefulSet's claim is never deleted while its retention policy keeps it, or while a container
//! uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::resources::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PODS, STATEFUL_SETS};
use coracle_api::{Object, ObjectKey, Uid};
use coracle_store::{Change, View};

use super::{Checked, OneInstance, is_terminating, number, require};

const PROPERTY: &str = "no claim is deleted while it is wanted";

#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The last state of each set, because its policy applies after its deletion.
    sets: BTreeMap<ObjectKey, Arc<Object>>,
    /// The claims that a policy has released at some point. As in Kubernetes, a scale-up may come
    /// too late to save them.
    released: BTreeSet<Option<Uid>>,
}

impl Claims {
    pub(super) fn changed(
        &mut self,
        view: &View,
        changes: &[Change],
        running: &OneInstance,
    ) -> Checked {
        let is_of = |change: &Change, resource| {
            change
                .object()
                .is_some_and(|one| one.key().resource == resource)
        };
        if !changes
            .iter()
            .any(|change| is_of(change, STATEFUL_SETS) || is_of(change, PERSISTENT_VOLUME_CLAIMS))
        {
            return Ok(());
        }
        self.sets.extend(
            view.list(&STATEFUL_SETS, None)
                .map(|set| (set.key().clone(), set.clone())),
        );
        for claim in view.list(&PERSISTENT_VOLUME_CLAIMS, None) {
            if !self.is_wanted(view, claim) {
                self.released.insert(claim.metadata().uid.clone());
            }
        }
        for change in changes
            .iter()
            .filter(|change| is_of(change, PERSISTENT_VOLUME_CLAIMS))
        {
            let Some(claim) = change.object().filter(|claim| is_terminating(claim)) else {
                continue;
            };
            let is_released =
                self.released.contains(&claim.metadata().uid) || !self.is_wanted(view, claim);
            require(is_released, PROPERTY, || {
                format!("the policy of its StatefulSet keeps {}", claim.key())
            })?;
            let uses = |uid: &&Uid| view.by_uid(uid).is_some_and(|pod| is_for(claim, pod));
            let user = running.pods().find(uses).filter(|_| change.new.is_none());
            require(user.is_none(), PROPERTY, || {
                format!("{} went while pod {user:?} runs", claim.key())
            })?;
        }
        Ok(())
    }

    fn is_wanted(&self, view: &View, claim: &Object) -> bool {
        let namespace = &claim.key().namespace;
        let Some((name, ordinal)) = pod_name(claim).and_then(|pod| pod.rsplit_once('-')) else {
            return false;
        };
        let Some(set) = self
            .sets
            .get(&ObjectKey::new(STATEFUL_SETS, namespace, name))
        else {
            return false;
        };
        let stays =
            |object: Option<&Arc<Object>>| object.is_some_and(|object| !is_terminating(object));
        // The claim may belong to an earlier set of this name.
        let owner = claim
            .metadata()
            .controller()
            .filter(|owner| owner.kind == "StatefulSet");
        let uid = owner
            .map(|owner| &owner.uid)
            .or(set.metadata().uid.as_ref());
        let spec = &set.value(None)["spec"];
        let policy = &spec["persistentVolumeClaimRetentionPolicy"];
        let is_in_range = number(&ordinal.into()) < number(&spec["replicas"]);
        stays(view.object(&ObjectKey::new(NAMESPACES, "", namespace)))
            && (policy["whenDeleted"] != "Delete" || stays(uid.and_then(|uid| view.by_uid(uid))))
            && (policy["whenScaled"] != "Delete" || is_in_range)
    }
}

/// Extracts the pod's name from a claim's name, which is `TEMPLATE-POD`. Template names have no
/// dash here.
fn pod_name(claim: &Object) -> Option<&str> {
    claim.key().name.split_once('-').map(|(_, pod)| pod)
}

fn is_for(claim: &Object, pod: &Object) -> bool {
    pod_name(claim)
        .is_some_and(|name| *pod.key() == ObjectKey::new(PODS, &claim.key().namespace, name))
}
