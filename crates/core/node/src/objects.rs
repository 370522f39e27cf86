//! The agent's cache of ConfigMaps, Secrets, PersistentVolumeClaims, PersistentVolumes, Services
//! and RuntimeClasses.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_api::resources::{
    CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, RUNTIME_CLASSES, SECRETS, SERVICES,
};
use coracle_api::typed::{AnyObject, ConfigMap, Secret, StringMap};
use coracle_api::{Attributes, Fields, GroupResource, Object, ObjectKey, Revision};
use coracle_base::Collect as _;
use serde_json::Value;

use crate::ObjectCheckpoint;
use crate::spec::pod_spec::non_empty;

/// The fields of a Service that become environment variables.
const SERVICE_ENV_FIELDS: Fields = Fields::Only(&[(
    "spec",
    Fields::Only(&[("clusterIP", Fields::All), ("ports", Fields::All)]),
)]);

/// The objects that pods read, by key. It holds only watched objects, so the API server limits its
/// size.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    by_key: BTreeMap<ObjectKey, Known>,
}

#[derive(Debug)]
struct Known {
    object: Arc<Object>,
    /// The lowest revision that may replace the object.
    floor: Revision,
    /// Decoded on first use and shared, because pods may refer to one object thousands of
    /// times.
    data: OnceLock<Data>,
}

/// A ConfigMap's or a Secret's data: keys with their contents.
pub(crate) type Data = BTreeMap<String, Bytes>;

impl Objects {
    /// Returns whether objects of this resource are cached.
    pub(crate) fn caches(resource: &GroupResource) -> bool {
        [
            CONFIG_MAPS,
            PERSISTENT_VOLUME_CLAIMS,
            PERSISTENT_VOLUMES,
            RUNTIME_CLASSES,
            SECRETS,
            SERVICES,
        ]
        .contains(resource)
    }

    /// Stores an object, unless a newer revision is already cached.
    pub(crate) fn insert(&mut self, object: Arc<Object>) {
        let known = self.by_key.get(object.key());
        if known.is_none_or(|known| known.floor <= object.revision()) {
            self.by_key.insert(
                object.key().clone(),
                Known {
                    floor: object.revision(),
                    object,
                    data: OnceLock::new(),
                },
            );
        }
    }

    /// Allows older versions to replace the cached objects, because the cluster may have lost the
    /// writes that produced them.
    pub(crate) fn cluster_recovered(&mut self) {
        for known in self.by_key.values_mut() {
            known.floor = Revision::default();
        }
    }

    /// Returns whether exactly this version of the object is cached.
    pub(crate) fn has(&self, object: &Arc<Object>) -> bool {
        self.by_key
            .get(object.key())
            .is_some_and(|known| known.object == *object)
    }

    pub(crate) fn remove(&mut self, key: &ObjectKey) {
        self.by_key.remove(key);
    }

    /// Returns a ConfigMap's data, including `binaryData`.
    pub(crate) fn config_map(&self, namespace: &str, name: &str) -> Option<&Data> {
        let known = self
            .by_key
            .get(&ObjectKey::new(CONFIG_MAPS, namespace, name))?;
        Some(known.data.get_or_init(|| {
            let object = known.object.value(None);
            let texts = ConfigMap(&object)
                .data()
                .entries()
                .map(|(key, text)| (key.into(), Bytes::from(text.to_owned())));
            texts
                .chain(decoded(ConfigMap(&object).binary_data()))
                .collect_map()
        }))
    }

    /// Returns a Secret's decoded data.
    pub(crate) fn secret(&self, namespace: &str, name: &str) -> Option<&Data> {
        let known = self.by_key.get(&ObjectKey::new(SECRETS, namespace, name))?;
        Some(
            known
                .data
                .get_or_init(|| decoded(Secret(&known.object.value(None)).data()).collect_map()),
        )
    }

    /// Returns a Secret's type and decoded data.
    pub(crate) fn secret_of_type(&self, namespace: &str, name: &str) -> Option<(String, &Data)> {
        let object = self
            .by_key
            .get(&ObjectKey::new(SECRETS, namespace, name))?
            .object
            .value(None);
        let kind = non_empty(Secret(&object).r#type())
            .unwrap_or("Opaque")
            .to_owned();
        Some((kind, self.secret(namespace, name)?))
    }

    /// Returns the handler of a RuntimeClass.
    pub(crate) fn runtime_handler(&self, class: &str) -> Option<String> {
        let object = self
            .by_key
            .get(&ObjectKey::new(RUNTIME_CLASSES, "", class))?
            .object
            .value(None);
        object["handler"].as_str().map(str::to_owned)
    }

    /// Returns any cached object as JSON.
    pub(crate) fn value(&self, key: &ObjectKey) -> Option<Value> {
        self.by_key.get(key).map(|known| known.object.value(None))
    }

    /// Returns the cluster IP and ports of a Service.
    pub(crate) fn service(&self, namespace: &str, name: &str) -> Option<Value> {
        self.by_key
            .get(&ObjectKey::new(SERVICES, namespace, name))
            .map(|service| service.object.fields(SERVICE_ENV_FIELDS))
    }

    /// Returns the Services of a namespace with their names, sorted by name.
    pub(crate) fn services<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a str, Value)> {
        self.by_key
            .range(ObjectKey::new(SERVICES, namespace, "")..)
            .take_while(move |(key, _)| key.resource == SERVICES && &*key.namespace == namespace)
            .map(|(key, service)| (&*key.name, service.object.fields(SERVICE_ENV_FIELDS)))
    }

    /// Returns the objects whose keys satisfy `is_needed`, for the checkpoint.
    pub(crate) fn checkpoint(
        &self,
        is_needed: impl Fn(&ObjectKey) -> bool,
    ) -> Vec<ObjectCheckpoint> {
        self.by_key
            .iter()
            .filter(|(key, _)| is_needed(key))
            .map(|(key, Known { object, .. })| ObjectCheckpoint {
                resource: key.resource.clone(),
                object: Arc::new(object.value(None)),
            })
            .collect()
    }

    /// Stores an object from a checkpoint, unless a newer revision is already cached.
    pub(crate) fn restore(&mut self, checkpoint: ObjectCheckpoint) {
        let metadata = AnyObject(&checkpoint.object).metadata();
        let key = ObjectKey::new(
            checkpoint.resource.clone(),
            metadata.namespace(),
            metadata.name(),
        );
        let revision = Revision::parse(metadata.resource_version());
        let object = Object::new(
            key,
            revision.unwrap_or_default(),
            Arc::unwrap_or_clone(checkpoint.object),
            Attributes::new(),
        );
        self.insert(Arc::new(object));
    }

    /// Drops the objects that are not `seen`, and returns whether there were any.
    pub(crate) fn retain(&mut self, seen: impl Fn(&ObjectKey) -> bool) -> bool {
        let before = self.by_key.len();
        self.by_key.retain(|key, _| seen(key));
        self.by_key.len() < before
    }
}

/// Decodes a map with base64 values, skipping invalid entries.
fn decoded(map: StringMap<'_>) -> impl Iterator<Item = (String, Bytes)> {
    map.entries()
        .filter_map(|(key, text)| Some((key.into(), STANDARD.decode(text).ok()?.into())))
}
