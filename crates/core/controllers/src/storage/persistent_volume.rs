//! Binds claims to volumes, provisions and reclaims local and replicated volumes, and removes the
//! protection finalizers.
//!
//! A binding writes the volume first, at the revision that was read, so two claims can never get
//! the same volume. Each node manages the directories of its local volumes, and holds a volume with
//! a finalizer until its directory is deleted.

mod claim;
mod provision;
mod volume;

use std::sync::Arc;

use coracle_api::resources::{
    NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES,
};
use coracle_api::storage::{self, PROVISIONED_BY, attribute};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_api::{Object, ObjectKey};
use coracle_base::LookupMap;
use coracle_store::View;

use super::scope::{DATABASE_PREFIX, WORKLOADS};
use crate::object::{read, warning};
use crate::{Action, Context, Controller, Failure, Outcome, Verb, Watch};

/// The controller of PersistentVolumeClaims and PersistentVolumes.
#[derive(Debug, Default)]
pub(crate) struct PersistentVolumeController {
    /// The last Events of each waiting object, so that they are not repeated on every change to a
    /// node or class.
    reported: LookupMap<ObjectKey, Vec<Action>>,
}

impl Controller for PersistentVolumeController {
    fn name(&self) -> &'static str {
        "persistentvolume-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        let mut watches = vec![
            Watch::of(PERSISTENT_VOLUME_CLAIMS, |view, claim| {
                let volumes = view.indexed(
                    &PERSISTENT_VOLUMES,
                    attribute::CLAIM,
                    &storage::claim_attribute(claim.key()),
                );
                keys(volumes).chain([claim.key().clone()]).collect()
            }),
            Watch::of(PERSISTENT_VOLUMES, |view, volume| {
                let mut woken = storage::claim_of(volume)
                    .map_or_else(|| claims_naming(view, ""), |claim| vec![claim]);
                woken.extend(claims_naming(view, &volume.key().name));
                woken.push(volume.key().clone());
                woken
            }),
            Watch::of(STORAGE_CLASSES, |view, _| claims_naming(view, "")),
            Watch::of_latest(PODS, |view, pod| {
                let databases = deleted_databases(view, &pod.key().namespace);
                let volumes = storage::claims_of(pod).flat_map(|it| former_volumes(view, &it));
                let claims = storage::claims_of(pod).chain(databases);
                claims.chain(volumes).collect()
            }),
            Watch::of(NODES, |view, node| {
                let volumes = view.indexed(&PERSISTENT_VOLUMES, attribute::NODE, &node.key().name);
                keys(volumes).chain(claims_naming(view, "")).collect()
            }),
        ];
        watches.extend(WORKLOADS.map(|resource| {
            Watch::of_latest(resource, |view, workload| {
                deleted_databases(view, &workload.key().namespace).collect()
            })
        }));
        watches
    }

    fn reconcile(&mut self, Context { view, now, .. }: Context<'_>, key: &ObjectKey) -> Outcome {
        let before = self.reported.remove(key);
        let Some((object, value)) = read(view, key) else {
            return Outcome::default();
        };
        let actions = if key.resource == PERSISTENT_VOLUMES {
            volume::reconcile(view, &object, PersistentVolume(&value))
        } else {
            claim::reconcile(view, &object, PersistentVolumeClaim(&value), now.wall)
        };
        if !actions.is_empty() && actions.iter().all(|action| action.verb() == Verb::Event) {
            self.reported.insert(key.clone(), actions.clone());
        }
        if before.as_ref() == Some(&actions) {
            Outcome::default()
        } else {
            actions.into()
        }
    }

    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        let ObjectKey {
            namespace, name, ..
        } = object.key();
        let reason = &failure.status.message;
        match failure.verb {
            Verb::Create => {
                let message = format!(
                    "Error creating provisioned PV object for claim {namespace}/{name}: {reason}"
                );
                Some(warning(object, "ProvisioningFailed", message))
            }
            Verb::Delete => Some(warning(object, "VolumeFailedDelete", reason)),
            _ => failure.warning(object),
        }
    }
}

fn keys<'a>(objects: impl Iterator<Item = &'a Arc<Object>>) -> impl Iterator<Item = ObjectKey> {
    objects.map(|object| object.key().clone())
}

/// Returns the claims with this `spec.volumeName`. An empty name selects the unbound ones.
fn claims_naming(view: &View, volume: &str) -> Vec<ObjectKey> {
    keys(view.indexed(&PERSISTENT_VOLUME_CLAIMS, attribute::VOLUME, volume)).collect()
}

/// Returns the volumes that belonged to an earlier claim with this name.
fn former_volumes(view: &View, claim: &ObjectKey) -> Vec<ObjectKey> {
    let present = view.object(claim).map(|it| it.attribute(attribute::VOLUME));
    let name = storage::claim_attribute(claim);
    keys(view.indexed(&PERSISTENT_VOLUMES, attribute::CLAIM, &name))
        .filter(|volume| present != Some(&*volume.name))
        .collect()
}

/// Returns the database claims that are being deleted. Any pod may be keeping such a claim, because
/// a pod opens a database without naming its claim in the spec.
fn deleted_databases(view: &View, namespace: &str) -> impl Iterator<Item = ObjectKey> {
    // This runs for each change to a pod, so it skips the claims with other names.
    let claims = view
        .list_after(
            &PERSISTENT_VOLUME_CLAIMS,
            Some(namespace),
            namespace,
            DATABASE_PREFIX,
        )
        .take_while(|claim| claim.key().name.starts_with(DATABASE_PREFIX));
    keys(claims.filter(|claim| claim.is_terminating()))
}

pub(super) fn uses(pod: &Object, claim: &ObjectKey) -> bool {
    storage::claims_of(pod).any(|key| key == *claim)
}
