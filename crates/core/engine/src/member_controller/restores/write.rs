//! Writes the items of a restore in their order, and finishes it after the last one.

use std::collections::BTreeMap;

use coracle_api::json::{items, text};
use coracle_api::resources::{KEY_VALUES, NAMESPACES};
use coracle_api::{Object, ObjectKey};
use coracle_store::{DeferredOp, Precondition};
use serde_json::Value;

use super::journal::{self, Entry, Row};
use super::objects::{self, Direction};
use super::{Decision, RestoreIo, Run, claims, copy_of_replaced, fail, rewrite_some, workloads};
use crate::recovery::namespace::items::{
    BATCH_BYTES_MAX, BATCH_ROWS_MAX, ClaimItem, Item, Rows, body_of,
};
use crate::recovery::namespace::objects::{desired, desired_claim, key, name, title};
use crate::recovery::namespace::record::{self, Phase, Progress, Restore, Subject};
use crate::recovery::namespace::{Contents, Existing, SavedImage, upload_id};

/// Returns the change of the record after an item has been written.
pub(super) fn next_item(item: &str) -> impl FnOnce(&mut Restore) {
    move |restore| {
        item.clone_into(&mut restore.written);
        restore.progress = Progress::Untouched;
    }
}

pub(super) fn write_next(run: Run<'_>) -> Decision {
    let Run { view, restore, .. } = run;
    let next = match &restore.subject {
        Subject::Namespace { .. } => {
            let mut items = restore.items(view, &restore.written);
            items.find_map(|(name, item)| write_item(run, name, item))
        }
        Subject::Claim { name, .. } => {
            let filling = run
                .plan
                .claims
                .first()
                .filter(|_| restore.written.is_empty());
            filling.map(|filling| claims::exchange(run, name, filling, None))
        }
    };
    next.unwrap_or_else(|| run.enter(Phase::Finishing))
}

/// Returns `None` if the plan leaves the item out.
fn write_item(run: Run<'_>, name: &str, item: Item) -> Option<Decision> {
    match item {
        Item::Object(object) => run.plan.objects.contains(name).then(|| {
            let Some(saved) = object.served(&run.view.registry()) else {
                return fail(format!("the CRD of {} is gone", title(&object.value)));
            };
            let desired = desired(&saved.resource, &saved.value);
            let done = run.save(next_item(name));
            objects::write(run, &saved, &desired, Direction::Forward, done)
        }),
        Item::Claim(claim) => write_claim(run, name, &claim),
        Item::Rows(rows) => run.plan.writes_keys.then(|| write_rows(run, name, &rows))?,
        Item::Image(image) => run
            .plan
            .images
            .contains(&image)
            .then(|| write_image(run, name, image))?,
    }
}

fn write_claim(run: Run<'_>, item: &str, saved: &ClaimItem) -> Option<Decision> {
    let mut fillings = run.plan.claims.iter();
    match fillings.find(|it| it.claim == name(&saved.value)) {
        Some(filling) if run.restore.progress == Progress::Untouched => {
            Some(claims::exchange(run, item, filling, Some(saved)))
        }
        None if !run.plan.objects.contains(item) => None,
        // The claim has no files in the backup, or the exchange has just created it.
        _ => {
            let done = run.save(next_item(item));
            let desired = desired_claim(saved);
            Some(objects::write(
                run,
                &saved.object(),
                &desired,
                Direction::Forward,
                done,
            ))
        }
    }
}

