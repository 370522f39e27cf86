//! The registry's view of a CRD: its names, versions and conditions.
//!
//! The schemas stay in the stored bytes until a request needs them, so an unused CRD costs little
//! more than its JSON.

use std::any::Any;
use std::cmp::Reverse;
use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{Resource, Subresource};
use crate::Fields::{All, Only};
use crate::codec::pem;
use crate::codec::pem::CaBundleError;
use crate::json::list;
use crate::schema::Schema;
use crate::{Fields, GroupResource, GroupVersion, Gvk, Object};

const VERSION: Fields = Only(&[
    ("name", All),
    ("served", All),
    ("storage", All),
    ("subresources", All),
]);
const HEAD: Fields = Only(&[
    (
        "spec",
        Only(&[("names", All), ("scope", All), ("versions", VERSION)]),
    ),
    ("status", All),
]);
const CONVERSION: Fields = Only(&[("spec", Only(&[("conversion", All)]))]);

/// The verbs of a custom resource, in the order in which Kubernetes announces them.
const VERBS: [&str; 8] = [
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "create",
    "update",
    "watch",
];

/// One stored CustomResourceDefinition.
#[derive(Debug)]
pub struct Crd {
    /// The stored object.
    pub object: Arc<Object>,
    /// The key under which the store keeps the custom objects.
    pub group_resource: GroupResource,
    /// `spec.names`.
    pub names: Value,
    /// `status`.
    pub status: Value,
    /// The entries of `spec.versions`, in order. Empty until the CRD is established.
    pub versions: Vec<CrdVersion>,
    compiled: OnceLock<Arc<dyn Any + Send + Sync>>,
}

/// One version of an established CRD.
#[derive(Debug)]
pub struct CrdVersion {
    /// The resource, under its accepted names. Its `type_id` is valid in the table that
    /// [`Schema::of_custom`] creates.
    pub resource: Resource,
    /// Whether clients can use this version.
    pub served: bool,
    /// Whether the server stores new objects in this version.
    pub storage: bool,
}

impl Crd {
    /// The finalizer that keeps a CRD until its objects are deleted.
    pub const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
    /// The annotation that links to the approval of an API of the Kubernetes project.
    pub const APPROVAL: &str = "api-approved.kubernetes.io";

    /// Whether a group belongs to the Kubernetes project, so that its CRDs need [`Self::APPROVAL`].
    pub fn needs_approval(group: &str) -> bool {
        let mut labels = group.rsplit('.');
        matches!(
            (labels.next(), labels.next()),
            (Some("io"), Some("k8s" | "kubernetes"))
        )
    }

    /// Checks the `caBundle` of the conversion webhook in a CRD's JSON.
    ///
    /// # Errors
    ///
    /// Fails if the CRD has a bundle without a certificate.
    pub fn check_ca_bundle(crd: &Value) -> Result<(), CaBundleError> {
        pem::check_ca_bundle(&crd["spec"]["conversion"]["webhook"]["clientConfig"]["caBundle"])
    }

    pub(super) fn of(object: &Arc<Object>) -> Self {
        let head = object.fields(HEAD);
        let (group, plural) = group_and_plural(&object.key().name);
        let mut crd = Self {
            object: Arc::clone(object),
            group_resource: GroupResource {
                group: group.to_owned().into(),
                resource: plural.to_owned().into(),
            },
            names: head["spec"]["names"].clone(),
            status: head["status"].clone(),
            versions: Vec::new(),
            compiled: OnceLock::new(),
        };
        // A CRD is served only once it is established, and only under names that have been
        // accepted.
        if crd.has_condition("Established") && !crd.accepted_name("kind").is_empty() {
            crd.versions = crd.read_versions(&head["spec"]);
        }
        crd
    }

    fn read_versions(&self, spec: &Value) -> Vec<CrdVersion> {
        let group = &self.group_resource.group;
        let kind = self.accepted_name("kind");
        let stored = list(&spec["versions"])
            .iter()
            .find(|version| version["storage"] == true);
        let stored = stored
            .and_then(|version| version["name"].as_str())
            .unwrap_or_default();
        let hash = BASE64_STANDARD.encode(&Sha256::digest(format!("{group}/{stored}/{kind}"))[..8]);
        let accepted = |field: &str| {
            list(&self.status["acceptedNames"][field])
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect()
        };
        let read = |version: &Value| {
            let name = version["name"].as_str().unwrap_or_default().to_owned();
            let group_version = GroupVersion {
                group: group.clone(),
                version: name.into(),
            };
            let gvk = Gvk {
                group_version,
                kind: kind.to_owned().into(),
            };
            let subresources = [
                ("status", gvk.clone()),
                ("scale", Gvk::builtin("autoscaling", "v1", "Scale")),
            ]
            .into_iter()
            .filter(|(name, _)| version["subresources"][name].is_object())
            .map(|(name, gvk)| {
                let verbs = ["get", "patch", "update"].map(str::to_owned).into();
                Subresource {
                    name: name.to_owned(),
                    gvk,
                    verbs,
                }
            });
            let resource = Resource {
                group_resource: self.group_resource.clone(),
                gvk,
                singular: self.accepted_name("singular").to_owned(),
                namespaced: spec["scope"] == "Namespaced",
                short_names: accepted("shortNames"),
                categories: accepted("categories"),
                verbs: VERBS.map(str::to_owned).into(),
                subresources: subresources.collect(),
                storage_version_hash: hash.clone(),
                type_id: Schema::CUSTOM_ROOT,
                create_on_update: false,
            };
            CrdVersion {
                resource,
                served: version["served"] == true,
                storage: version["storage"] == true,
            }
        };
        list(&spec["versions"]).iter().map(read).collect()
    }

