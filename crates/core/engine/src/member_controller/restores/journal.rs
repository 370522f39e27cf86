//! The journal of what a restore has replaced, and the rollback that follows it.

use coracle_api::resources::{KEY_VALUES, NAMESPACES};
use coracle_api::{Attributes, GroupResource, Object, ObjectKey, canonical_json};
use coracle_store::{Transaction, Write};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::claims::{self, Exchange};
use super::objects::{self, Direction};
use super::{Decision, RestoreIo, Run, deletion, fail, workloads};
use crate::recovery::namespace::hold;
use crate::recovery::namespace::items::ObjectItem;
use crate::recovery::namespace::objects::{desired, key, title};
use crate::recovery::namespace::record::{self, Phase, Progress, Restore, Subject};

/// One change. The entry commits together with it, or before it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Entry {
    /// The restore has created this object.
    Created {
        resource: GroupResource,
        name: String,
    },
    /// The restore has replaced or deleted this object.
    Replaced(ObjectItem),
    Claim(Exchange),
    /// Rows of the key-value store as they were.
    Rows(Vec<Row>),
    /// The restore has replaced the image `name`, which the cluster keeps as `copy`.
    Image {
        name: String,
        copy: String,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) name: String,
    /// `None` if there is no such row.
    pub(super) body: Option<Value>,
}

impl Row {
    pub(super) fn write(&self, namespace: &str) -> Write {
        let key = ObjectKey::new(KEY_VALUES, namespace, &self.name);
        match &self.body {
            None => Write::Delete { key },
            Some(body) => Write::Put {
                key,
                body: canonical_json(body).into(),
                attributes: Attributes::new(),
            },
        }
    }
}

/// Returns the transaction that adds an entry, and changes the record.
pub(super) fn record(
    run: Run<'_>,
    entry: &Entry,
    change: impl FnOnce(&mut Restore),
) -> Transaction {
    let mut transaction = run.save(|it| {
        it.entries += 1;
        change(it);
    });
    let write = record::put(run.restore.next_entry_key(), entry);
    transaction.writes.push(write);
    transaction
}

/// Returns the transaction that removes an entry.
pub(super) fn forget(run: Run<'_>, entry: &Object) -> Transaction {
    let mut transaction = run.save(|it| it.progress = Progress::Untouched);
    transaction.writes.push(deletion(entry));
    transaction
}

/// Leaves the latest change as it is, because it cannot be undone.
pub(super) fn skip(run: Run<'_>, reason: String) -> Transaction {
    let mut transaction = run.save(|it| {
        it.progress = Progress::Untouched;
        it.damage.get_or_insert(reason);
    });
    let latest = run.restore.journal(run.view).next();
    transaction.writes.extend(latest.map(|it| deletion(it)));
    transaction
}

/// Whether the namespace exists, and is not being deleted.
pub(super) fn has_namespace(run: Run<'_>) -> bool {
    let namespace = run.view.object(&key(&NAMESPACES, run.namespace(), ""));
    namespace.is_some_and(|it| !it.is_terminating())
}

pub(super) fn roll_back(run: Run<'_>) -> Decision {
    if let Some(entry) = run.restore.journal(run.view).next() {
        return undo(run, entry);
    }
    let ending = match &run.restore.subject {
        Subject::Namespace { saved_at, .. }
            if run.plan.is_repeated || run.restore.damage.is_some() =>
        {
            workloads::leave_unfinished(run, saved_at)
        }
        _ => workloads::release(run),
    };
    ending
        .or_else(|| claims::discard_staged(run))
        .unwrap_or_else(|| run.enter(Phase::Cleaning))
}

fn undo(run: Run<'_>, stored: &Object) -> Decision {
    let Some(entry) = record::read(stored) else {
        return fail("its journal cannot be read");
    };
    let registry = run.view.registry();
    let mut done = forget(run, stored);
    match entry {
        Entry::Claim(exchange) => exchange.undo(run, stored),
        Entry::Image { name, copy } => Decision::Io {
            failure: format!("cannot bring the image {name} back"),
            io: RestoreIo::CopyImage {
                from: copy,
                to: name,
            },
            then: done,
        },
        // Whoever deletes the namespace wants none of its contents back.
        _ if !has_namespace(run) => Decision::Commit(done),
        Entry::Rows(rows) => {
            let writes = rows.iter().map(|row| row.write(run.namespace()));
            done.writes.extend(writes);
            Decision::Commit(done)
        }
        Entry::Created { resource, name } => {
            let present = run.view.object(&key(&resource, run.namespace(), &name));
            match registry.by_group_resource(&resource).zip(present) {
                Some((resource, present)) => Decision::Request {
                    request: Box::new(objects::removal(resource, present)),
                    along: done,
                    failure: format!("cannot delete {} again", present.key()),
                },
                None => Decision::Commit(done),
            }
        }
        Entry::Replaced(mut before) => {
            before.value = hold::released(&before.value);
            let Some(saved) = before.served(&registry) else {
                return fail(format!("the CRD of {} is gone", title(&before.value)));
            };
            let desired = desired(&saved.resource, &saved.value);
            objects::write(run, &saved, &desired, Direction::Back, done)
        }
    }
}
