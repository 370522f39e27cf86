//! Reads and writes `metadata.managedFields`, and tracks field ownership for writes other than
//! apply.

mod status;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use coracle_base::{Collect as _, OrderBy as _, Timestamp};
use serde_json::{Map, Value};

pub use self::status::track_status;
use super::compare::{Comparison, compare};
use super::field_set::FieldSet;
use super::typed::Spec;
use super::versions::{SamePaths, Versions};
use crate::schema::{Schema, Shape, TypeId};

/// The number of `Update` entries that an object keeps, as in Kubernetes. Older entries are merged.
pub const UPDATE_ENTRIES_MAX: usize = 10;

/// The manager into which older entries are merged.
const ANCIENT_CHANGES: &str = "ancient-changes";

/// The manager of a write that does not specify one.
const UNKNOWN: &str = "unknown";

/// Fields that never have an owner, because the server writes them or they identify the object.
static UNOWNED: LazyLock<FieldSet> = LazyLock::new(|| {
    FieldSet::of_fields(&[
        &["apiVersion"],
        &["kind"],
        &["metadata"],
        &["metadata", "name"],
        &["metadata", "namespace"],
        &["metadata", "creationTimestamp"],
        &["metadata", "selfLink"],
        &["metadata", "uid"],
        &["metadata", "clusterName"],
        &["metadata", "generation"],
        &["metadata", "managedFields"],
        &["metadata", "resourceVersion"],
    ])
});

/// The fields that a write to the object itself cannot change if it has a `/status` subresource.
static RESET_BY_MAIN: LazyLock<FieldSet> = LazyLock::new(|| FieldSet::of_fields(&[&["status"]]));

/// The fields that a write to `/status` cannot change.
static RESET_BY_STATUS: LazyLock<FieldSet> =
    LazyLock::new(|| FieldSet::of_fields(&[&["spec"], &["metadata", "labels"]]));

/// An error from decoding managed fields that are not in Kubernetes' format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The operation is neither `Apply` nor `Update`.
    #[error("operation must be `Apply` or `Update`")]
    Operation,
    /// The `apiVersion` is missing.
    #[error("apiVersion must not be empty")]
    ApiVersion,
    /// The `fieldsType` is not `FieldsV1`.
    #[error("invalid fieldsType {found:?} in managed fields entry {index}")]
    FieldsType {
        /// The actual value.
        found: String,
        /// The index of the entry.
        index: usize,
    },
    /// The `fieldsType` is missing.
    #[error("missing fieldsType in managed fields entry {index}")]
    NoFieldsType {
        /// The index of the entry.
        index: usize,
    },
    /// The `fieldsV1` value is malformed.
    #[error("error decoding set: {0}")]
    Fields(super::field_set::DecodeError),
}

/// The kind of write through which a manager acquired its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// A server-side apply.
    Apply,
    /// Any other write.
    Update,
}

/// The identity of an entry. An applier has one entry per subresource, across all versions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Identity {
    pub(super) manager: String,
    pub(super) operation: Operation,
    /// Empty for appliers.
    version: String,
    pub(super) subresource: String,
}

impl Identity {
    pub(super) fn new(
        manager: &str,
        operation: Operation,
        api_version: &str,
        subresource: &str,
    ) -> Self {
        let manager = if manager.is_empty() { UNKNOWN } else { manager };
        let version = if operation == Operation::Apply {
            ""
        } else {
            api_version
        };
        Self {
            manager: manager.into(),
            operation,
            version: version.into(),
            subresource: subresource.into(),
        }
    }
}

/// Formats the manager as it appears in conflict messages.
impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.manager)?;
        if !self.subresource.is_empty() {
            write!(f, " with subresource {:?}", self.subresource)?;
        }
        if self.operation == Operation::Update {
            write!(f, " using {}", self.version)?;
        }
        Ok(())
    }
}

/// The fields that one manager owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) api_version: String,
    pub(super) time: Option<Timestamp>,
    pub(super) fields: FieldSet,
}

/// The paths that a write changed.
pub(super) struct Changes {
    /// The changes in the request's version.
    pub(super) own: Comparison,
    /// The changes in versions that have different paths, keyed by `apiVersion`.
    pub(super) other_versions: BTreeMap<String, Comparison>,
}

impl Changes {
    /// Returns the changes in the version that `entry` uses.
    pub(super) fn of(&self, entry: &Entry) -> &Comparison {
        self.other_versions
            .get(&entry.api_version)
            .unwrap_or(&self.own)
    }
}

/// An object's decoded `metadata.managedFields`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Managed {
    pub(super) entries: BTreeMap<Identity, Entry>,
}

