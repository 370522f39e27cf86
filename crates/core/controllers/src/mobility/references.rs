//! Checks that the Secrets and ConfigMaps that a pod's replacement needs still exist.
//!
//! A running pod is not affected when one of them is deleted, but its replacement could not start.

use coracle_api::resources::{CONFIG_MAPS, SECRETS};
use coracle_api::typed::{KeySelector, KeySource, KeyToPath, PodSpec};
use coracle_api::{GroupResource, ObjectKey};
use coracle_scheduler::Stay;
use coracle_store::View;

/// An object that a pod requires, and the keys that it must have.
struct Reference<'a> {
    resource: GroupResource,
    name: &'a str,
    keys: Vec<&'a str>,
}

impl<'a> Reference<'a> {
    fn of_source(resource: GroupResource, source: KeySource<'a>) -> Option<Self> {
        // A Secret volume has `secretName`, and every other source has `name`.
        let names = [source.name(), source.secret_name()];
        let name = names.into_iter().find(|name| !name.is_empty())?;
        (source.optional() != Some(true)).then(|| Self {
            resource,
            name,
            keys: source.items().map(KeyToPath::key).collect(),
        })
    }

    fn of_key(resource: GroupResource, selector: KeySelector<'a>) -> Option<Self> {
        (selector.exists() && selector.optional() != Some(true)).then(|| Self {
            resource,
            name: selector.name(),
            keys: vec![selector.key()],
        })
    }

    fn missing(self, view: &View, namespace: &str) -> Option<Stay> {
        let object = ObjectKey::new(self.resource, namespace, self.name);
        let Some(stored) = view.object(&object) else {
            return Some(Stay::MissingObject(object));
        };
        if self.keys.is_empty() {
            return None;
        }
        let value = stored.value(None);
        let is_absent =
            |key: &&str| value["data"][*key].is_null() && value["binaryData"][*key].is_null();
        let key = self.keys.into_iter().find(is_absent)?.to_owned();
        Some(Stay::MissingKey { object, key })
    }
}

/// Returns the first object, or key of one, that a pod requires and that does not exist.
pub(super) fn first_missing(view: &View, namespace: &str, spec: PodSpec<'_>) -> Option<Stay> {
    let mut references = Vec::new();
    for container in spec.init_and_main_containers() {
        for list in container.env_from() {
            references.extend(Reference::of_source(CONFIG_MAPS, list.config_map_ref()));
            references.extend(Reference::of_source(SECRETS, list.secret_ref()));
        }
        for variable in container.env() {
            let source = variable.value_from();
            references.extend(Reference::of_key(CONFIG_MAPS, source.config_map_key_ref()));
            references.extend(Reference::of_key(SECRETS, source.secret_key_ref()));
        }
    }
    // A node sets up every volume before it starts the pod, even one that no container mounts.
    for volume in spec.volumes() {
        references.extend(Reference::of_source(CONFIG_MAPS, volume.config_map()));
        references.extend(Reference::of_source(SECRETS, volume.secret()));
        for source in volume.projected().sources() {
            references.extend(Reference::of_source(CONFIG_MAPS, source.config_map()));
            references.extend(Reference::of_source(SECRETS, source.secret()));
        }
    }
    let mut references = references.into_iter();
    references.find_map(|reference| reference.missing(view, namespace))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::World;

    #[test]
    fn a_volume_needs_its_object_even_if_no_container_mounts_it() {
        let volume = json!({"name": "settings", "configMap": {"name": "deleted"}});
        let spec = json!({"containers": [{"name": "web"}], "volumes": [volume]});
        let missing = first_missing(&World::new("").view(), "default", PodSpec(&spec));
        assert!(matches!(missing, Some(Stay::MissingObject(_))));
    }
}
