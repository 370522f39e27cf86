//! The ControllerRevisions of a workload: one for each pod template that it has had.
//!
//! `kubectl rollout undo` sends a revision's `data` as a strategic merge patch, so the data has
//! exactly that form.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api::resources::CONTROLLER_REVISIONS;
use coracle_api::typed::{ControllerRevision, Workload};
use coracle_api::{Object, ObjectKey, canonical_json};
use coracle_base::OrderBy as _;
use coracle_store::View;
use serde_json::{Value, json};

use super::{BATCH_MAX, Owner};
use crate::Action;
use crate::object::{controller_reference, delete, patch, selector_of, value_of};

/// The alphabet of generated names. It has no vowels, so that it cannot spell words.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
/// The maximum length of a revision name's prefix, as in Kubernetes.
const PREFIX_MAX: usize = 223;

/// Hashes a template with FNV-1a over its canonical bytes and the collision count, and encodes the
/// result in [`ALPHABET`].
pub(crate) fn template_hash(template: &Value, collisions: i64) -> String {
    let mut bytes = canonical_json(template);
    if collisions > 0 {
        bytes.extend(collisions.to_le_bytes());
    }
    let hash = bytes.iter().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    });
    format!("{hash:010}")
        .bytes()
        .map(|digit| char::from(ALPHABET[usize::from(digit) % ALPHABET.len()]))
        .collect()
}

#[derive(Clone, Debug)]
pub(crate) struct Revision {
    pub(crate) object: Arc<Object>,
    value: Arc<Value>,
}

impl Revision {
    pub(crate) fn name(&self) -> &str {
        &self.object.key().name
    }

    /// Returns the pod template. It may be arbitrary JSON, since clients can write revisions.
    pub(crate) fn template(&self) -> &Value {
        Workload(ControllerRevision(&self.value).data())
            .spec()
            .template()
            .json()
    }

    fn number(&self) -> i64 {
        ControllerRevision(&self.value).revision()
    }
}

/// The revisions of a workload.
#[derive(Debug)]
pub(crate) struct History {
    /// The revision of the workload's current template.
    pub(crate) newest: Revision,
    /// The other revisions, oldest first.
    pub(crate) older: Vec<Revision>,
}

impl History {
    /// Returns the history, or else the actions that must happen first: adopting revisions, or
    /// making the current template the newest revision.
    pub(super) fn of(view: &View, set: &Owner<'_>, hash_label: &str) -> Result<Self, Vec<Action>> {
        let selector = selector_of(set.value);
        let mut revisions = Vec::new();
        let mut adoptions = Vec::new();
        for object in view.list(&CONTROLLER_REVISIONS, Some(&set.object.key().namespace)) {
            match object.metadata().controller() {
                Some(owner) if Some(&owner.uid) == set.object.metadata().uid.as_ref() => {
                    revisions.extend(value_of(view, object).map(|value| Revision {
                        object: Arc::clone(object),
                        value,
                    }));
                }
                None if adoptions.len() < BATCH_MAX
                    && selector.matches(&object.metadata().labels) =>
                {
                    adoptions.push(set.set_owned(object, true));
                }
                _ => {}
            }
        }
        if !adoptions.is_empty() {
            return Err(adoptions);
        }
        revisions.order_by_key(Revision::number);
        let mut template = Workload(set.value).spec().template().json().clone();
        // Revisions store the template with this directive, so that an undo replaces the template
        // instead of merging it.
        template["$patch"] = "replace".into();
        let highest = revisions.last().map_or(0, Revision::number);
        let next = highest.saturating_add(1);
        match revisions
            .iter()
            .rposition(|revision| *revision.template() == template)
            .map(|at| revisions.remove(at))
        {
            Some(newest) if newest.number() == highest => Ok(Self {
                newest,
                older: revisions,
            }),
            // A rollback: the template's existing revision is renumbered rather than recorded
            // again.
            Some(earlier) => Err(vec![patch(
                &earlier.object,
                None,
                json!({"revision": next}),
            )]),
            None => Err(vec![record(view, set, template, hash_label, next)]),
        }
    }

    /// Deletes the oldest revisions beyond `revisionHistoryLimit`. Revisions whose `label_of` is in
    /// `used` are kept and do not count toward the limit.
    pub(super) fn prune(
        &self,
        set: &Value,
        used: &BTreeSet<&str>,
        label_of: fn(&Revision) -> &str,
    ) -> Vec<Action> {
        // A StatefulSet with a negative limit keeps all revisions.
        let limit = usize::try_from(Workload(set).spec().revision_history_limit().unwrap_or(10))
            .unwrap_or(usize::MAX);
        let unused = self.older.iter().rev().filter(|revision| {
            !used.contains(label_of(revision)) && !revision.object.is_terminating()
        });
        unused
            .skip(limit)
            .take(BATCH_MAX)
            .map(|revision| delete(&revision.object, None))
            .collect()
    }
}

/// Creates the revision for a template. If its name is taken, increments the collision count
/// instead, which changes the hash.
fn record(
    view: &View,
    set: &Owner<'_>,
    template: Value,
    hash_label: &str,
    revision: i64,
) -> Action {
    let collisions = Workload(set.value).status().collision_count().unwrap_or(0);
    let hash = template_hash(&template, collisions);
    let prefix: String = set.object.key().name.chars().take(PREFIX_MAX).collect();
    let name = format!("{}-{hash}", prefix.trim_end_matches('.'));
    let key = ObjectKey::new(CONTROLLER_REVISIONS, &set.object.key().namespace, &name);
    if view.object(&key).is_some() {
        return patch(
            set.object,
            Some("status"),
            json!({"status": {"collisionCount": collisions + 1}}),
        );
    }
    let mut labels = template["metadata"]["labels"].clone();
    labels[hash_label] = hash.into();
    let object = json!({
        "apiVersion": "apps/v1",
        "kind": "ControllerRevision",
        "metadata": {
            "name": name,
            "labels": labels,
            // `kubectl rollout history` reads the change cause here.
            "annotations": Workload(set.value).metadata().annotations().json(),
            "ownerReferences": [controller_reference(set.object, &set.gvk)],
        },
        "data": {"spec": {"template": template}},
        "revision": revision,
    });
    Action::Create { key, object }
}
