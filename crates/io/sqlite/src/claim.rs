//! The claim behind a label. It belongs to a ServiceAccount and a scope, as a key-value bucket does.

use std::collections::BTreeMap;

use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS};
use coracle_api::storage::{CLAIM_PROTECTION, DATABASE, REPLICATED_CLASS};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_api::{Method, Object, ObjectKey, Request, Revision, Uid, UserInfo};
use coracle_key_value::{Bucket, DATABASE_ORIGIN, DATABASE_PREFIX, Owner, record_first_database};
use coracle_runtime::{DatabaseError, KeyValueError};
use coracle_store::{Transaction, View};
use coracle_volume::ReplicatedVolume;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::protocol::Writer;

/// The size of a claim that is created on demand. A volume uses disk space only for its data.
const DEFAULT_SIZE: &str = "1Gi";
/// The maximum number of claims that are created on demand for one ServiceAccount and scope,
/// because a plain component can open any label.
const OWNER_CLAIMS_MAX: usize = 16;
/// The label that identifies the ServiceAccount and the scope of such a claim.
const OWNER_LABEL: &str = "coracle.dev/database-owner";

/// The PersistentVolumeClaim of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    key: ObjectKey,
    /// `None` if the claim is not created on demand.
    origin: Option<Origin>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Origin {
    owner: Owner,
    label: String,
    /// Whether the caller is about to fill the database, so that no pod would start empty.
    is_imported: bool,
}

/// How a claim is created.
pub(crate) struct Creation {
    /// It passes admission, so quotas apply.
    pub(crate) request: Request,
    /// What must commit together with the request, if the claim may only be the first of its label.
    pub(crate) along: Option<Transaction>,
}

/// Why a claim has no writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoWriter {
    #[error("does not exist")]
    Missing,
    #[error("is being deleted")]
    Terminating,
    #[error("is not a database: it needs the annotation {DATABASE}: \"true\"")]
    NotDatabase,
    #[error("is not of the class {REPLICATED_CLASS}")]
    NotReplicated,
    #[error("has no volume yet")]
    Unbound,
    #[error("has no node that can write to it")]
    Unassigned,
}

/// The writers that were found since the last change to any claim or volume. Finding one decodes
/// both objects, which is too slow for every connection.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    claims_changed: Revision,
    volumes_changed: Revision,
    /// It has only claims that exist.
    found: BTreeMap<ObjectKey, Writer>,
}

impl Writers {
    pub(crate) fn find(&mut self, view: &View, claim: &Claim) -> Result<Writer, NoWriter> {
        let claims_changed = view.last_change(&PERSISTENT_VOLUME_CLAIMS);
        let volumes_changed = view.last_change(&PERSISTENT_VOLUMES);
        if claims_changed != self.claims_changed || volumes_changed != self.volumes_changed {
            *self = Self {
                claims_changed,
                volumes_changed,
                found: BTreeMap::new(),
            };
        }
        if let Some(writer) = self.found.get(&claim.key) {
            return Ok(writer.clone());
        }
        let writer = claim.writer(view)?;
        self.found.insert(claim.key.clone(), writer.clone());
        Ok(writer)
    }
}

