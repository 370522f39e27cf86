//! The stored record of a restore, which [`crate::member_controller::Restores`] completes.
//!
//! A namespace has one record, and so one restore at a time. Every write of a restore commits
//! together with a change of the record, on the condition that the record is as the writer saw it.
//! A client or a member that has stood still therefore changes nothing once it continues.
//!
//! What does not fit into the record lies in objects beside it, named `NAMESPACE/ID/SECTION/NAME`.
//! None of these objects is in the namespace, because that may not exist yet.

use std::sync::Arc;

use coracle_api::{Attributes, GroupResource, Object, ObjectKey, canonical_json};
use coracle_store::{Precondition, Transaction, View, Write};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::items::Item;
use super::{Existing, Plan};

/// The resource of the records. Each has the name of its namespace.
pub const RESTORES: GroupResource = GroupResource::builtin("coracle.dev", "restores");
/// The resource of a restore's items, plan and journal.
pub const RESTORE_PARTS: GroupResource = GroupResource::builtin("coracle.dev", "restoreparts");

/// One restore, from its client's first request until a day after its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restore {
    pub id: String,
    pub namespace: String,
    pub subject: Subject,
    /// The name of the member that does the work. It has the uploaded images, and keeps the undo.
    pub member: String,
    /// The cluster's incarnation at the start. A later one may lack the files that were staged.
    pub(crate) incarnation: String,
    pub phase: Phase,
    /// How often the record has been saved. It makes each save a change.
    pub(crate) saves: u64,
    /// The name of the last item that has been written.
    pub(crate) written: String,
    /// How far the next item has got, or the latest journal entry during a rollback.
    pub(crate) progress: Progress,
    /// How many entries the journal has had.
    pub(crate) entries: u32,
    /// How many keys have been written.
    pub keys: usize,
    /// The name of the backup of what the restore replaces, once that is saved.
    pub undo: Option<String>,
    pub warnings: Vec<String>,
    /// Why the restore is refused or rolled back.
    pub failure: Option<Failure>,
    /// Why the rollback cannot bring all of the old state back. The workloads then stay stopped.
    pub damage: Option<String>,
}

/// What a restore brings back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Subject {
    /// The items that the client adds.
    #[serde(rename_all = "camelCase")]
    Namespace {
        /// What to do with something that exists and may differ.
        existing: Existing,
        /// The time of the backup, in RFC 3339 format.
        saved_at: String,
    },
    /// The files of one claim, which a node has already.
    Claim {
        /// The name of the claim.
        name: String,
        /// The node that has the files.
        node: String,
        /// The ID of the upload, or of the kept files.
        source: String,
        /// Whether to delete pods that no controller would create again.
        force: bool,
    },
}

/// The phases of a restore, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The client adds the items.
    Describing,
    /// The member compares the items with the cluster, and makes a plan.
    Checking,
    /// The client uploads the files and the images that the plan needs.
    Uploading,
    /// Nodes fill new volumes, while the application still serves from the old ones.
    Staging,
    /// The workloads and the claims are marked, which stops the former and closes the latter.
    Holding,
    /// The pods end.
    Stopping,
    /// The member saves what will be replaced.
    SavingUndo,
    /// The items are written, each with a journal entry that undoes it.
    Writing,
    /// The restore can no longer fail. The old volumes are released, and the workloads start.
    Finishing,
    /// In place of the phases that remain, the journal is undone.
    RollingBack,
    /// The items are deleted.
    Cleaning,
    /// Only the outcome is left.
    Ended,
}

impl Phase {
    /// Whether the member waits for the client. The namespace is untouched so far.
    pub(crate) fn awaits_client(self) -> bool {
        matches!(self, Self::Describing | Self::Uploading)
    }

    pub(crate) fn can_fail(self) -> bool {
        self < Self::Finishing
    }
}

/// The steps of writing one object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Progress {
    #[default]
    Untouched,
    /// Its predecessor has been deleted or copied.
    Cleared,
    /// It has been created, and has no status yet.
    Created,
    Written,
}

/// Why a restore has not happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Failure {
    /// These exist and may differ from the backup, and [`Existing::Refuse`] forbids that.
    Conflicts(Vec<String>),
    /// An earlier restore has left these half replaced, and only [`Existing::Replace`] ends that.
    Unfinished(Vec<String>),
    /// It could not succeed, for these reasons.
    Obstacles(Vec<String>),
    /// A client has canceled it.
    Canceled,
    /// A step has failed with this message.
    Step(String),
}

#[derive(Deserialize)]
struct Stored<T> {
    spec: T,
}

impl Restore {
    /// Returns the latest restore of a namespace.
    pub fn find(view: &View, namespace: &str) -> Option<Self> {
        read(view.object(&Self::key(namespace))?)
    }

    pub fn key(namespace: &str) -> ObjectKey {
        ObjectKey::new(RESTORES, "", namespace)
    }

