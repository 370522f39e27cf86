//! Server-side apply and the record of field ownership, as pure functions on JSON values and the
//! schema table.
//!
//! The rules are those of Kubernetes' structured-merge-diff and of its `managedfields` package.
//! Nothing here defaults, validates, stores or reads a clock: an applied object still has to be
//! defaulted and validated by the caller.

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

use self::kubectl::Handover;
use self::managed_fields::{
    Changes, Entry, Identity, Managed, compare_owned, reset_fields, synthetic, take_managed_fields,
    without_unowned,
};
use self::typed::{Spec, field_set};

pub use check::Misfit;
pub use field_set::FieldSet;
pub use managed_fields::{
    Operation, UPDATE_ENTRIES_MAX, UpdateOptions, keep_times_if_unchanged, track_status,
    track_update, track_update_across,
};
pub use mutation::mutate;
pub use path::{PathElement, Scalar};
pub use versions::Versions;

use crate::schema::{Schema, Shape, TypeId};
use crate::{Cause, Reason, Status, StatusDetails};

/// The manager of everything that an object held before its first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// The bytes of misfits or conflicts from which an error lists no more. Each repeats its path and
/// its manager, which may be long.
const LISTED_BYTES_MAX: usize = 256 << 10;

/// An apply.
#[derive(Clone, Copy, Debug)]
pub struct ApplyOptions<'a> {
    /// The `fieldManager`, which must not be empty: the caller has checked that.
    pub manager: &'a str,
    /// Whether fields are taken from other managers rather than refused.
    pub force: bool,
    /// Whether the manager takes kubectl's place, and gets the result of a client-side
    /// `kubectl apply`.
    ///
    /// The fields of kubectl's commands cause no conflict. The fields of kubectl's last apply count
    /// as the manager's own, and a null removes a field that either has set. Kubernetes has no such
    /// option, and it is not for subresources.
    pub replaces_kubectl: bool,
    /// The `apiVersion` that the request's path names.
    pub api_version: &'a str,
    /// The kind that the request's path names.
    pub kind: &'a str,
    /// The subresource that is written, empty for the object itself.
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
    /// The manager, as messages name it: `"kubectl" using apps/v1`.
    pub manager: String,
    /// The field.
    pub path: Vec<PathElement>,
}

impl Conflict {
    /// The field, as in `.spec.template.spec.containers[name="c"].image`.
    pub fn field(&self) -> String {
        self.path.iter().map(ToString::to_string).collect()
    }
}

/// Why a configuration was not applied; the texts are Kubernetes' own.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// 400: the configuration is of another kind or version than the path says.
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
    #[error("failed to create typed patch object ({object}): {}", misfit_message(.misfits))]
    Misfits {
        /// Which object: `<namespace>/<name>; <kind>`.
        object: String,
        /// The mismatches with the schema.
        misfits: Vec<Misfit>,
    },
    /// 500 without a reason: the live object's managed fields do not read.
    #[error("failed to decode managed fields: {0}")]
    Record(managed_fields::DecodeError),
}