impl Claim {
    /// Names a claim that must already exist.
    pub fn named(namespace: &str, name: &str) -> Self {
        Self {
            key: ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace, name),
            origin: None,
        }
    }

    /// Returns the claim that the pods of a workload, or one pod, get for a label.
    ///
    /// # Errors
    ///
    /// Returns `NoSuchDatabase` if the label is invalid, or the object has no pods of its own.
    pub fn of_workload(view: &View, workload: &Object, label: &str) -> Result<Self, DatabaseError> {
        let key = workload.key();
        let owner = if key.resource == PODS {
            Some(Owner::of_pod(view, workload))
        } else {
            Owner::of_workload(view, workload)
        };
        let owner = owner.ok_or(DatabaseError::NoSuchDatabase)?;
        if label.contains(':') || Bucket::named(&key.namespace, &owner.account, label).is_none() {
            return Err(DatabaseError::NoSuchDatabase);
        }
        Ok(Self::new(&key.namespace, owner, label))
    }

    /// Returns a pod's claim for a label. `owner` provides the pod's owner, which callers cache.
    pub(crate) fn of_pod(
        view: &View,
        pod: &Uid,
        label: &str,
        owner: impl FnOnce(&Object) -> Owner,
    ) -> Result<Self, DatabaseError> {
        // A pod has a database under the same conditions as a bucket.
        Bucket::of_pod(view, pod, label).map_err(|error| match error {
            KeyValueError::NoSuchStore => DatabaseError::NoSuchDatabase,
            _ => DatabaseError::AccessDenied,
        })?;
        if label.is_empty() {
            return Err(DatabaseError::NoSuchDatabase);
        }
        let pod = view.by_uid(pod).ok_or(DatabaseError::AccessDenied)?;
        Ok(Self::new(&pod.key().namespace, owner(pod), label))
    }

    fn new(namespace: &str, owner: Owner, label: &str) -> Self {
        let origin = Origin {
            owner,
            label: label.to_owned(),
            is_imported: false,
        };
        Self {
            key: ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace, &origin.claim_name()),
            origin: Some(origin),
        }
    }

    /// The claim's name in its namespace.
    pub fn name(&self) -> &str {
        &self.key.name
    }

    /// Returns the same claim, but one that is created if it is missing. Returns `None` if its name
    /// does not say whose it is.
    pub fn on_demand(self) -> Option<Self> {
        if self.origin.is_some() {
            return Some(self);
        }
        let (owner, label) = Owner::of_claim_name(self.name())?;
        Some(Self::new(&self.key.namespace, owner, &label))
    }

    /// Returns the same claim, but one that is not created if it is missing.
    #[must_use]
    pub fn existing(self) -> Self {
        Self {
            origin: None,
            ..self
        }
    }

    /// Returns the same claim, but one that is created even if there is another
    /// database for the label. An import is how that one's data gets here.
    #[must_use]
    pub fn for_import(mut self) -> Self {
        if let Some(origin) = &mut self.origin {
            origin.is_imported = true;
        }
        self
    }

    pub(crate) fn is_terminating(&self, view: &View) -> bool {
        view.object(&self.key)
            .is_some_and(|claim| claim.is_terminating())
    }

    fn writer(&self, view: &View) -> Result<Writer, NoWriter> {
        let object = view.object(&self.key).ok_or(NoWriter::Missing)?;
        // A deleted claim stays, and keeps working, for as long as a pod may open it.
        if object.is_terminating() && !object.metadata().has_finalizer(CLAIM_PROTECTION) {
            return Err(NoWriter::Terminating);
        }
        let value = object.value(None);
        let claim = PersistentVolumeClaim(&value);
        if !claim.is_database() {
            return Err(NoWriter::NotDatabase);
        }
        // Anyone can name a volume in a claim. Only the controller decides that they are bound.
        let key = claim
            .volume_key()
            .filter(|_| claim.status().phase() == "Bound");
        let volume = key.and_then(|key| view.object(&key));
        let volume = volume.ok_or(NoWriter::Unbound)?;
        // During a restore, the writer's epoch belongs to the import.
        let value = volume.value(None);
        if PersistentVolume(&value).unavailable_reason().is_some() {
            return Err(NoWriter::Unassigned);
        }
        let volume = ReplicatedVolume::stored(volume).ok_or(NoWriter::NotReplicated)?;
        let node = volume.placement.writer_node().ok_or(NoWriter::Unassigned)?;
        Ok(Writer {
            node: node.to_owned(),
            epoch: volume.placement.epoch,
            volume: volume.handle,
        })
    }

    /// Decides whether and how the claim is created.
    pub(crate) fn creation(&self, view: &View) -> Result<Creation, DatabaseError> {
        let origin = self.origin.as_ref().ok_or(DatabaseError::NoSuchDatabase)?;
        let Origin { owner, label, .. } = origin;
        let namespace = &*self.key.namespace;
        if !origin.is_imported {
            origin.check_may_start_empty(view, namespace)?;
        }
        let must_be_first = !origin.is_imported && !owner.is_chosen;
        let owner_id = digest(&format!("{}/{}", owner.account, owner.scope));
        let siblings = view
            .list(&PERSISTENT_VOLUME_CLAIMS, Some(namespace))
            .filter(|claim| claim.metadata().labels.get(OWNER_LABEL) == Some(&owner_id));
        if siblings.count() >= OWNER_CLAIMS_MAX {
            return Err(DatabaseError::Unavailable(format!(
                "a workload gets at most {OWNER_CLAIMS_MAX} databases on demand; create the claim {} yourself",
                self.name()
            )));
        }
        let origin = json!({
            "serviceAccount": owner.account,
            "scope": owner.scope,
            "label": label,
            "workload": owner.workload,
        });
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {
                "name": self.name(),
                "labels": {OWNER_LABEL: owner_id},
                "annotations": {DATABASE: "true", DATABASE_ORIGIN: origin.to_string()},
            },
            "spec": {
                "storageClassName": REPLICATED_CLASS,
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": DEFAULT_SIZE}},
            },
        });
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
        let user = UserInfo::admin("system:coracle:databases");
        Ok(Creation {
            request: Request::new(Method::Post, path, user).json(claim),
            along: must_be_first.then(|| record_first_database(view, namespace)),
        })
    }
}