impl Managed {
    /// Decodes `metadata.managedFields`. An absent list counts as empty.
    pub(super) fn decode(list: Option<&Value>) -> Result<Self, DecodeError> {
        let mut entries = BTreeMap::new();
        for (index, value) in list
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .enumerate()
        {
            let (identity, entry) = Entry::decode(index, value)?;
            entries.insert(identity, entry);
        }
        Ok(Self { entries })
    }

    /// Encodes `metadata.managedFields` with appliers first, then by time. Returns `None` if there
    /// are no entries.
    fn encode(&self) -> Option<Value> {
        let mut entries: Vec<(&Identity, &Entry)> = self.entries.iter().collect();
        entries.order_by_key(|&(identity, entry)| entry.rank(identity));
        let values: Vec<Value> = entries
            .into_iter()
            .map(|(identity, entry)| entry.encode(identity))
            .collect();
        if values.is_empty() {
            None
        } else {
            Some(Value::Array(values))
        }
    }

    /// Writes `metadata.managedFields` of an object.
    pub(super) fn write(&self, object: &mut Value) {
        set_managed_fields(object, self.encode());
    }

    /// Removes the fields that a write has changed or removed from the entries of all managers, and
    /// drops the entries that are left empty.
    pub(super) fn take(&mut self, write: &Changes) {
        self.entries.retain(|_, entry| {
            let Comparison { changed, removed } = write.of(entry);
            entry.fields.subtract(changed);
            entry.fields.subtract(removed);
            !entry.fields.is_empty()
        });
    }

    /// Compares the objects before and after a write in each other version that a manager has used.
    pub(super) fn compare_other_versions(
        &self,
        objects: [&Value; 2],
        options: &UpdateOptions<'_>,
        versions: &mut dyn Versions,
    ) -> BTreeMap<String, Comparison> {
        let used = self.entries.values().map(|entry| &entry.api_version);
        let others = used
            .filter(|version| *version != options.api_version)
            .collect_set();
        let compare = |version: &String| {
            let (schema, type_id, pair) = versions.convert(&objects, version)?;
            let UpdateOptions {
                subresource,
                status_subresource,
                ..
            } = *options;
            let comparison = compare_owned(
                &schema,
                type_id,
                pair.first(),
                pair.get(1)?,
                subresource,
                status_subresource,
            );
            Some((version.clone(), comparison))
        };
        others.into_iter().filter_map(compare).collect_map()
    }

    /// Records a write, making its manager the owner of the changed fields.
    fn update(&mut self, write: Changes, options: &UpdateOptions<'_>) {
        self.take(&write);
        let changed = write.own.changed;
        if changed.is_empty() {
            return;
        }
        let identity = Identity::new(
            options.manager,
            Operation::Update,
            options.api_version,
            options.subresource,
        );
        let mine = self.entries.entry(identity).or_insert_with(|| Entry {
            api_version: options.api_version.to_owned(),
            time: None,
            fields: FieldSet::new(),
        });
        mine.fields = std::mem::take(&mut mine.fields).union(changed);
        mine.time = Some(options.time.truncate_to_secs());
        self.merge_old_updates();
    }

    /// Merges the oldest `Update` entries of each version until at most [`UPDATE_ENTRIES_MAX`]
    /// remain.
    fn merge_old_updates(&mut self) {
        if self.entries.len() <= UPDATE_ENTRIES_MAX {
            return;
        }
        let updates = |(identity, entry): (&Identity, &Entry)| {
            (identity.operation == Operation::Update).then(|| (entry.seconds(), identity.clone()))
        };
        let mut oldest: Vec<_> = self.entries.iter().filter_map(updates).collect();
        oldest.sort();
        let mut surplus = oldest.len().saturating_sub(UPDATE_ENTRIES_MAX);
        let mut first_of_version: BTreeMap<String, Identity> = BTreeMap::new();
        for (_, identity) in oldest {
            if surplus == 0 {
                return;
            }
            // Only entries of the same version can be merged. Remember the first entry of each
            // version, and merge it once a second one turns up.
            let Some(first) = first_of_version.get(&identity.version) else {
                first_of_version.insert(identity.version.clone(), identity);
                continue;
            };
            let bucket = Identity::new(ANCIENT_CHANGES, Operation::Update, &identity.version, "");
            if !self.entries.contains_key(&bucket)
                && let Some(entry) = self.entries.remove(first)
            {
                self.entries.insert(bucket.clone(), entry);
            }
            if let Some(entry) = self.entries.remove(&identity)
                && let Some(all) = self.entries.get_mut(&bucket)
            {
                all.fields = std::mem::take(&mut all.fields).union(entry.fields);
                all.time = entry.time;
            }
            surplus -= 1;
        }
    }
}

