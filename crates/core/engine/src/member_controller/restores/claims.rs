//! Gives claims new volumes with the backup's files.
//!
//! A staging claim gets a volume as any claim does, and a node fills it. The real claim then takes
//! that volume. Its old one stays, without a claim, until the restore can no longer fail.

use coracle_api::annotations::restore::RUNNING;
use coracle_api::json::set;
use coracle_api::resources::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::{
    self, DATABASE, DIRECTORY, MOVE, MOVE_FAILED, Move, PROVISIONED_BY, REPLACED, REPLICATED_CLASS,
    RESTORE_PENDING, SELECTED_NODE, STAGING_NAMESPACE, STAGING_PREFIX, attribute,
};
use coracle_api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use coracle_api::{Method, Object, ObjectKey, Uid};
use coracle_controllers::volume_users;
use coracle_store::{Precondition, Transaction, View};
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::{COPIES, CopyState, NodeState, Report};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::journal::{self, Entry};
use super::write::next_item;
use super::{Decision, Run, check, deletion, fail, request, rewrite, rewrite_with};
use crate::member_controller::{deletion_of, is_ready};
use crate::recovery::namespace::items::{ClaimItem, Item};
use crate::recovery::namespace::objects::{desired_claim, remove};
use crate::recovery::namespace::planner::bound_volume;
use crate::recovery::namespace::record::{self, Progress};
use crate::recovery::namespace::{Filling, hold};

const ANNOTATIONS: &str = "/metadata/annotations";
const POLICY: &str = "persistentVolumeReclaimPolicy";

/// The journal's entry about a claim that has got a new volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Exchange {
    claim: String,
    /// The claim as it was, or null if the restore has created it.
    before: Value,
    new_volume: String,
    /// The `claimRef` of the new volume while it was staged.
    staging: Value,
    old_volume: Option<String>,
    /// The reclaim policy of the old volume.
    policy: Value,
    /// The pods that came after the claim was closed, and cannot use the new volume where they are.
    misplaced: Vec<Uid>,
}

fn staging_key(filling: &Filling, run: Run<'_>) -> ObjectKey {
    let name = format!("{STAGING_PREFIX}{}-{}", run.restore.id, filling.part);
    ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, STAGING_NAMESPACE, &name)
}

pub(super) fn claim<'a>(run: Run<'a>, name: &str) -> Option<&'a Object> {
    let key = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, run.namespace(), name);
    run.view.object(&key).map(AsRef::as_ref)
}

fn volume<'a>(view: &'a View, name: &str) -> Option<&'a Object> {
    let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
    view.object(&key).map(AsRef::as_ref)
}

fn staged_volume<'a>(run: Run<'a>, filling: &Filling) -> Option<&'a Object> {
    bound_volume(run.view, run.view.object(&staging_key(filling, run))?)
}

/// Returns the first claim whose new volume does not have its files yet.
pub(super) fn first_unstaged(run: Run<'_>) -> Option<&Filling> {
    run.plan.claims.iter().find(|filling| {
        let staged = staged_volume(run, filling).map(|it| it.value(None));
        !staged.is_some_and(|it| {
            let volume = PersistentVolume(&it);
            volume.unavailable_reason().is_none() && has_its_copies(run.view, volume)
        })
    })
}

/// Whether a new volume survives the loss of a machine, as far as the ready ones allow. Its first
/// copy alone confirms the import.
fn has_its_copies(view: &View, volume: PersistentVolume<'_>) -> bool {
    let Some(replicated) = ReplicatedVolume::of(volume) else {
        return true;
    };
    let state_of = |name: &str| NodeState::stored(view.object(&ObjectKey::new(NODES, "", name))?);
    let placement = &replicated.placement;
    // A broken disk is like an absent machine. A full one fails the restore, which frees it again.
    let is_broken = |report: &Report| report.state == CopyState::Stalled && !report.full;
    let present = placement
        .staying()
        .filter(|copy| state_of(&copy.node).is_some_and(|it| it.ready && !it.suspect))
        .filter(|copy| !replicated.reports.get(&copy.node).is_some_and(is_broken));
    let availability = placement.availability(&replicated.observe(state_of));
    availability.survives_a_loss() || (availability.is_available() && present.count() < COPIES)
}

fn has_disk_pressure(view: &View, node: &str) -> bool {
    let node = view.typed::<Value>(&ObjectKey::new(NODES, "", node));
    node.is_some_and(|node| Node(&node).has_disk_pressure())
}

