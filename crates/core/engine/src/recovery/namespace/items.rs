//! What a client tells the member about a namespace in a backup. The member never sees the rest of
//! the backup, which has the keys of the cluster that saved it.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::resources::{
    KEY_VALUE_RECORDS, KEY_VALUES, NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PODS,
};
use coracle_api::{GroupResource, Object, ObjectKey, Registry};
use coracle_store::View;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::objects::{self, Stage};
use super::{Contents, SavedImage, SavedObject, hold};

/// The most rows, and about the most bytes, that one transaction of a restore writes. Other writes
/// of the cluster wait behind it.
pub(crate) const BATCH_ROWS_MAX: usize = 256;
pub(crate) const BATCH_BYTES_MAX: usize = 512 << 10;

/// One thing that a backup has of a namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Item {
    Object(ObjectItem),
    Claim(ClaimItem),
    Rows(Rows),
    Image(SavedImage),
}

/// Any object but a claim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ObjectItem {
    pub resource: GroupResource,
    /// The object with its `kind` and `apiVersion`.
    pub value: Value,
    /// Whether a restore had stopped it, as in an undo. Its `status` then does not match its `spec`.
    #[serde(default)]
    pub was_held: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClaimItem {
    pub value: Value,
    /// Its PersistentVolume, or null.
    pub volume: Value,
    /// `None` if Coracle stored no files for it.
    pub files: Option<Contents>,
    /// The least space that its files take in a replicated volume.
    pub bytes: u64,
}

/// All rows that a bucket of the key-value store had in a range of names.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rows {
    /// `ACCOUNT/BUCKET/`, with which the name of each row begins.
    pub bucket: String,
    /// The name after which the range begins.
    pub after: String,
    /// Whether the range goes to the end of the bucket, and not only to the last row.
    pub is_last: bool,
    /// The bodies, by name.
    pub rows: BTreeMap<String, Value>,
}

/// How a row of the cluster differs from the backup's.
#[derive(Debug)]
pub(crate) struct RowChange<'a> {
    pub(crate) name: &'a str,
    pub(crate) saved: Option<&'a Value>,
    pub(crate) present: Option<&'a Arc<Object>>,
}

impl Item {
    /// Returns a name that is unique in the namespace. Items are written in the order of these.
    pub fn name(&self) -> String {
        let (stage, name) = match self {
            Self::Object(ObjectItem {
                resource, value, ..
            }) => (
                objects::stage(resource),
                format!("{resource}/{}", objects::name(value)),
            ),
            Self::Claim(claim) => (Stage::Claims, objects::name(&claim.value).to_owned()),
            Self::Rows(rows) => (Stage::Keys, rows.after.clone()),
            Self::Image(image) => (Stage::Images, image.name.clone()),
        };
        format!("{}/{name}", stage as u8)
    }
}

impl ObjectItem {
    /// Returns `None` for an object that the API does not serve.
    pub(crate) fn of(registry: &Registry, object: &Object) -> Option<Self> {
        let resource = registry.by_group_resource(&object.key().resource)?;
        Some(Self {
            resource: resource.group_resource.clone(),
            value: object.value(Some(&resource.gvk)),
            was_held: false,
        })
    }

    /// Returns `None` unless the cluster serves the object's version of its kind.
    pub(crate) fn served(&self, registry: &Registry) -> Option<SavedObject> {
        let api_version = self.value["apiVersion"].as_str()?;
        let version = api_version.rsplit('/').next()?;
        let resource = registry.by_path(&self.resource.group, version, &self.resource.resource)?;
        Some(SavedObject {
            resource: resource.clone(),
            value: self.value.clone(),
        })
    }
}

impl ClaimItem {
    pub(crate) fn object(&self) -> SavedObject {
        let registry = Registry::builtin();
        let resource = registry.by_group_resource(&PERSISTENT_VOLUME_CLAIMS);
        SavedObject {
            resource: resource.expect("claims are built in").clone(),
            value: self.value.clone(),
        }
    }
}