impl Entry {
    fn decode(index: usize, value: &Value) -> Result<(Identity, Self), DecodeError> {
        let text = |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default();
        let operation = match text("operation") {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return Err(DecodeError::Operation),
        };
        let api_version = text("apiVersion");
        if api_version.is_empty() {
            return Err(DecodeError::ApiVersion);
        }
        match text("fieldsType") {
            "FieldsV1" => {}
            "" => return Err(DecodeError::NoFieldsType { index }),
            found => {
                return Err(DecodeError::FieldsType {
                    found: found.to_owned(),
                    index,
                });
            }
        }
        let fields = match value.get("fieldsV1") {
            None | Some(Value::Null) => FieldSet::new(),
            Some(fields) => FieldSet::from_json(fields).map_err(DecodeError::Fields)?,
        };
        // Keep the stored manager as it is. `Identity::new` would turn an empty one into `unknown`.
        let identity = Identity {
            manager: text("manager").to_owned(),
            ..Identity::new("", operation, api_version, text("subresource"))
        };
        let time = Timestamp::parse(text("time")).ok();
        Ok((
            identity,
            Self {
                api_version: api_version.to_owned(),
                time,
                fields,
            },
        ))
    }

    /// The key by which `metadata.managedFields` is sorted.
    fn rank<'a>(&'a self, identity: &'a Identity) -> (Operation, i64, &'a str, &'a str, &'a str) {
        (
            identity.operation,
            self.seconds(),
            &identity.manager,
            &self.api_version,
            &identity.subresource,
        )
    }

    fn seconds(&self) -> i64 {
        self.time.map_or(0, Timestamp::as_secs)
    }

    fn encode(&self, identity: &Identity) -> Value {
        let operation = match identity.operation {
            Operation::Apply => "Apply",
            Operation::Update => "Update",
        };
        let mut map = Map::new();
        map.insert("manager".into(), identity.manager.as_str().into());
        map.insert("operation".into(), operation.into());
        map.insert("apiVersion".into(), self.api_version.as_str().into());
        if let Some(time) = self.time {
            map.insert("time".into(), time.rfc3339().into());
        }
        map.insert("fieldsType".into(), "FieldsV1".into());
        map.insert("fieldsV1".into(), self.fields.to_json());
        if !identity.subresource.is_empty() {
            map.insert("subresource".into(), identity.subresource.as_str().into());
        }
        Value::Object(map)
    }
}

/// The parameters of a write other than an apply.
#[derive(Clone, Copy, Debug)]
pub struct UpdateOptions<'a> {
    /// The `fieldManager`, or the name from the user agent. An empty string counts as `unknown`.
    pub manager: &'a str,
    /// The `apiVersion` that the object is written in.
    pub api_version: &'a str,
    /// The subresource being written, or empty for the object itself.
    pub subresource: &'a str,
    /// The time of the write, which is recorded in whole seconds.
    pub time: Timestamp,
    /// Whether the resource has `/status`, so that `status` is not changed by a write to the object
    /// itself.
    pub status_subresource: bool,
}

/// Sets `metadata.managedFields` on `new`. The manager gains the added and modified fields. Other
/// managers lose the modified fields, and all managers lose the removed ones.
///
/// `live` is the old object, or `None` on a create. `new` is the object after defaulting and before
/// admission, with the client's `managedFields`. An empty list, or a single empty entry, resets the
/// managed fields. An existing object without managed fields gets none until its first apply. An
/// invalid list counts as absent.
pub fn track_update(
    schema: &Schema,
    type_id: TypeId,
    live: Option<&Value>,
    new: &mut Value,
    options: &UpdateOptions<'_>,
) {
    track_update_across(schema, type_id, live, new, options, &mut SamePaths);
}

/// [`track_update`] for a kind whose versions have different paths.
pub fn track_update_across(
    schema: &Schema,
    type_id: TypeId,
    live: Option<&Value>,
    new: &mut Value,
    options: &UpdateOptions<'_>,
    versions: &mut dyn Versions,
) {
    let before = live.and_then(managed_fields);
    // Ignore the client's list on a subresource. A list that the client sent back unchanged needs
    // no decoding.
    let sent = take_managed_fields(new)
        .filter(|sent| options.subresource.is_empty() && Some(sent) != before);
    let comparison = compare_owned(
        schema,
        type_id,
        live,
        new,
        options.subresource,
        options.status_subresource,
    );
    let given = match &sent {
        Some(list) if is_reset(list) => Some(Managed::default()),
        Some(list) => Managed::decode(Some(list))
            .ok()
            .filter(|managed| !managed.entries.is_empty()),
        None => None,
    };
    if given.is_none() && comparison.is_empty() {
        return set_managed_fields(new, before.cloned());
    }
    let mut managed = given.unwrap_or_else(|| Managed::decode(before).unwrap_or_default());
    // An existing object without entries stays untracked until its first apply.
    if live.is_none() || !managed.entries.is_empty() {
        let other_versions =
            live.map(|live| managed.compare_other_versions([live, new], options, versions));
        let other_versions = other_versions.unwrap_or_default();
        managed.update(
            Changes {
                own: comparison,
                other_versions,
            },
            options,
        );
    }
    managed.write(new);
}