/// Returns a node whose disk keeps a new volume from getting its files. `writer` is to fill it.
fn node_without_room<'a>(
    view: &View,
    volume: &'a ReplicatedVolume,
    writer: &'a str,
) -> Option<&'a str> {
    if volume.placement.copy_on(writer).is_none() && has_disk_pressure(view, writer) {
        return Some(writer);
    }
    let mut nodes = volume.placement.staying().map(|copy| copy.node.as_str());
    nodes.find(|node| volume.reports.get(*node).is_some_and(|it| it.full))
}

/// Fills the new volumes, one after another.
pub(super) fn stage(run: Run<'_>) -> Decision {
    let Some(filling) = first_unstaged(run) else {
        return check::confirm(run);
    };
    let failure = format!("cannot restore persistentvolumeclaim/{}", filling.claim);
    if !is_ready(run.view, &filling.node) {
        return fail(format!("{failure}: node {} is not ready", filling.node));
    }
    if run.view.object(&staging_key(filling, run)).is_none() {
        return create_staging_claim(run, filling, failure);
    }
    let no_room = |node: &str| {
        format!("{failure}: node {node} has no room for its new files beside the present ones")
    };
    let unprovisioned = || {
        let node = &filling.node;
        Decision::Blocked(if has_disk_pressure(run.view, node) {
            no_room(node)
        } else {
            format!("{failure}: node {node} provides no volume for it")
        })
    };
    let Some(staged) = staged_volume(run, filling) else {
        return unprovisioned();
    };
    let mut value = staged.value(None);
    let typed = PersistentVolume(&value);
    let annotations = typed.metadata().annotations();
    if let Some(reason) = annotations.get(MOVE_FAILED) {
        return fail(format!("{failure}: {reason}"));
    }
    if let Some(replicated) = ReplicatedVolume::of(typed) {
        if let Some(node) = node_without_room(run.view, &replicated, &filling.node) {
            return fail(no_room(node));
        }
        if typed.pending_move().is_some() && replicated.epoch_on(&filling.node).is_none() {
            return unprovisioned();
        }
    }
    // The node fills the volume, or the other machines get their copies.
    if typed.pending_move().is_some() || !typed.awaits_restore() {
        return Decision::Wait;
    }
    if annotations.get(DIRECTORY).is_none() && typed.replicated_handle().is_none() {
        return unprovisioned();
    }
    let request = Move {
        id: filling.source.clone(),
        to: filling.node.clone(),
        restores: true,
        converts: false,
        force: false,
    };
    value["metadata"]["annotations"][MOVE] = json!(request).to_string().into();
    let mut transaction = run.save(|_| {});
    rewrite(&mut transaction, staged, value);
    Decision::Commit(transaction)
}

fn create_staging_claim(run: Run<'_>, filling: &Filling, failure: String) -> Decision {
    let present = claim(run, &filling.claim);
    let saved = || {
        let mut items = run.restore.items(run.view, "");
        items.find_map(|(_, item)| match item {
            Item::Claim(it) if it.value["metadata"]["name"] == filling.claim => {
                Some(desired_claim(&it))
            }
            _ => None,
        })
    };
    let Some(model) = present.map(|it| it.value(None)).or_else(saved) else {
        return fail(format!("{failure}: it has been deleted"));
    };
    let mut class = storage::class_name(&model).map(str::to_owned);
    let mut size = model["spec"]["resources"]["requests"]["storage"].clone();
    let mut along = run.save(|_| {});
    if let Some(old) = present.and_then(|it| bound_volume(run.view, it)) {
        let mut value = old.value(None);
        let typed = PersistentVolume(&value);
        let has_class = run.view.object(&storage::class_of(&value)).is_some();
        if typed.was_converted() || (typed.replicated_handle().is_some() && !has_class) {
            class = Some(REPLICATED_CLASS.to_owned());
        } else if !has_class {
            class = Some("local".to_owned());
        }
        size = value["spec"]["capacity"]["storage"].clone();
        // This comes early, because the nodes must see it before the volume is gone.
        value["metadata"]["annotations"][REPLACED] = "true".into();
        rewrite(&mut along, old, value);
    }
    let mut annotations = json!({SELECTED_NODE: filling.node, RESTORE_PENDING: "true"});
    if PersistentVolumeClaim(&model).is_database() {
        annotations[DATABASE] = "true".into();
    }
    let staging = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": &*staging_key(filling, run).name, "annotations": annotations},
        "spec": {
            "accessModes": model["spec"]["accessModes"],
            "resources": {"requests": {"storage": size}},
            "storageClassName": class,
        },
    });
    Decision::Request {
        request: Box::new(request(Method::Post, collection(STAGING_NAMESPACE)).json(staging)),
        along,
        failure,
    }
}

fn collection(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims")
}