impl Rows {
    /// Lists the rows of the range that are missing, different or new in the cluster.
    pub(crate) fn changes<'a>(
        &'a self,
        view: &'a View,
        namespace: &'a str,
    ) -> impl Iterator<Item = RowChange<'a>> {
        let saved = self.rows.iter().filter_map(move |(name, body)| {
            let present = view.object(&ObjectKey::new(KEY_VALUES, namespace, name));
            present
                .is_none_or(|row| body_of(row) != *body)
                .then_some(RowChange {
                    name,
                    saved: Some(body),
                    present,
                })
        });
        let end = self.rows.keys().next_back().filter(|_| !self.is_last);
        let newer = view
            .list_after(&KEY_VALUES, Some(namespace), namespace, &self.after)
            .take_while(move |row| {
                let name = &*row.key().name;
                name.starts_with(&self.bucket) && end.is_none_or(|end| name <= end.as_str())
            })
            .filter(|row| !self.rows.contains_key(&*row.key().name))
            .map(|row| RowChange {
                name: &row.key().name,
                saved: None,
                present: Some(row),
            });
        saved.chain(newer)
    }
}

pub(crate) fn body_of(row: &Object) -> Value {
    serde_json::from_slice(row.body()).unwrap_or_default()
}

/// Lists the rows of a namespace's buckets, without the store's own records.
pub(super) fn keys_of<'a>(
    view: &'a View,
    namespace: &'a str,
) -> impl Iterator<Item = &'a Arc<Object>> {
    let rows = view.list(&KEY_VALUES, Some(namespace));
    rows.filter(|row| row.key().name.split('/').next() != Some(KEY_VALUE_RECORDS))
}

/// Returns `ACCOUNT/BUCKET/` of a row.
pub(super) fn bucket_of(row: &Object) -> &str {
    let name = &*row.key().name;
    let end = name.match_indices('/').nth(1);
    end.map_or(name, |(at, _)| &name[..=at])
}

/// Returns a namespace and its objects, apart from those that the cluster derives from the others.
/// The result is empty if there is no such namespace.
pub fn objects_of(view: &View, namespace: &str) -> Vec<ObjectItem> {
    let registry = view.registry();
    let Some(own) = view.object(&ObjectKey::new(NAMESPACES, "", namespace)) else {
        return Vec::new();
    };
    let resources = view.resources();
    let contents = resources
        .iter()
        .filter(|resource| registry.by_group_resource(resource).is_some())
        .flat_map(|resource| view.list(resource, Some(namespace)))
        .filter(|object| !objects::is_derived(view, object));
    let items = [own].into_iter().chain(contents).filter_map(|object| {
        let mut item = ObjectItem::of(&registry, object)?;
        item.was_held = hold::mark_of(&item.value).is_some();
        item.value = hold::released(&item.value);
        Some(item)
    });
    items.collect()
}

/// Returns the rows of a namespace's buckets, in ranges that each fit into a transaction.
pub fn rows_of(view: &View, namespace: &str) -> Vec<Rows> {
    let mut ranges: Vec<Rows> = Vec::new();
    let mut bytes = 0;
    for row in keys_of(view, namespace) {
        let bucket = bucket_of(row);
        let after = match ranges.last_mut().filter(|last| last.bucket == bucket) {
            None => Some(bucket.to_owned()),
            Some(last) if last.rows.len() >= BATCH_ROWS_MAX || bytes >= BATCH_BYTES_MAX => {
                last.is_last = false;
                last.rows.keys().next_back().cloned()
            }
            Some(_) => None,
        };
        if let Some(after) = after {
            bytes = 0;
            ranges.push(Rows {
                bucket: bucket.to_owned(),
                after,
                is_last: true,
                rows: BTreeMap::new(),
            });
        }
        bytes += row.body().len();
        let range = ranges.last_mut().expect("a bucket begins a range");
        range.rows.insert(row.key().name.to_string(), body_of(row));
    }
    ranges
}

/// Whether a restore skips an object, because it would repeat work that is done.
pub(super) fn is_finished_pod(item: &ObjectItem) -> bool {
    item.resource == PODS && objects::has_finished(&item.resource, &item.value)
}
