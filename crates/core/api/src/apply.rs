//! Server-side apply and field ownership tracking, as pure functions of JSON values and the schema
//! table.
//!
//! The rules follow Kubernetes' structured-merge-diff and its `managedfields` package. This module
//! does not set defaults, validate, store objects or read a clock. The caller must default and
//! validate the applied object.

mod check;
mod compare;
mod field_set;
mod kubectl;
mod last_applied;
mod managed_fields;
mod merge;
mod mutation;
mod path;
mod prune;
mod typed;
mod versions;

use std::collections::BTreeMap;

use coracle_base::Timestamp;
use serde_json::Value;

use self::kubectl::KubectlTakeover;
use self::managed_fields::{
    Changes, Entry, Identity, Managed, compare_owned, reset_fields, synthetic, take_managed_fields,
    without_unowned,
};
use self::typed::{Spec, field_set};

pub use check::SchemaMismatch;
pub use field_set::FieldSet;
pub use managed_fields::{
    Operation, UPDATE_ENTRIES_MAX, UpdateOptions, keep_times_if_unchanged, track_status,
    track_update, track_update_across,
};
pub use mutation::{MutationError, mutate};
pub use path::{PathElement, Scalar};
pub use versions::Versions;

use crate::schema::{Schema, Shape, TypeId};
use crate::{Cause, Reason, Status, StatusDetails};

/// The manager of everything that an object held before its first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// The size in bytes at which an error stops listing schema mismatches or conflicts. Each item
/// repeats its path and manager, which may be long.
const LISTED_BYTES_MAX: usize = 256 << 10;

/// The parameters of a server-side apply request.
#[derive(Clone, Copy, Debug)]
pub struct ApplyOptions<'a> {
    /// The `fieldManager`. The caller must check that it is not empty.
    pub manager: &'a str,
    /// Whether to take conflicting fields from other managers instead of rejecting the request.
    pub force: bool,
    /// Whether the manager takes kubectl's place, and gets the result of a client-side
    /// `kubectl apply`.
    ///
    /// Fields set by kubectl commands do not conflict. Fields from kubectl's last apply count as
    /// the manager's own, and a null removes a field that either of them has set. Kubernetes has no
    /// such option. It must not be used for subresources.
    pub replaces_kubectl: bool,
    /// The `apiVersion` from the request path.
    pub api_version: &'a str,
    /// The kind from the request path.
    pub kind: &'a str,
    /// The subresource being written, or empty for the object itself.
    pub subresource: &'a str,
    /// The time of the write, which is recorded in whole seconds.
    pub time: Timestamp,
    /// Whether the resource has `/status`, so that `status` is not changed by a write to the object
    /// itself.
    pub status_subresource: bool,
}

/// One field that another manager owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The manager as it appears in messages, such as `"kubectl" using apps/v1`.
    pub manager: String,
    /// The path of the conflicting field.
    pub path: Vec<PathElement>,
}

impl Conflict {
    /// Formats the field's path, such as `.spec.template.spec.containers[name="c"].image`.
    pub fn field(&self) -> String {
        self.path.iter().map(ToString::to_string).collect()
    }
}

/// The reason why a configuration was not applied. The messages match those of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// 400: the configuration's kind or version does not match the request path.
    #[error("invalid object type: {found}")]
    WrongType {
        /// The stated kind, as Go prints it: `apps/v2, Kind=Deployment`.
        found: String,
    },
    /// 400: the configuration holds managed fields.
    #[error("metadata.managedFields must be nil")]
    ManagedFields,
    /// 409: other managers own fields that the configuration would change.
    #[error("{}", conflict_message(.0))]
    Conflicts(Vec<Conflict>),
    /// 500 without a reason: the configuration does not fit the schema.
    #[error("failed to create typed patch object ({object}): {}", mismatch_message(.mismatches))]
    SchemaMismatches {
        /// The object, in the form `<namespace>/<name>; <kind>`.
        object: String,
        /// The mismatches with the schema.
        mismatches: Vec<SchemaMismatch>,
    },
    /// 500 without a reason: the live object's managed fields cannot be decoded.
    #[error("failed to decode managed fields: {0}")]
    Record(managed_fields::DecodeError),
}

