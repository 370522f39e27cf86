//! The ConfigMaps, Secrets, claims, volumes, Services and RuntimeClasses that the API server told
//! of.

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
use serde_json::Value;

use crate::ObjectCheckpoint;
use crate::spec::pod_spec::non_empty;

/// The fields of a Service that become variables of containers.
const LINKED: Fields = Fields::Only(&[(
    "spec",
    Fields::Only(&[("clusterIP", Fields::All), ("ports", Fields::All)]),
)]);

/// The objects that pods read, by key. It holds only watched objects, so the API server bounds it.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    by_key: BTreeMap<ObjectKey, Known>,
}

#[derive(Debug)]
struct Known {
    object: Arc<Object>,
    /// Decoded at the first use and shared, because pods may refer to one object thousands of
    /// times.
    data: OnceLock<Data>,
}

/// A ConfigMap's or a Secret's data: keys with their contents.
pub(crate) type Data = BTreeMap<String, Bytes>;

impl Objects {
    /// Whether objects of a resource are kept here.
    pub(crate) fn keeps(resource: &GroupResource) -> bool {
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

    /// Takes an object, unless a newer state of it is known.
    pub(crate) fn insert(&mut self, object: Arc<Object>) {
        let known = self.by_key.get(object.key());
        if known.is_none_or(|known| known.object.revision() <= object.revision()) {
            self.by_key.insert(
                object.key().clone(),
                Known {
                    object,
                    data: OnceLock::new(),
                },
            );
        }
    }

    /// Whether it has exactly this state of an object.
    pub(crate) fn has(&self, object: &Arc<Object>) -> bool {
        self.by_key
            .get(object.key())
            .is_some_and(|known| known.object == *object)
    }

    pub(crate) fn remove(&mut self, key: &ObjectKey) {
        self.by_key.remove(key);
    }

    /// The data of a ConfigMap, `binaryData` included.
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
                .collect()
        }))
    }

    /// The data of a Secret, decoded.
    pub(crate) fn secret(&self, namespace: &str, name: &str) -> Option<&Data> {
        let known = self.by_key.get(&ObjectKey::new(SECRETS, namespace, name))?;
        Some(
            known
                .data
                .get_or_init(|| decoded(Secret(&known.object.value(None)).data()).collect()),
        )
    }

    /// The type and the data of a Secret, decoded.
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

    /// The handler of a RuntimeClass.
    pub(crate) fn runtime_handler(&self, class: &str) -> Option<String> {
        let object = self
            .by_key
            .get(&ObjectKey::new(RUNTIME_CLASSES, "", class))?
            .object
            .value(None);
        object["handler"].as_str().map(str::to_owned)
    }

    /// Any object, decoded.
    pub(crate) fn value(&self, key: &ObjectKey) -> Option<Value> {
        self.by_key.get(key).map(|known| known.object.value(None))
    }

    /// The address and ports of one Service.
    pub(crate) fn service(&self, namespace: &str, name: &str) -> Option<Value> {
        self.by_key
            .get(&ObjectKey::new(SERVICES, namespace, name))
            .map(|service| service.object.fields(LINKED))
    }

    /// The Services of a namespace with their names, in name order.
    pub(crate) fn services<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a str, Value)> {
        self.by_key
            .range(ObjectKey::new(SERVICES, namespace, "")..)
            .take_while(move |(key, _)| key.resource == SERVICES && &*key.namespace == namespace)
            .map(|(key, service)| (&*key.name, service.object.fields(LINKED)))
    }

    /// The objects that pods read, for the checkpoint: `wanted` says of which key.
    pub(crate) fn checkpoint(&self, wanted: impl Fn(&ObjectKey) -> bool) -> Vec<ObjectCheckpoint> {
        self.by_key
            .iter()
            .filter(|(key, _)| wanted(key))
            .map(|(key, Known { object, .. })| ObjectCheckpoint {
                resource: key.resource.clone(),
                object: Arc::new(object.value(None)),
            })
            .collect()
    }

    /// Takes an object of a checkpoint, unless it is known already.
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

/// The entries of a map whose values are in base64.
fn decoded(map: StringMap<'_>) -> impl Iterator<Item = (String, Bytes)> {
    map.entries()
        .filter_map(|(key, text)| Some((key.into(), STANDARD.decode(text).ok()?.into())))
}