/// Gives a claim its new volume, which stays closed until the restore can no longer fail. A missing
/// claim is created from `saved`.
pub(super) fn exchange(
    run: Run<'_>,
    item: &str,
    filling: &Filling,
    saved: Option<&ClaimItem>,
) -> Decision {
    let name = &filling.claim;
    let failure = format!("cannot restore persistentvolumeclaim/{name}");
    let staging = run.view.object(&staging_key(filling, run));
    let Some((staging, staged)) = staging.zip(staged_volume(run, filling)) else {
        return fail(format!("{failure}: its new volume has been deleted"));
    };
    let mut new = staged.value(None);
    let node = PersistentVolume(&new).local_node().map(str::to_owned);
    if let Some(node) = node.as_ref().filter(|node| !is_ready(run.view, node)) {
        return fail(format!("{failure}: node {node} is not ready"));
    }
    let mut exchange = Exchange {
        claim: name.clone(),
        before: Value::Null,
        new_volume: staged.key().name.to_string(),
        staging: new["spec"]["claimRef"].clone(),
        old_volume: None,
        policy: Value::Null,
        misplaced: Vec::new(),
    };
    new["metadata"]["annotations"][RESTORE_PENDING] = "true".into();
    new["spec"]["claimRef"] = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "namespace": run.namespace(),
        "name": name,
    });
    let with_new_volume = |mut claim: Value| {
        remove(&mut claim, ANNOTATIONS, &[RESTORE_PENDING]);
        claim["spec"]["volumeName"] = (*staged.key().name).into();
        hold::held(&PERSISTENT_VOLUME_CLAIMS, &claim, RUNNING)
    };

    let Some(present) = claim(run, name) else {
        let Some(saved) = saved else {
            return fail(format!("{failure}: it has been deleted"));
        };
        let entry = Entry::Claim(exchange);
        let mut along = journal::record(run, &entry, |it| it.progress = Progress::Written);
        along.writes.push(deletion(staging));
        rewrite_volume(&mut along, staged, new);
        let created = with_new_volume(desired_claim(saved));
        return Decision::Request {
            request: Box::new(request(Method::Post, collection(run.namespace())).json(created)),
            along,
            failure,
        };
    };
    if present.is_terminating() {
        return fail(format!("{failure}: it is being deleted"));
    }
    exchange.before = present.value(None);
    new["spec"]["claimRef"]["uid"] = exchange.before["metadata"]["uid"].clone();
    let mut changes = Transaction::default();
    if let Some(old) = bound_volume(run.view, present) {
        let mut value = old.value(None);
        let typed = PersistentVolume(&value);
        if typed.pending_move().is_some() || (!filling.replaces_files && !typed.awaits_restore()) {
            return fail(format!("{failure}: its volume has changed meanwhile"));
        }
        let users = volume_users(run.view, old).into_iter().filter(|pod| {
            // A worker with an earlier version mounts a closed claim all the same.
            let is_elsewhere = node
                .as_ref()
                .is_some_and(|it| it != pod.attribute("spec.nodeName"));
            pod.metadata().controller().is_some()
                && (is_elsewhere || pod.attribute("status.phase") == "Running")
        });
        exchange.misplaced = users.filter_map(|pod| pod.metadata().uid.clone()).collect();
        exchange.old_volume = Some(old.key().name.to_string());
        exchange.policy = value["spec"][POLICY].clone();
        inherit(&mut new, &value);
        // With another UID, the volume looks like that of an earlier claim of this name.
        value["spec"]["claimRef"]["uid"] = format!("replaced-{}", run.restore.id).into();
        value["spec"][POLICY] = "Retain".into();
        rewrite_volume(&mut changes, old, value);
    }
    rewrite_volume(&mut changes, staged, new);
    rewrite_claim(&mut changes, present, with_new_volume(present.value(None)));
    changes.writes.push(deletion(staging));
    let mut transaction = journal::record(run, &Entry::Claim(exchange), next_item(item));
    transaction.preconditions.extend(changes.preconditions);
    transaction.writes.extend(changes.writes);
    Decision::Commit(transaction)
}

/// Gives a new volume what an administrator may have chosen for the old one, and its class.
fn inherit(new: &mut Value, old: &Value) {
    for (parent, field) in [
        ("/spec", POLICY),
        ("/spec", "storageClassName"),
        ("/metadata", "labels"),
        (ANNOTATIONS, PROVISIONED_BY),
    ] {
        let inherited = old.pointer(parent).and_then(|it| it.get(field));
        if let Some((parent, inherited)) = new.pointer_mut(parent).zip(inherited) {
            parent[field] = inherited.clone();
        }
    }
}