fn mismatch_message(mismatches: &[SchemaMismatch]) -> String {
    match mismatches {
        [one] => one.to_string(),
        many => many.iter().fold("errors:".to_owned(), |text, mismatch| {
            format!("{text}\n  {mismatch}")
        }),
    }
}

fn conflict_message(conflicts: &[Conflict]) -> String {
    if let [one] = conflicts {
        return format!(
            "Apply failed with 1 conflict: conflict with {}: {}",
            one.manager,
            one.field()
        );
    }
    let mut lines = Vec::with_capacity(conflicts.len() + 1);
    for of_one in conflicts.chunk_by(|a, b| a.manager == b.manager) {
        lines.push(format!("conflicts with {}:", of_one[0].manager));
        lines.extend(
            of_one
                .iter()
                .map(|conflict| format!("- {}", conflict.field())),
        );
    }
    format!(
        "Apply failed with {} conflicts: {}",
        conflicts.len(),
        lines.join("\n")
    )
}

impl From<ApplyError> for Status {
    fn from(error: ApplyError) -> Self {
        let message = error.to_string();
        match error {
            ApplyError::WrongType { .. } | ApplyError::ManagedFields => Self::bad_request(message),
            ApplyError::SchemaMismatches { .. } | ApplyError::Record(_) => {
                Self::failure(500, None, message)
            }
            ApplyError::Conflicts(conflicts) => {
                let causes = conflicts.iter().map(|conflict| Cause {
                    reason: "FieldManagerConflict".into(),
                    message: format!("conflict with {}", conflict.manager),
                    field: conflict.field(),
                });
                Self::failure(409, Some(Reason::Conflict), message).with_details(StatusDetails {
                    causes: causes.collect(),
                    ..StatusDetails::default()
                })
            }
        }
    }
}

/// Applies a configuration to the live object, or creates a new object if there is none. The result
/// includes `metadata.managedFields`.
///
/// `config` is everything that the manager wants, `apiVersion`, `kind` and `metadata.name`
/// included. Apply removes the fields that the manager no longer lists, unless another manager owns
/// them. The result equals the live object when nothing changes (see also
/// [`keep_times_if_unchanged`]); otherwise it still has to be defaulted and validated.
pub fn apply(
    schema: &Schema,
    type_id: TypeId,
    live: Option<&Value>,
    config: &Value,
    options: &ApplyOptions<'_>,
) -> Result<Value, ApplyError> {
    apply_across(
        schema,
        type_id,
        live,
        config,
        options,
        &mut versions::SamePaths,
    )
}

/// [`apply`] for a kind whose versions have different paths.
pub fn apply_across(
    schema: &Schema,
    type_id: TypeId,
    live: Option<&Value>,
    config: &Value,
    options: &ApplyOptions<'_>,
    versions: &mut dyn Versions,
) -> Result<Value, ApplyError> {
    let shape = Shape::Object(type_id);
    let spec = Spec::of_type(&shape);
    check_config(schema, type_id, config, options.api_version, options.kind)?;
    let mut base = live
        .cloned()
        .unwrap_or_else(|| Value::Object(serde_json::Map::new()));
    let record = take_managed_fields(&mut base);
    for (name, value) in [("apiVersion", options.api_version), ("kind", options.kind)] {
        base[name] = Value::String(value.to_owned());
    }
    let mut managed = Managed::decode(record.as_ref()).map_err(ApplyError::Record)?;
    // An existing object without managed fields gets a placeholder owner, so that its current
    // values still cause conflicts.
    if live.is_some() && managed.entries.is_empty() {
        managed = synthetic(
            schema,
            type_id,
            &base,
            &options.update_of(BEFORE_FIRST_APPLY),
        );
    }
    let takeover = options
        .replaces_kubectl
        .then(|| KubectlTakeover::new(schema, spec, config));
    let config = takeover
        .as_ref()
        .map_or(config, |takeover| &*takeover.config);
    let exempt = match &takeover {
        Some(takeover) if live.is_some() => takeover.take_over(&base, &mut managed, options),
        _ => FieldSet::new(),
    };
    let apply = Apply {
        schema,
        type_id,
        spec,
        base: &base,
        config,
        managed: &managed,
        options,
    };
    let mut object = match apply.run(options.force, &exempt, versions) {
        Err(conflicts) => apply
            .retry_for_kubectl(conflicts, versions)
            .map_err(ApplyError::Conflicts)?,
        Ok(object) => object,
    };
    if let Some(takeover) = &takeover {
        takeover.refresh_annotation(&mut object);
    } else if options.manager == last_applied::KUBECTL {
        last_applied::refresh(&mut object, config);
    }
    Ok(object)
}