fn misfit_message(misfits: &[Misfit]) -> String {
    match misfits {
        [one] => one.to_string(),
        many => many.iter().fold("errors:".to_owned(), |text, misfit| {
            format!("{text}\n  {misfit}")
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
            ApplyError::Misfits { .. } | ApplyError::Record(_) => Self::failure(500, None, message),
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

/// The object that a configuration makes of the live one, or a new one where there is none; with
/// its `metadata.managedFields`.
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
    check_config(schema, type_id, config, (options.api_version, options.kind))?;
    let mut base = live
        .cloned()
        .unwrap_or_else(|| Value::Object(serde_json::Map::new()));
    let record = take_managed_fields(&mut base);
    for (name, value) in [("apiVersion", options.api_version), ("kind", options.kind)] {
        base[name] = Value::String(value.to_owned());
    }
    let mut managed = Managed::decode(record.as_ref()).map_err(ApplyError::Record)?;
    if live.is_some() && managed.entries.is_empty() {
        managed = synthetic(
            schema,
            type_id,
            &base,
            &options.update_of(BEFORE_FIRST_APPLY),
        );
    }
    let handover = options
        .replaces_kubectl
        .then(|| Handover::new(schema, spec, config));
    let config = handover
        .as_ref()
        .map_or(config, |handover| &handover.config);
    let excused = match &handover {
        Some(handover) if live.is_some() => handover.take_over(&base, &mut managed, options),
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
    let mut object = match apply.run(options.force, &excused, versions) {
        Err(conflicts) => apply
            .retry_for_kubectl(conflicts, versions)
            .map_err(ApplyError::Conflicts)?,
        Ok(object) => object,
    };
    if let Some(handover) = &handover {
        handover.refresh_annotation(&mut object);
    } else if options.manager == last_applied::KUBECTL {
        last_applied::refresh(&mut object, config);
    }
    Ok(object)
}

/// Refuses a configuration that no live object could take. `expected` is its `apiVersion` and its
/// kind.
pub fn check_config(
    schema: &Schema,
    type_id: TypeId,
    config: &Value,
    expected: (&str, &str),
) -> Result<(), ApplyError> {
    let text = |name: &str| config.get(name).and_then(Value::as_str).unwrap_or_default();
    let kind = go_kind(text("apiVersion"), text("kind"));
    if (text("apiVersion"), text("kind")) != expected {
        return Err(ApplyError::WrongType { found: kind });
    }
    if managed_fields::managed_fields(config).is_some_and(Value::is_array) {
        return Err(ApplyError::ManagedFields);
    }
    let misfits = check::check(schema, Spec::of_type(&Shape::Object(type_id)), config);
    if misfits.is_empty() {
        return Ok(());
    }
    let metadata = |name: &str| {
        config
            .pointer(&format!("/metadata/{name}"))
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let object = format!("{}/{}; {kind}", metadata("namespace"), metadata("name"));
    Err(ApplyError::Misfits { object, misfits })
}

/// A kind as Go prints it: the core group is an empty text before the slash.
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
    /// The live object without its record.
    base: &'a Value,
    config: &'a Value,
    managed: &'a Managed,
    options: &'a ApplyOptions<'a>,
}

impl Apply<'_> {
    /// The fields of `excused` change their manager without a conflict.
    fn run(
        &self,
        force: bool,
        excused: &FieldSet,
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
        let previous = managed.entries.remove(&me);
        let mut mine = field_set(self.schema, self.spec, self.config);
        if let Some(reset) = reset_fields(options.subresource, options.status_subresource) {
            mine = mine.difference_with_children(reset);
        }
        let mut object = merge::merge(self.schema, self.spec, Some(self.base), self.config);
        if let Some(previous) = &previous {
            let pruned = self.prune(object, previous, &mine, &managed, versions);
            // No manager owns an empty list, so pruning removes it. A null takes effect only once
            // pruning has emptied its place.
            object = merge::merge(self.schema, self.spec, Some(&pruned), self.config);
        }
        let comparison = compare_owned(
            self.schema,
            self.type_id,
            Some(self.base),
            &object,
            options.subresource,
            options.status_subresource,
        );
        let update = options.update_of(options.manager);
        let elsewhere = managed.compare_elsewhere([self.base, &object], &update, versions);
        let changes = Changes {
            own: comparison,
            elsewhere,
        };
        if !force {
            let conflicts = conflicts(&managed, &changes, excused);
            if !conflicts.is_empty() {
                return Err(conflicts);
            }
        }
        managed.take(&changes);
        let mine = without_unowned(mine);
        if !mine.is_empty() {
            let now = Some(options.time.truncate_to_secs());
            // An apply that changes nothing leaves no trace in time.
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

/// What others own of what would change.
fn conflicts(managed: &Managed, changes: &Changes, excused: &FieldSet) -> Vec<Conflict> {
    let mut conflicts = Vec::new();
    let mut bytes = 0;
    for (identity, entry) in &managed.entries {
        entry
            .fields
            .intersection(&changes.of(entry).changed)
            .difference(excused)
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
