//! The claims of a StatefulSet, named `TEMPLATE-SET-ORDINAL`.
//!
//! The controller never deletes a claim. It sets the claim's owner according to the retention
//! policy, and leaves the deletion to the garbage collector.

use coracle_api::resources::{
    PERSISTENT_VOLUME_CLAIM, PERSISTENT_VOLUME_CLAIMS, POD, STATEFUL_SET,
};
use coracle_api::typed::{List, PersistentVolumeClaim, StringMap, Volume};
use coracle_api::{Gvk, Object, ObjectKey, OwnerReference};
use coracle_store::View;
use serde_json::{Value, json};

use super::{Ordinals, set_named, split};
use crate::Action;
use crate::cleanup::garbage_collector::is_garbage;
use crate::object::{controller_reference, from_template, owner_references, patch};

/// Returns the sets that a claim may belong to. There can be several, because template names and
/// set names may both contain dashes.
pub(super) fn sets_of(view: &View, claim: &Object) -> Vec<ObjectKey> {
    let Some((stem, _)) = split(claim.key()) else {
        return Vec::new();
    };
    stem.match_indices('-')
        .filter_map(|(at, _)| set_named(view, &claim.key().namespace, &stem[at + 1..]))
        .collect()
}

impl Ordinals<'_> {
    fn templates(&self) -> List<'_, PersistentVolumeClaim<'_>> {
        self.spec.volume_claim_templates()
    }

    fn has_template(&self, name: &str) -> bool {
        self.templates()
            .any(|template| template.metadata().name() == name)
    }

    /// Each template with the key of its claim.
    pub(super) fn claims(
        &self,
        ordinal: i64,
    ) -> impl Iterator<Item = (PersistentVolumeClaim<'_>, ObjectKey)> {
        let set = self.round.set.object.key();
        self.templates().map(move |template| {
            let name = format!("{}-{}-{ordinal}", template.metadata().name(), set.name);
            (
                template,
                ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, &set.namespace, &name),
            )
        })
    }

    /// Returns a pod's volumes. A claim replaces any volume with the same name as its template.
    pub(super) fn volumes(&self, of_template: List<'_, Volume<'_>>, ordinal: i64) -> Value {
        let claimed = self.claims(ordinal).map(|(template, key)| {
            json!({"name": template.metadata().name(), "persistentVolumeClaim": {"claimName": &*key.name}})
        });
        let others = of_template.filter(|volume| !self.has_template(volume.name()));
        claimed
            .chain(others.map(|volume| volume.json().clone()))
            .collect()
    }

    pub(super) fn missing_claims(&self, ordinal: i64) -> impl Iterator<Item = Action> {
        let missing = self
            .claims(ordinal)
            .filter(|(_, key)| self.round.context.view.object(key).is_none());
        missing.map(move |(template, key)| {
            let mut object = from_template(template.json(), &PERSISTENT_VOLUME_CLAIM, &key.name);
            for (name, value) in StringMap(&self.spec.selector()["matchLabels"]).entries() {
                object["metadata"]["labels"][name] = value.into();
            }
            if let Some((owner, gvk)) = self.owner(ordinal) {
                object["metadata"]["ownerReferences"] = json!([controller_reference(owner, &gvk)]);
            }
            Action::Create { key, object }
        })
    }

    /// Returns a claim of this ordinal that is being deleted or has lost its owners. A new pod must
    /// not write to a volume that is about to be deleted.
    pub(super) fn terminating_claim(&self, ordinal: i64) -> Option<ObjectKey> {
        let view = self.round.context.view;
        self.claims(ordinal).map(|(_, key)| key).find(|key| {
            view.object(key)
                .is_some_and(|claim| claim.is_terminating() || is_garbage(view, claim))
        })
    }

    /// Returns the object that should own an ordinal's claims, so that they are deleted with it.
    fn owner(&self, ordinal: i64) -> Option<(&Object, Gvk)> {
        let policy = self.spec.persistent_volume_claim_retention_policy();
        match self.pods.get(&ordinal) {
            Some(entry) if policy.when_scaled() == "Delete" && !self.range.contains(&ordinal) => {
                Some((&*entry.object, POD))
            }
            _ => {
                (policy.when_deleted() == "Delete").then_some((self.round.set.object, STATEFUL_SET))
            }
        }
    }

    /// Brings the owners of the claims in line with the retention policy.
    pub(super) fn retain_claims(&self) -> impl Iterator<Item = Action> {
        let namespace = &self.round.set.object.key().namespace;
        let claims = self
            .round
            .context
            .view
            .list(&PERSISTENT_VOLUME_CLAIMS, Some(namespace));
        claims
            .take_while(|_| !self.templates().is_empty())
            .filter_map(|claim| self.retain(claim))
    }

    /// Whether the claims of an ordinal have the owners that the retention policy asks for.
    pub(super) fn has_right_owners(&self, ordinal: i64) -> bool {
        let view = self.round.context.view;
        self.claims(ordinal)
            .filter_map(|(_, key)| view.object(&key))
            .all(|claim| self.retain(claim).is_none())
    }

    fn retain(&self, claim: &Object) -> Option<Action> {
        let set = self.round.set.object;
        let (stem, ordinal) = split(claim.key())?;
        stem.strip_suffix(&*set.key().name)?
            .strip_suffix('-')
            .filter(|name| self.has_template(name))?;
        let pod = self.pods.get(&ordinal);
        let own = [
            set.metadata().uid.as_ref(),
            pod.and_then(|entry| entry.uid()),
        ];
        let is_own = |reference: &OwnerReference| own.contains(&Some(&reference.uid));
        let present = claim.metadata().controller();
        let desired = self.owner(ordinal);
        // Leave a claim alone if another controller owns it, or if it has no owner and no pod of
        // the set uses it.
        if !present.map_or(pod.is_some(), is_own)
            || present.map(|owner| &owner.uid)
                == desired
                    .as_ref()
                    .and_then(|(owner, _)| owner.metadata().uid.as_ref())
        {
            return None;
        }
        let desired = desired.map(|(owner, gvk)| controller_reference(owner, &gvk));
        let references = owner_references(claim, |reference| !is_own(reference), desired);
        Some(patch(
            claim,
            None,
            json!({"metadata": {"ownerReferences": references}}),
        ))
    }
}