    /// Returns the condition on which a client may change a namespace's keys, or `None` while a
    /// restore could replace that change without having it in its undo. Pods need no such check,
    /// because they have ended before the undo is saved.
    pub fn admit_client(view: &View, namespace: &str) -> Option<Precondition> {
        let is_replacing = |restore: Self| {
            matches!(
                restore.phase,
                Phase::Stopping | Phase::SavingUndo | Phase::Writing | Phase::RollingBack
            ) && restore.plan(view).spec.needs_undo
        };
        let is_open = !Self::find(view, namespace).is_some_and(is_replacing);
        is_open.then(|| Precondition::unchanged(view, Self::key(namespace)))
    }

    /// The condition that the record is still as in `view`.
    pub(crate) fn unchanged(&self, view: &View) -> Precondition {
        Precondition::unchanged(view, Self::key(&self.namespace))
    }

    /// Returns the transaction that stores a changed record, unless it differs from that in `view`.
    pub(crate) fn save(&self, view: &View, change: impl FnOnce(&mut Self)) -> Transaction {
        let mut changed = self.clone();
        changed.saves += 1;
        change(&mut changed);
        Transaction {
            preconditions: vec![self.unchanged(view)],
            writes: vec![put(Self::key(&self.namespace), &changed)],
            ..Transaction::default()
        }
    }

    /// Begins the rollback.
    pub(crate) fn fail(&mut self, failure: Failure) {
        self.failure = Some(failure);
        self.phase = Phase::RollingBack;
        self.progress = Progress::Untouched;
    }

    /// Lets another member continue. It rolls the restore back, unless that can no longer fail.
    pub(crate) fn take_over(&mut self, member: &str, failure: Failure) {
        if self.phase.can_fail() {
            self.fail(failure);
        }
        member.clone_into(&mut self.member);
    }

    pub(crate) fn existing(&self) -> Existing {
        match self.subject {
            Subject::Namespace { existing, .. } => existing,
            Subject::Claim { .. } => Existing::Replace,
        }
    }

    /// Returns the plan, which is empty before the check.
    pub fn plan(&self, view: &View) -> Arc<StoredPlan> {
        view.typed(&self.plan_key()).unwrap_or_default()
    }

    pub(crate) fn plan_key(&self) -> ObjectKey {
        self.part_key("plan")
    }

    pub(crate) fn item_key(&self, name: &str) -> ObjectKey {
        self.part_key(&format!("items/{name}"))
    }

    /// The numbers fall, so that a listing begins with the latest entry.
    pub(crate) fn next_entry_key(&self) -> ObjectKey {
        self.part_key(&format!("journal/{:010}", u32::MAX - self.entries))
    }

    fn part_key(&self, name: &str) -> ObjectKey {
        let name = format!("{}/{}/{name}", self.namespace, self.id);
        ObjectKey::new(RESTORE_PARTS, "", &name)
    }

    /// Lists the items whose names follow `after`, with these names.
    pub fn items<'a>(
        &self,
        view: &'a View,
        after: &str,
    ) -> impl Iterator<Item = (&'a str, Item)> + use<'a> {
        let prefix = self.item_key("").name;
        let length = prefix.len();
        let parts = view.list_after(&RESTORE_PARTS, Some(""), "", &self.item_key(after).name);
        parts
            .take_while(move |part| part.key().name.starts_with(&*prefix))
            .filter_map(move |part| Some((&part.key().name[length..], read(part)?)))
    }

    /// Lists the entries of the journal, latest first.
    pub(crate) fn journal<'a>(
        &self,
        view: &'a View,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        parts_below(view, self.part_key("journal/").name)
    }

    /// Lists the parts of this restore and of those whose place it has taken.
    pub(crate) fn all_parts<'a>(
        &self,
        view: &'a View,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        parts_below(view, format!("{}/", self.namespace).into())
    }
}

/// The object that holds a [`Plan`].
#[derive(Debug, Default, Deserialize)]
pub struct StoredPlan {
    pub spec: Plan,
}

fn parts_below(view: &View, prefix: Arc<str>) -> impl Iterator<Item = &Arc<Object>> {
    let parts = view.list_after(&RESTORE_PARTS, Some(""), "", &prefix);
    parts.take_while(move |part| part.key().name.starts_with(&*prefix))
}

/// Returns the ID of the restore that a part belongs to.
pub(crate) fn id_of(part: &Object) -> &str {
    part.key().name.split('/').nth(1).unwrap_or_default()
}

/// Adds warnings to the record that a transaction of [`Restore::save`] stores.
pub(crate) fn with_warnings(mut transaction: Transaction, warnings: Vec<String>) -> Transaction {
    if let Some(write) = transaction.writes.first_mut()
        && let Write::Put { key, body, .. } = write
        && let Ok(Stored::<Restore> { mut spec }) = serde_json::from_slice(body)
    {
        spec.warnings.extend(warnings);
        *write = put(key.clone(), &spec);
    }
    transaction
}

pub(crate) fn put(key: ObjectKey, spec: &impl Serialize) -> Write {
    let body = json!({"metadata": {"name": &*key.name}, "spec": spec});
    Write::Put {
        key,
        body: canonical_json(&body).into(),
        attributes: Attributes::new(),
    }
}

pub(crate) fn read<T: DeserializeOwned>(object: &Object) -> Option<T> {
    let stored: Stored<T> = object.decode().ok()?;
    Some(stored.spec)
}
