//! Writes one object through the API, for a restore or for its rollback.

use coracle_api::annotations::restore::RUNNING;
use coracle_api::resources::SERVICE_ACCOUNTS;
use coracle_api::{Method, Object, Request, Resource};
use coracle_store::Transaction;
use serde_json::{Value, json};

use super::journal::{self, Entry};
use super::{Decision, Run, fail, request, rewrite};
use crate::recovery::namespace::items::ObjectItem;
use crate::recovery::namespace::objects::{has_finished, key, name, title};
use crate::recovery::namespace::planner::Action;
use crate::recovery::namespace::record::{Progress, Restore};
use crate::recovery::namespace::{Existing, SavedObject, hold};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    /// The first write of the object gets an entry in the journal.
    Forward,
    Back,
}

/// Returns the next step that makes an object `desired`. `done` follows the last one.
pub(super) fn write(
    run: Run<'_>,
    saved: &SavedObject,
    desired: &Value,
    direction: Direction,
    done: Transaction,
) -> Decision {
    let SavedObject { resource, value } = saved;
    let kind = &resource.group_resource;
    let present = run.view.object(&key(kind, run.namespace(), name(value)));
    let present = present.map(AsRef::as_ref);
    let failure = format!("cannot restore {}", title(value));
    let progress = run.restore.progress;
    let send = |request: Request, next: Progress| {
        let advance = |it: &mut Restore| it.progress = next;
        let along = if direction == Direction::Forward && progress == Progress::Untouched {
            let before = present.and_then(|it| ObjectItem::of(&run.view.registry(), it));
            let created = || Entry::Created {
                resource: kind.clone(),
                name: name(value).to_owned(),
            };
            journal::record(run, &before.map_or_else(created, Entry::Replaced), advance)
        } else {
            run.save(advance)
        };
        Decision::Request {
            request: Box::new(request),
            along,
            failure: failure.clone(),
        }
    };
    // A workload starts only once the restore can no longer fail.
    let held = || match hold::stopping(kind) {
        Some(_) => hold::held(kind, desired, RUNNING),
        None => desired.clone(),
    };

    let Some(present) = present else {
        if matches!(progress, Progress::Created | Progress::Written) {
            return Decision::Commit(done);
        }
        let creation = request(Method::Post, resource.path(run.namespace(), ""));
        return send(creation.json(held()), Progress::Created);
    };
    match progress {
        Progress::Created if has_finished(kind, value) => {
            let path = format!("{}/status", resource.path(run.namespace(), name(value)));
            let patch = request(Method::Patch, path).content_type("application/merge-patch+json");
            send(
                patch.json(json!({"status": value["status"]})),
                Progress::Written,
            )
        }
        Progress::Created | Progress::Written => restore_managers(present, value, done),
        _ if present.is_terminating() => {
            Decision::Blocked(format!("{failure}: the present one is still being deleted"))
        }
        Progress::Cleared => fail(format!("{failure}: somebody else has created it meanwhile")),
        Progress::Untouched => {
            // A controller gives every new namespace a default ServiceAccount.
            let may_replace = direction == Direction::Back
                || run.restore.existing() == Existing::Replace
                || *kind == SERVICE_ACCOUNTS;
            match Action::of(saved, desired, Some(present)) {
                None => Decision::Commit(done),
                Some(_) if !may_replace => {
                    fail(format!("{failure}: somebody else has created it meanwhile"))
                }
                Some(Action::Recreate) => send(removal(resource, present), Progress::Cleared),
                Some(_) => {
                    let is_held = hold::mark_of(&present.value(None)).is_some();
                    let object = if is_held { held() } else { desired.clone() };
                    let replacement = replacement(run.namespace(), saved, object, present);
                    send(replacement, Progress::Written)
                }
            }
        }
    }
}

/// A write makes the restore the manager of its fields, so the next apply would conflict.
fn restore_managers(present: &Object, saved: &Value, mut done: Transaction) -> Decision {
    let managers = &saved["metadata"]["managedFields"];
    if managers.is_array() {
        let mut value = present.value(None);
        value["metadata"]["managedFields"] = managers.clone();
        rewrite(&mut done, present, value);
    }
    Decision::Commit(done)
}

/// Returns the request that replaces an object as it is now, and leaves it its owners.
pub(super) fn replacement(
    namespace: &str,
    saved: &SavedObject,
    mut object: Value,
    present: &Object,
) -> Request {
    let mut present = present.value(None);
    for field in ["resourceVersion", "ownerReferences"] {
        object["metadata"][field] = present["metadata"][field].take();
    }
    let path = saved.resource.path(namespace, name(&saved.value));
    request(Method::Put, path).json(object)
}

pub(super) fn removal(resource: &Resource, object: &Object) -> Request {
    let path = resource.path(&object.key().namespace, &object.key().name);
    request(Method::Delete, path).json(json!({
        "propagationPolicy": "Background",
        "preconditions": {"uid": object.metadata().uid},
    }))
}