/// Creates the entries for an object's first apply if it has no managed fields. A single
/// placeholder manager owns all existing fields.
pub(super) fn synthetic(
    schema: &Schema,
    type_id: TypeId,
    live: &Value,
    options: &UpdateOptions<'_>,
) -> Managed {
    let mut managed = Managed::default();
    let comparison = compare_owned(
        schema,
        type_id,
        None,
        live,
        options.subresource,
        options.status_subresource,
    );
    managed.update(
        Changes {
            own: comparison,
            other_versions: BTreeMap::new(),
        },
        options,
    );
    managed
}

/// The ownable fields that a write changed.
pub(super) fn compare_owned(
    schema: &Schema,
    type_id: TypeId,
    old: Option<&Value>,
    new: &Value,
    subresource: &str,
    status_subresource: bool,
) -> Comparison {
    let mut comparison = compare(schema, Spec::of_type(&Shape::Object(type_id)), old, new);
    if let Some(reset) = reset_fields(subresource, status_subresource) {
        comparison.changed = comparison.changed.difference_with_children(reset);
        comparison.removed = comparison.removed.difference_with_children(reset);
    }
    Comparison {
        changed: without_unowned(comparison.changed),
        removed: without_unowned(comparison.removed),
    }
}

/// The fields that a write to this subresource can never change.
pub(super) fn reset_fields(
    subresource: &str,
    status_subresource: bool,
) -> Option<&'static FieldSet> {
    match subresource {
        "" if status_subresource => Some(&RESET_BY_MAIN),
        "status" | "approval" => Some(&RESET_BY_STATUS),
        _ => None,
    }
}

pub(super) fn without_unowned(mut set: FieldSet) -> FieldSet {
    set.subtract(&UNOWNED);
    set
}

/// Whether the list is `[]` or `[{}]`, which is how a client resets the managed fields.
fn is_reset(list: &Value) -> bool {
    let Value::Array(list) = list else {
        return false;
    };
    match list.as_slice() {
        [] => true,
        [entry] => entry.as_object().is_some_and(Map::is_empty),
        _ => false,
    }
}

pub(super) fn managed_fields(object: &Value) -> Option<&Value> {
    object.get("metadata")?.get("managedFields")
}

pub(super) fn take_managed_fields(object: &mut Value) -> Option<Value> {
    object
        .get_mut("metadata")?
        .as_object_mut()?
        .remove("managedFields")
        .filter(Value::is_array)
}

pub(super) fn set_managed_fields(object: &mut Value, list: Option<Value>) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else {
        return;
    };
    match list {
        Some(list) => metadata.insert("managedFields".to_owned(), list),
        None => metadata.remove("managedFields"),
    };
}

/// Whether a write changes only the timestamps of managed fields and the `resourceVersion`, which
/// the server sets. If so, `new` gets the live object's managed fields, so that the write becomes a
/// no-op and clients see no new timestamps.
pub fn keep_times_if_unchanged(live: &Value, new: &mut Value) -> bool {
    let (Some(old), Some(now)) = (live.as_object(), new.as_object()) else {
        return live == new;
    };
    // Compare the metadata last, because that decodes the managed fields.
    let same_body = old.len() == now.len()
        && old.iter().all(|(name, value)| {
            now.get(name)
                .is_some_and(|other| name == "metadata" || value == other)
        })
        && same_metadata(&live["metadata"], &new["metadata"]);
    if same_body {
        set_managed_fields(new, managed_fields(live).cloned());
    }
    same_body
}

fn same_metadata(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else {
        return old == new;
    };
    let compared = |name: &str| name != "managedFields" && name != "resourceVersion";
    old.iter()
        .filter(|(name, _)| compared(name))
        .all(|(name, value)| new.get(name) == Some(value))
        && new
            .keys()
            .filter(|name| compared(name))
            .all(|name| old.contains_key(name))
        && equal_ignoring_times(old.get("managedFields"), new.get("managedFields"))
}

fn equal_ignoring_times(old: Option<&Value>, new: Option<&Value>) -> bool {
    match (Managed::decode(old), Managed::decode(new)) {
        (Ok(mut old), Ok(mut new)) => {
            for entry in old.entries.values_mut().chain(new.entries.values_mut()) {
                entry.time = None;
            }
            old == new
        }
        _ => old == new,
    }
}
