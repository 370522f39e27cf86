//! The typed objects of one moment, for the invariants of a search.

use coracle_api::{Object, ObjectKey, Resource};
use coracle_store::View;
use serde::de::DeserializeOwned;

/// The cluster's objects at one moment. A custom object has its stored version.
///
/// A method panics when an object does not fit its type. `Search::invariant` has an
/// example.
#[derive(Debug)]
pub struct Objects<'a>(pub(super) &'a View);

impl Objects<'_> {
    /// The object `web`, or with a namespace `shop/web`.
    pub fn get<K: kube::Resource<DynamicType = ()> + DeserializeOwned>(
        &self,
        name: &str,
    ) -> Option<K> {
        let resource = self.resource::<K>()?;
        let (namespace, name) = name
            .split_once('/')
            .unwrap_or((if resource.namespaced { "default" } else { "" }, name));
        let object = self.0.object(&ObjectKey::new(
            resource.group_resource.clone(),
            namespace,
            name,
        ))?;
        Some(decode(&resource, object))
    }

    /// The objects of a kind in all namespaces.
    pub fn list<K: kube::Resource<DynamicType = ()> + DeserializeOwned>(&self) -> Vec<K> {
        let Some(resource) = self.resource::<K>() else {
            return Vec::new();
        };
        self.0
            .list(&resource.group_resource, None)
            .map(|object| decode(&resource, object))
            .collect()
    }

    fn resource<K: kube::Resource<DynamicType = ()>>(&self) -> Option<Resource> {
        self.0
            .registry()
            .by_gvk(&K::group(&()), &K::version(&()), &K::kind(&()))
            .cloned()
    }
}

fn decode<K: DeserializeOwned>(resource: &Resource, object: &Object) -> K {
    serde_json::from_value(object.value(Some(&resource.gvk))).unwrap_or_else(|error| {
        panic!(
            "{} {} does not fit its type: {error}",
            resource.gvk.kind,
            object.key().name
        )
    })
}
