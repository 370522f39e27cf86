//! A typed snapshot of the cluster's objects, for the invariants of a search.

use coracle_api::{Object, ObjectKey, Resource};
use coracle_store::View;
use serde::de::DeserializeOwned;

/// A snapshot of the cluster's objects. Custom objects are in their stored version.
///
/// The methods panic if an object does not deserialize into the requested type. See
/// `Search::invariant` for an example.
#[derive(Debug)]
pub struct Objects<'a>(&'a View);

impl<'a> Objects<'a> {
    #[doc(hidden)]
    pub fn new(view: &'a View) -> Self {
        Self(view)
    }

    /// Returns an object by name, written as `web` or with a namespace as `shop/web`.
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

    /// Returns the objects of a kind in all namespaces.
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