impl Origin {
    fn check_may_start_empty(&self, view: &View, namespace: &str) -> Result<(), DatabaseError> {
        let Self { owner, label, .. } = self;
        let checked = owner.check_may_start_empty(view, namespace, |former| {
            let claim = Claim::new(namespace, former.clone(), label);
            let is_usable = view.object(&claim.key).is_some() && !claim.is_terminating(view);
            is_usable.then_some(claim)
        });
        checked.map_err(|left| {
            let former = left.data.name();
            let workload = &left.workload;
            DatabaseError::Unavailable(format!(
                "{left}. To take the database along, run \
                 `coracle sql pvc/{former} -n {namespace} --export {label}.db` and \
                 `coracle sql {workload} -n {namespace} --database {label} --import {label}.db --yes`. \
                 To start empty, create the claim {} yourself, or delete the old one",
                self.claim_name()
            ))
        })?;
        let claims = view.list_prefixed(&PERSISTENT_VOLUME_CLAIMS, namespace, DATABASE_PREFIX);
        let existing = claims
            .filter(|claim| !claim.is_terminating())
            .filter_map(|claim| Owner::of_database(claim))
            .filter_map(|(owner, its_label)| (its_label == *label).then_some(owner));
        let checked = owner.check_may_add("database", label, existing);
        checked.map_err(|second| DatabaseError::Unavailable(second.to_string()))
    }

    /// Returns `sqlite.ACCOUNT.SCOPE.LABEL`, or a digest if that would be invalid or ambiguous.
    fn claim_name(&self) -> String {
        let Owner { account, scope, .. } = &self.owner;
        let label = &self.label;
        self.owner.readable_claim_name(label).unwrap_or_else(|| {
            let digest = digest(&format!("{account}/{scope}/{label}"));
            format!("{DATABASE_PREFIX}-{digest}")
        })
    }
}

fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use coracle_api::selector::is_dns_subdomain;

    use super::*;

    fn name(account: &str, scope: &str, label: &str) -> String {
        let owner = Owner::named(account, scope);
        Claim::new("shop", owner, label).name().to_owned()
    }

    #[test]
    fn the_name_of_a_claim_says_whose_it_is() {
        assert_eq!(
            name("default", "deployment.todo", "default"),
            "sqlite.default.deployment.todo.default"
        );
        assert_eq!(name("till", "", "orders"), "sqlite.till.orders");
    }

    #[test]
    fn different_databases_get_different_valid_names() {
        let names = [
            name("a", "b", "c"),
            name("a.b", "", "c"),
            name("a", "", "b.c"),
            name("a", "b", "C"),
            name("a", "b", "c_"),
            name("a", &"b".repeat(253), "c"),
        ];
        assert!(names.iter().all(|name| is_dns_subdomain(name)), "{names:?}");
        assert_eq!(BTreeSet::from_iter(&names).len(), names.len());
    }
}
