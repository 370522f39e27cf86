//! Creates the claim of each generic ephemeral volume. The pod owns the claim, so the garbage
//! collector deletes it.

use coracle_api::resources::{PERSISTENT_VOLUME_CLAIM, PERSISTENT_VOLUME_CLAIMS, POD, PODS};
use coracle_api::typed::Pod;
use coracle_api::{Object, ObjectKey, storage};

use crate::object::{controller_key, controller_reference, from_template, warning};
use crate::{Action, Context, Controller, Failure, Outcome, Watch};

/// Returns whether a claim is a pod's generic ephemeral volume. The owner alone does not tell,
/// because a StatefulSet that scales down may hand its claims to their pods too.
pub(super) fn is_ephemeral(claim: &Object) -> bool {
    claim.metadata().controller().is_some_and(|owner| {
        owner.kind == "Pod" && claim.key().name.starts_with(&format!("{}-", owner.name))
    })
}

#[derive(Debug, Default)]
pub(crate) struct EphemeralVolumeController;

impl Controller for EphemeralVolumeController {
    fn name(&self) -> &'static str {
        "ephemeral-volume-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::of_latest(PODS, |_, pod| {
                storage::claims_of(pod)
                    .take(1)
                    .map(|_| pod.key().clone())
                    .collect()
            }),
            Watch::of(PERSISTENT_VOLUME_CLAIMS, |_, claim| {
                Vec::from_iter(controller_key(claim, &PODS, "Pod"))
            }),
        ]
    }

    fn reconcile(&mut self, Context { view, .. }: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some(pod) = view.object(key).filter(|pod| !pod.is_terminating()) else {
            return Outcome::default();
        };
        if storage::claims_of(pod).all(|claim| view.object(&claim).is_some()) {
            return Outcome::default();
        }
        let mut actions = Vec::new();
        for volume in Pod(&pod.value(None)).spec().volumes() {
            let template = volume.ephemeral().volume_claim_template().present();
            let Some((template, name)) = template.zip(storage::claim_name(&key.name, volume))
            else {
                continue;
            };
            let key = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, &key.namespace, &name);
            if view.object(&key).is_none() {
                let mut object = from_template(template.json(), &PERSISTENT_VOLUME_CLAIM, &name);
                object["metadata"]["ownerReferences"] = [controller_reference(pod, &POD)].into();
                actions.push(Action::Create { key, object });
            }
        }
        actions.into()
    }

    fn report(&self, pod: &Object, failure: &Failure) -> Option<Action> {
        let claim = &failure.target.name;
        let message = &failure.status.message;
        let volume = claim.strip_prefix(&*pod.key().name)?.strip_prefix('-')?;
        Some(warning(
            pod,
            "FailedBinding",
            format!("ephemeral volume {volume}: create PVC {claim}: {message}"),
        ))
    }
}
