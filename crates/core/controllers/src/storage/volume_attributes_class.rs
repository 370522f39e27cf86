//! Removes the protection finalizer of a deleted VolumeAttributesClass once no volume or claim
//! refers to it.

use coracle_api::resources::{
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, VOLUME_ATTRIBUTES_CLASSES,
};
use coracle_api::typed::{ModifyVolumeStatus, PersistentVolumeClaim};
use coracle_api::well_known::VAC_PROTECTION_FINALIZER;
use coracle_api::{Object, ObjectKey};
use coracle_store::View;

use crate::object::{is_held_by, set_finalizer};
use crate::{Context, Controller, Outcome, Watch};

#[derive(Debug)]
pub(crate) struct VolumeAttributesClassProtection;

impl Controller for VolumeAttributesClassProtection {
    fn name(&self) -> &'static str {
        "volumeattributesclass-protection-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(VOLUME_ATTRIBUTES_CLASSES),
            Watch::of(PERSISTENT_VOLUMES, classes_of),
            Watch::of(PERSISTENT_VOLUME_CLAIMS, classes_of),
        ]
    }

    fn reconcile(&mut self, Context { view, .. }: Context<'_>, key: &ObjectKey) -> Outcome {
        let is_used_by = |resource| {
            view.list(&resource, None)
                .any(|user| classes_of(view, user).contains(key))
        };
        let free = view.object(key).filter(|class| {
            is_held_by(class, VAC_PROTECTION_FINALIZER)
                && !is_used_by(PERSISTENT_VOLUMES)
                && !is_used_by(PERSISTENT_VOLUME_CLAIMS)
        });
        Vec::from_iter(free.map(|class| set_finalizer(class, VAC_PROTECTION_FINALIZER, false)))
            .into()
    }
}

fn classes_of(_view: &View, user: &Object) -> Vec<ObjectKey> {
    let value = user.value(None);
    // A volume also has the first of these fields, so it can be read as a claim here.
    let spec = PersistentVolumeClaim(&value).spec();
    let status = PersistentVolumeClaim(&value).status();
    let target = status
        .modify_volume_status()
        .present()
        .map(ModifyVolumeStatus::target_volume_attributes_class_name);
    let names = [
        spec.volume_attributes_class_name(),
        status.current_volume_attributes_class_name(),
        target,
    ]
    .into_iter()
    .flatten();
    names
        .map(|name| ObjectKey::new(VOLUME_ATTRIBUTES_CLASSES, "", name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Harness;

    #[test]
    fn a_deleted_class_is_removed_with_its_last_claim() {
        let mut h = Harness::new(
            vec![Box::new(VolumeAttributesClassProtection)],
            "pvc/data spec.volumeAttributesClassName=gold",
        );
        h.apply(&format!(
            "vac/gold going=true metadata.finalizers=[{VAC_PROTECTION_FINALIZER:?}]"
        ));
        h.run_until_idle();
        assert_eq!(h.world.names(&VOLUME_ATTRIBUTES_CLASSES), ["gold"]);
        h.world.remove("pvc/data");
        h.run_until_idle();
        assert!(h.world.names(&VOLUME_ATTRIBUTES_CLASSES).is_empty());
    }
}