/// Rejects a configuration that is invalid regardless of the live object. It must have the given
/// `apiVersion` and kind.
pub fn check_config(
    schema: &Schema,
    type_id: TypeId,
    config: &Value,
    api_version: &str,
    kind: &str,
) -> Result<(), ApplyError> {
    let text = |name: &str| config.get(name).and_then(Value::as_str).unwrap_or_default();
    let found = go_kind(text("apiVersion"), text("kind"));
    if text("apiVersion") != api_version || text("kind") != kind {
        return Err(ApplyError::WrongType { found });
    }
    if managed_fields::managed_fields(config).is_some_and(Value::is_array) {
        return Err(ApplyError::ManagedFields);
    }
    let mismatches = check::check(schema, Spec::of_type(&Shape::Object(type_id)), config);
    if mismatches.is_empty() {
        return Ok(());
    }
    let metadata = |name: &str| {
        config
            .pointer(&format!("/metadata/{name}"))
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let object = format!("{}/{}; {found}", metadata("namespace"), metadata("name"));
    Err(ApplyError::SchemaMismatches { object, mismatches })
}

/// Formats a kind as Go does, with an empty string before the slash for the core group.
fn go_kind(api_version: &str, kind: &str) -> String {
    let slash = if api_version.contains('/') { "" } else { "/" };
    format!("{slash}{api_version}, Kind={kind}")
}

impl<'a> ApplyOptions<'a> {
    fn update_of(&self, manager: &'a str) -> UpdateOptions<'a> {
        UpdateOptions {
            manager,
            api_version: self.api_version,
            subresource: self.subresource,
            time: self.time,
            status_subresource: self.status_subresource,
        }
    }
}

struct Apply<'a> {
    schema: &'a Schema,
    type_id: TypeId,
    spec: Spec<'a>,
    /// The live object without its managed fields.
    base: &'a Value,
    config: &'a Value,
    managed: &'a Managed,
    options: &'a ApplyOptions<'a>,
}

impl Apply<'_> {
    /// Runs the apply. Fields in `exempt` may change owner without a conflict.
    fn run(
        &self,
        force: bool,
        exempt: &FieldSet,
        versions: &mut dyn Versions,
    ) -> Result<Value, Vec<Conflict>> {
        let options = self.options;
        let me = Identity::new(
            options.manager,
            Operation::Apply,
            options.api_version,
            options.subresource,
        );
        let mut managed = self.managed.clone();
        // Remove this manager's entry, so that `managed` holds only the other owners during pruning
        // and conflict detection.
        let previous = managed.entries.remove(&me);
        let mut mine = field_set(self.schema, self.spec, self.config);
        if let Some(reset) = reset_fields(options.subresource, options.status_subresource) {
            mine = mine.difference_with_children(reset);
        }
        let mut object = merge::merge(self.schema, self.spec, Some(self.base), self.config);
        if let Some(previous) = &previous {
            let pruned = self.prune(object, previous, &mine, &managed, versions);
            // Merge again: pruning removes empty lists, which no manager owns, and a null takes
            // effect only after pruning has emptied its field.
            object = merge::merge(self.schema, self.spec, Some(&pruned), self.config);
        }
        if !managed.entries.is_empty() {
            let changes = self.changes(&object, &managed, versions);
            if !force {
                let conflicts = conflicts(&managed, &changes, exempt);
                if !conflicts.is_empty() {
                    return Err(conflicts);
                }
            }
            managed.take(&changes);
        }
        let mine = without_unowned(mine);
        if !mine.is_empty() {
            let now = Some(options.time.truncate_to_secs());
            // An apply that changes nothing keeps the previous timestamp.
            let time = match previous {
                Some(previous) if object == *self.base => previous.time,
                _ => now,
            };
            let entry = Entry {
                api_version: options.api_version.to_owned(),
                time,
                fields: mine,
            };
            managed.entries.insert(me, entry);
        }
        managed.write(&mut object);
        Ok(object)
    }

    /// Returns what the apply changes, in each version that another manager uses.
    fn changes(&self, object: &Value, others: &Managed, versions: &mut dyn Versions) -> Changes {
        let options = self.options;
        let update = options.update_of(options.manager);
        Changes {
            own: compare_owned(
                self.schema,
                self.type_id,
                Some(self.base),
                object,
                options.subresource,
                options.status_subresource,
            ),
            other_versions: others.compare_other_versions([self.base, object], &update, versions),
        }
    }

    fn prune(
        &self,
        object: Value,
        previous: &Entry,
        mine: &FieldSet,
        others: &Managed,
        versions: &mut dyn Versions,
    ) -> Value {
        let mut owned = BTreeMap::from([(self.options.api_version, mine.clone())]);
        for entry in others.entries.values() {
            let fields = owned.entry(entry.api_version.as_str()).or_default();
            *fields = std::mem::take(fields).union(entry.fields.clone());
        }
        let beside = owned.get(previous.api_version.as_str());
        // Pruning across versions needs conversions, so avoid it where possible. It is necessary in
        // two cases: no current owner uses the version of the previous apply, or fields of that
        // apply have been dropped and an owner in another version may still hold them.
        if beside
            .is_none_or(|fields| owned.len() > 1 && !previous.fields.difference(fields).is_empty())
            && let Some(pruned) = prune::prune_across(&object, previous, &owned, versions)
        {
            return pruned;
        }
        let owned = owned
            .into_values()
            .reduce(FieldSet::union)
            .unwrap_or_default();
        prune::prune(self.schema, self.spec, object, &previous.fields, &owned)
    }

    /// `kubectl` takes over the fields of its client-side apply, unless another manager has changed
    /// them.
    fn retry_for_kubectl(
        &self,
        conflicts: Vec<Conflict>,
        versions: &mut dyn Versions,
    ) -> Result<Value, Vec<Conflict>> {
        let options = self.options;
        if options.manager != last_applied::KUBECTL {
            return Err(conflicts);
        }
        let Some(own) =
            last_applied::unchanged_since(self.schema, self.spec, self.base, options.api_version)
        else {
            return Err(conflicts);
        };
        self.run(false, &own, versions)
    }
}

/// Lists the changed fields that other managers own.
fn conflicts(managed: &Managed, changes: &Changes, exempt: &FieldSet) -> Vec<Conflict> {
    let mut conflicts = Vec::new();
    let mut bytes = 0;
    for (identity, entry) in &managed.entries {
        entry
            .fields
            .intersection(&changes.of(entry).changed)
            .difference(exempt)
            .visit(&mut Vec::new(), &mut |path| {
                if bytes < LISTED_BYTES_MAX {
                    let conflict = Conflict {
                        manager: identity.to_string(),
                        path: path.to_vec(),
                    };
                    bytes += conflict.manager.len() + conflict.field().len();
                    conflicts.push(conflict);
                }
            });
    }
    conflicts
}

#[cfg(test)]
mod tests;