impl Exchange {
    /// Opens the new volume, and lets the old one go. `entry` holds this exchange.
    pub(super) fn complete(mut self, run: Run<'_>, entry: &Object) -> Decision {
        while let Some(uid) = self.misplaced.pop() {
            if let Some(pod) = run.view.by_uid(&uid) {
                let mut along = run.save(|_| {});
                let rest = record::put(entry.key().clone(), &Entry::Claim(self));
                along.writes.push(rest);
                return Decision::Request {
                    request: Box::new(deletion_of(pod, super::USER)),
                    along,
                    failure: format!("cannot delete the pod {}", pod.key().name),
                };
            }
        }
        let mut transaction = journal::forget(run, entry);
        if let Some(old) = self.old_volume.and_then(|name| volume(run.view, &name)) {
            let mut value = old.value(None);
            value["spec"][POLICY] = "Delete".into();
            rewrite(&mut transaction, old, value);
        }
        if let Some(new) = volume(run.view, &self.new_volume) {
            let mut value = new.value(None);
            remove(&mut value, ANNOTATIONS, &[RESTORE_PENDING]);
            rewrite(&mut transaction, new, value);
        }
        Decision::Commit(transaction)
    }

    /// Gives the claim its old volume back, and lets the new one go.
    pub(super) fn undo(self, run: Run<'_>, entry: &Object) -> Decision {
        let mut transaction = journal::forget(run, entry);
        if let Some(new) = volume(run.view, &self.new_volume) {
            let mut value = new.value(None);
            value["spec"]["claimRef"] = self.staging;
            value["spec"][POLICY] = "Delete".into();
            rewrite_volume(&mut transaction, new, value);
        }
        if let Some(old) = self.old_volume.and_then(|name| volume(run.view, &name)) {
            let mut value = old.value(None);
            value["spec"]["claimRef"]["uid"] = self.before["metadata"]["uid"].clone();
            value["spec"][POLICY] = self.policy;
            rewrite(&mut transaction, old, value);
        }
        let present = claim(run, &self.claim);
        if let Some(present) =
            present.filter(|it| it.attribute(attribute::VOLUME) == self.new_volume)
        {
            if self.before.is_null() {
                // No pod can have mounted it, so it needs no protection.
                let unchanged = Precondition::At(present.key().clone(), present.revision());
                transaction.preconditions.push(unchanged);
                transaction.writes.push(deletion(present));
            } else {
                let mut value = present.value(None);
                let before = &self.before;
                let annotations = before["metadata"].get("annotations").cloned();
                set(&mut value["metadata"], "annotations", annotations);
                let name = before["spec"].get("volumeName").cloned();
                set(&mut value["spec"], "volumeName", name);
                value["status"] = before["status"].clone();
                rewrite_claim(&mut transaction, present, value);
            }
        }
        Decision::Commit(transaction)
    }
}

/// Returns the next step that removes a staging claim, or what it has marked.
pub(super) fn discard_staged(run: Run<'_>) -> Option<Decision> {
    run.plan.claims.iter().find_map(|filling| {
        let mut transaction = run.save(|_| {});
        if let Some(staging) = run.view.object(&staging_key(filling, run)) {
            transaction.writes.push(deletion(staging));
            let name = storage::claim_attribute(staging.key());
            for staged in run
                .view
                .indexed(&PERSISTENT_VOLUMES, attribute::CLAIM, &name)
            {
                let mut value = staged.value(None);
                remove(&mut value, ANNOTATIONS, &[MOVE]);
                value["spec"][POLICY] = "Delete".into();
                rewrite(&mut transaction, staged, value);
            }
        }
        if let Some(old) = claim(run, &filling.claim).and_then(|it| bound_volume(run.view, it)) {
            let mut value = old.value(None);
            if !value["metadata"]["annotations"][REPLACED].is_null() {
                remove(&mut value, ANNOTATIONS, &[REPLACED]);
                rewrite(&mut transaction, old, value);
            }
        }
        (transaction.writes.len() > 1).then_some(Decision::Commit(transaction))
    })
}

fn rewrite_volume(transaction: &mut Transaction, volume: &Object, value: Value) {
    let reference = PersistentVolume(&value).spec().claim_ref();
    let claim = format!("{}/{}", reference.namespace(), reference.name());
    rewrite_with(transaction, volume, value, Some((attribute::CLAIM, claim)));
}

fn rewrite_claim(transaction: &mut Transaction, claim: &Object, value: Value) {
    let volume = PersistentVolumeClaim(&value)
        .spec()
        .volume_name()
        .to_owned();
    rewrite_with(transaction, claim, value, Some((attribute::VOLUME, volume)));
}