    /// Whether the condition of this type is `True`.
    pub fn has_condition(&self, name: &str) -> bool {
        list(&self.status["conditions"])
            .iter()
            .any(|found| found["type"] == name && found["status"] == "True")
    }

    /// Whether all names in the CRD's `spec` are accepted, and the CRD is established or only
    /// [waiting for a CA](Self::waits_for_ca_bundle).
    pub fn is_accepted(&self) -> bool {
        self.names == self.status["acceptedNames"]
            && self.has_condition("NamesAccepted")
            && (self.has_condition("Established") || self.waits_for_ca_bundle())
    }

    /// Whether an invalid `caBundle` keeps the CRD from being established. Many manifests have a
    /// placeholder there, which an injector replaces later. An established CRD stays established.
    pub fn waits_for_ca_bundle(&self) -> bool {
        !self.has_condition("Established")
            && Self::check_ca_bundle(&self.object.fields(CONVERSION)).is_err()
    }

    /// Returns the message about a name in the current `spec` that another CRD already uses.
    pub fn conflict(&self) -> Option<&str> {
        let mut conditions = list(&self.status["conditions"]).iter();
        let message =
            conditions.find(|found| found["type"] == "NamesAccepted" && found["status"] == "False")?["message"]
                .as_str()?;
        // The condition may still refer to a name that has since been removed from the `spec`.
        let name = message.split('"').nth(1)?;
        let mut desired = self
            .names
            .as_object()?
            .values()
            .chain(list(&self.names["shortNames"]));
        desired.any(|desired| desired == name).then_some(message)
    }

    /// Returns a field of `status.acceptedNames`, such as `listKind`. It is empty until the name is
    /// accepted.
    pub fn accepted_name(&self, field: &str) -> &str {
        self.status["acceptedNames"][field]
            .as_str()
            .unwrap_or_default()
    }

    /// The resource in each version that clients can use.
    pub fn served(&self) -> impl Iterator<Item = &Resource> {
        self.versions
            .iter()
            .filter(|version| version.served)
            .map(|version| &version.resource)
    }

    /// The resource in its storage version, served or not.
    pub fn storage(&self) -> Option<&Resource> {
        self.versions
            .iter()
            .find(|version| version.storage)
            .map(|version| &version.resource)
    }

    /// Returns the API server's compiled form of this CRD. The first call compiles it, and the
    /// result is cached for the lifetime of `self`.
    ///
    /// # Panics
    ///
    /// Panics if two calls ask for different types.
    pub fn compiled<T: Any + Send + Sync>(&self, compile: impl FnOnce() -> T) -> Arc<T> {
        let compiled = Arc::clone(self.compiled.get_or_init(|| Arc::new(compile())));
        compiled
            .downcast()
            .expect("a CRD has only one compiled form")
    }

    pub(super) fn sort_key(&self) -> (&str, &str) {
        (&self.group_resource.group, &self.group_resource.resource)
    }
}

/// Splits a CRD name, which has the form `<plural>.<group>`.
pub(super) fn group_and_plural(name: &str) -> (&str, &str) {
    let (plural, group) = name.split_once('.').unwrap_or((name, ""));
    (group, plural)
}

/// A sort key that puts the preferred version first: `v2`, `v1`, `v2beta1`, `v1alpha1`, then other
/// names alphabetically.
///
/// Source: "Version priority" in Kubernetes' documentation of versions in
/// CustomResourceDefinitions.
pub fn version_priority(version: &str) -> impl Ord {
    let rank = || -> Option<(u8, u64, u64)> {
        let rest = version.strip_prefix('v')?;
        let (stability, (major, minor)) = match (rest.split_once("alpha"), rest.split_once("beta"))
        {
            (Some(numbers), _) => (0, numbers),
            (_, Some(numbers)) => (1, numbers),
            _ => (2, (rest, "0")),
        };
        Some((stability, major.parse().ok()?, minor.parse().ok()?))
    };
    (Reverse(rank()), version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_sort_as_in_the_documentation_of_kubernetes() {
        let desired = [
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v10beta3",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "foo1",
            "foo10",
        ];
        let mut versions = desired;
        versions.reverse();
        versions.sort_by_key(|version| version_priority(version));
        assert_eq!(versions, desired);
    }
}