/// Returns `None` if the range is as in the backup.
fn write_rows(run: Run<'_>, item: &str, rows: &Rows) -> Option<Decision> {
    let namespace = run.namespace();
    let replaces = run.restore.existing() == Existing::Replace;
    let changes = rows.changes(run.view, namespace);
    let mut changes = changes
        .filter(|it| replaces || it.present.is_none())
        .peekable();
    changes.peek()?;
    if !journal::has_namespace(run) {
        return Some(fail("the namespace is being deleted"));
    }
    let mut before = Vec::new();
    let mut after = Vec::new();
    let mut bytes = 0;
    while before.len() < BATCH_ROWS_MAX
        && bytes < BATCH_BYTES_MAX
        && let Some(change) = changes.next()
    {
        bytes += change.present.map_or(0, |row| row.body().len());
        let row = |body| Row {
            name: change.name.to_owned(),
            body,
        };
        before.push(row(change.present.map(|row| body_of(row))));
        after.push(row(change.saved.cloned()));
    }
    let is_complete = changes.peek().is_none();
    let mut transaction = journal::record(run, &Entry::Rows(before), |restore| {
        restore.keys += after.iter().filter(|row| row.body.is_some()).count();
        if is_complete {
            next_item(item)(restore);
        }
    });
    for row in &after {
        let key = ObjectKey::new(KEY_VALUES, namespace, &row.name);
        let unchanged = Precondition::unchanged(run.view, key);
        transaction.preconditions.push(unchanged);
        transaction.writes.push(row.write(namespace));
    }
    // Rows that are written into a terminating namespace could outlive its cleanup.
    let is_alive = DeferredOp::NotTerminating(key(&NAMESPACES, namespace, ""));
    transaction.deferred_ops.push(is_alive);
    Some(Decision::Commit(transaction))
}

fn write_image(run: Run<'_>, item: &str, image: SavedImage) -> Option<Decision> {
    let Contents::Part(part) = image.contents else {
        return None;
    };
    let upload = upload_id(&run.restore.id, part);
    let name = image.name;
    let failure = format!("cannot restore the image {name}");
    if image.present.is_none() || run.restore.progress == Progress::Cleared {
        return Some(Decision::Io {
            io: RestoreIo::ImportImage { upload, name },
            then: run.save(next_item(item)),
            failure,
        });
    }
    let copy = copy_of_replaced(&upload);
    let io = RestoreIo::CopyImage {
        from: name.clone(),
        to: copy.clone(),
    };
    let entry = Entry::Image { name, copy };
    let then = journal::record(run, &entry, |it| it.progress = Progress::Cleared);
    Some(Decision::Io { io, then, failure })
}

/// Opens the new volumes, links objects to their owners, and starts the workloads.
pub(super) fn finish(run: Run<'_>) -> Decision {
    let mut entries = run.restore.journal(run.view);
    let opening = entries.find_map(|entry| match record::read(entry)? {
        Entry::Claim(exchange) => Some(exchange.complete(run, entry)),
        _ => None,
    });
    opening
        .or_else(|| link_owners(run))
        .or_else(|| workloads::release(run))
        .unwrap_or_else(|| run.enter(Phase::Cleaning))
}

/// Points the objects that were created again at the new UIDs of their owners. They are created
/// without any, because the garbage collector deletes an object whose owner does not exist.
fn link_owners(run: Run<'_>) -> Option<Decision> {
    /// An object of the cluster that has the name of a saved one.
    struct Namesake<'a> {
        object: &'a Object,
        owners: Vec<Value>,
    }
    let mut by_saved_uid = BTreeMap::new();
    for (item_name, item) in run.restore.items(run.view, "") {
        let (resource, value) = match item {
            Item::Object(object) => (object.resource, object.value),
            Item::Claim(claim) => (claim.object().resource.group_resource, claim.value),
            Item::Rows(_) | Item::Image(_) => continue,
        };
        let Some(object) = run
            .view
            .object(&key(&resource, run.namespace(), name(&value)))
        else {
            continue;
        };
        let saved = &value["metadata"];
        let uid = text(saved, "uid");
        let metadata = object.metadata();
        let lacks_owners = run.plan.objects.contains(item_name)
            && metadata.owner_references.is_empty()
            && metadata.uid.as_ref().is_some_and(|it| it.as_str() != uid);
        let owners = items(saved, "ownerReferences")
            .iter()
            .filter(|_| lacks_owners);
        let owners = owners.cloned().collect();
        by_saved_uid.insert(uid.to_owned(), Namesake { object, owners });
    }
    let changes = by_saved_uid.values().filter_map(|namesake| {
        let owners = namesake.owners.iter().filter_map(|reference| {
            let owner = by_saved_uid.get(text(reference, "uid"))?.object;
            let mut reference = reference.clone();
            reference["uid"] = owner.metadata().uid.as_ref()?.as_str().into();
            (!owner.is_terminating()).then_some(reference)
        });
        let owners: Vec<Value> = owners.collect();
        if owners.is_empty() {
            return None;
        }
        let mut value = namesake.object.value(None);
        value["metadata"]["ownerReferences"] = owners.into();
        Some((namesake.object, value))
    });
    rewrite_some(run, changes)
}
