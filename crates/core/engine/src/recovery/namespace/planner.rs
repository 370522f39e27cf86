//! Compares the items of a restore with the cluster, and decides what to write.

mod writers;

use std::collections::BTreeSet;

use coracle_api::resources::{
    DAEMON_SETS, DEPLOYMENTS, JOBS, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS,
    REPLICA_SETS, RESOURCE_QUOTAS, STATEFUL_SETS,
};
use coracle_api::storage::attribute;
use coracle_api::typed::{AnyObject, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use coracle_api::{GroupResource, Object, ObjectKey};
use coracle_base::OrderBy as _;
use coracle_controllers::volume_users;
use coracle_store::View;
use serde_json::{Value, json};

use super::items::{self, ClaimItem, Item, ObjectItem, RowChange, Rows};
use super::objects::{self, title};
use super::record::{Failure, Restore, Subject};
use super::{
    Contents, Existing, Filling, Plan, SavedImage, SavedObject, current_node, fits, hold,
    upload_id, why_unfit,
};

/// A plan in the making.
#[derive(Debug)]
pub(crate) struct Planner<'a> {
    view: &'a View,
    restore: &'a Restore,
    plan: Plan,
    /// The objects to write, in their order. New claims are among them.
    steps: Vec<ObjectStep>,
    /// The workloads that served when the backup was saved, each with the name of its item.
    served: Vec<(String, SavedObject)>,
    /// Why the restore could not succeed.
    obstacles: BTreeSet<String>,
    /// The objects that an earlier restore has left half replaced.
    ///
    /// Only [`Existing::Replace`] finishes them. With any other choice, the claims could end up with
    /// files from different times, or a workload could stay stopped.
    unfinished: BTreeSet<String>,
}

/// A plan, and what speaks against it.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(crate) plan: Plan,
    pub(crate) steps: Vec<ObjectStep>,
    /// Nothing may be written unless this is empty.
    pub(crate) obstacles: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct ObjectStep {
    pub(crate) saved: SavedObject,
    pub(crate) desired: Value,
    pub(crate) action: Action,
    /// The object that has the name today.
    pub(crate) present: Option<Object>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Create,
    Replace,
    /// Deletes and creates, because most of a Job or a pod cannot change.
    Recreate,
}

impl Action {
    /// Returns how an object becomes `desired`, or `None` if it is that already.
    pub(crate) fn of(
        saved: &SavedObject,
        desired: &Value,
        present: Option<&Object>,
    ) -> Option<Self> {
        let Some(present) = present else {
            return Some(Self::Create);
        };
        let kind = &saved.resource.group_resource;
        let present = present.value(Some(&saved.resource.gvk));
        // An earlier restore may have created the Job, but not yet marked it as finished.
        let would_run = hold::mark_of(&present).is_some()
            && objects::has_finished(kind, &saved.value)
            && !objects::has_finished(kind, &present);
        if objects::desired(&saved.resource, &hold::released(&present)) == *desired && !would_run {
            None
        } else if [JOBS, PODS].contains(kind) {
            Some(Self::Recreate)
        } else {
            Some(Self::Replace)
        }
    }
}

impl<'a> Planner<'a> {
    /// # Errors
    ///
    /// Fails if the client's choice of [`Existing`] does not allow the restore.
    pub(crate) fn draft(view: &'a View, restore: &'a Restore) -> Result<Draft, Failure> {
        let mut planner = Self {
            view,
            restore,
            plan: Plan::default(),
            steps: Vec::new(),
            served: Vec::new(),
            obstacles: BTreeSet::new(),
            unfinished: BTreeSet::new(),
        };
        match &restore.subject {
            Subject::Namespace { .. } => planner.add_namespace(),
            Subject::Claim {
                name,
                node,
                source,
                force,
            } => {
                planner.plan.claims.push(Filling {
                    claim: name.clone(),
                    node: node.clone(),
                    part: 0,
                    source: source.clone(),
                    replaces_files: true,
                });
                planner.check_single_claim(name);
                if !force {
                    planner.check_bare_users(name);
                }
            }
        }
        let existing = restore.existing();
        if existing != Existing::Replace && !planner.unfinished.is_empty() {
            return Err(Failure::Unfinished(Vec::from_iter(planner.unfinished)));
        }
        if existing == Existing::Refuse && !planner.plan.conflicts.is_empty() {
            return Err(Failure::Conflicts(Vec::from_iter(planner.plan.conflicts)));
        }
        planner.plan.is_repeated = !planner.unfinished.is_empty();
        Ok(Draft {
            plan: planner.plan,
            steps: planner.steps,
            obstacles: Vec::from_iter(planner.obstacles),
        })
    }

    fn add_namespace(&mut self) {
        let Self { view, restore, .. } = *self;
        let registry = view.registry();
        let mut names = BTreeSet::new();
        let mut buckets = BTreeSet::new();
        for (name, item) in restore.items(view, "") {
            names.insert(name);
            match item {
                Item::Object(object) if items::is_finished_pod(&object) => {
                    self.plan.finished.push(title(&object.value));
                }
                Item::Object(object) => match object.served(&registry) {
                    Some(saved) => {
                        if has_served(&saved) || (object.was_held && wants_pods(&saved)) {
                            self.served.push((name.to_owned(), saved.clone()));
                        }
                        self.add_object(name, saved);
                    }
                    None => drop(self.obstacles.insert(format!(
                        "{}: install the CRD {} first",
                        title(&object.value),
                        object.resource
                    ))),
                },
                Item::Claim(claim) => self.add_claim(name, &claim),
                Item::Rows(rows) => {
                    self.add_rows(&rows);
                    buckets.insert(rows.bucket);
                }
                Item::Image(image) => self.add_image(image),
            }
        }
        self.add_workloads();
        for quota in view.list(&RESOURCE_QUOTAS, Some(&restore.namespace)) {
            self.add_quota(&quota.value(None));
        }
        self.add_foreign_pods();
        let replaces = restore.existing() == Existing::Replace;
        self.plan.needs_undo =
            (replaces && !self.plan.conflicts.is_empty()) || !self.plan.stops.is_empty();
        if replaces {
            self.list_newer(&names, &buckets);
        }
        self.list_serving();
    }

    fn present(&self, resource: &GroupResource, name: &str) -> Option<&'a Object> {
        let key = objects::key(resource, &self.restore.namespace, name);
        self.view.object(&key).map(AsRef::as_ref)
    }

    /// Like [`Self::present`], but an object that would disappear after the restore is an obstacle.
    fn lasting(&mut self, saved: &SavedObject) -> Option<&'a Object> {
        let present = self.present(&saved.resource.group_resource, objects::name(&saved.value))?;
        if present.is_terminating() {
            let obstacle = format!("{} is still being deleted", title(&saved.value));
            self.obstacles.insert(obstacle);
        }
        Some(present)
    }

    /// Records a conflict, and returns whether the backup wins it.
    fn overwrites(&mut self, conflict: String) -> bool {
        self.plan.conflicts.insert(conflict);
        self.restore.existing() == Existing::Replace
    }

    fn add_object(&mut self, item: &str, saved: SavedObject) {
        let present = self.lasting(&saved);
        let desired = objects::desired(&saved.resource, &saved.value);
        if let Some(action) = Action::of(&saved, &desired, present)
            && (action == Action::Create || self.overwrites(title(&saved.value)))
        {
            self.plan.objects.insert(item.to_owned());
            self.steps.push(ObjectStep {
                saved,
                desired,
                action,
                present: present.cloned(),
            });
        }
    }

    fn add_claim(&mut self, item: &str, saved: &ClaimItem) {
        let object = saved.object();
        let claim = title(&saved.value);
        let present = self.lasting(&object);
        match present {
            Some(present) if hold::mark_of(&present.value(None)).is_some() => {
                self.unfinished.insert(claim.clone());
            }
            Some(_) => {}
            None => {
                self.plan.objects.insert(item.to_owned());
                self.steps.push(ObjectStep {
                    saved: object,
                    desired: objects::desired_claim(saved),
                    action: Action::Create,
                    present: None,
                });
            }
        }
        let volume = present.and_then(|it| bound_volume(self.view, it));
        let volume = volume.map(|it| it.value(None));
        let has_files = volume
            .as_ref()
            .map(PersistentVolume)
            .is_some_and(|volume| !volume.awaits_restore() || volume.converting_from().is_some());
        let former = PersistentVolume(&saved.volume);
        let is_foreign = saved.volume.is_object() && !former.is_managed();
        if has_files && !is_foreign && !self.overwrites(format!("the files of {claim}")) {
            return;
        }
        let had_files = saved.volume.is_object() && !former.awaits_restore();
        let missing = match &saved.files {
            Some(Contents::Part(part)) => {
                if let Some(volume) = &volume {
                    self.check_volume(&claim, PersistentVolume(volume), saved.bytes);
                }
                let Some(node) = self.choose_node(saved, volume.as_ref()) else {
                    let obstacle = format!("{claim}: no ready, schedulable node has room for it");
                    self.obstacles.insert(obstacle);
                    return;
                };
                return self.plan.claims.push(Filling {
                    claim: objects::name(&saved.value).to_owned(),
                    node,
                    part: *part,
                    source: upload_id(&self.restore.id, *part),
                    replaces_files: has_files,
                });
            }
            // Its files of today do not belong to the data that the other claims would get.
            Some(Contents::Missing(reason)) if has_files && had_files => {
                self.obstacles.insert(format!(
                    "the backup lacks the files of {claim}; choose another, or restore single claims with `coracle volume restore`: {reason}"
                ));
                return;
            }
            Some(Contents::Missing(reason)) => format!(
                "the files of {claim} need `coracle volume restore` from another source: {reason}"
            ),
            None if is_foreign && !has_files => format!(
                "{claim} waits until you make the volume {} available again",
                former.metadata().name()
            ),
            None if has_files && !is_foreign => {
                format!("{claim} keeps its files, because it had none when the backup was saved")
            }
            None => return,
        };
        self.plan.missing.insert(missing);
    }

    /// Checks the volume whose place a new one with this many bytes would take.
    fn check_volume(&mut self, claim: &str, volume: PersistentVolume<'_>, bytes: u64) {
        let obstacle = if !volume.is_managed() {
            let name = volume.metadata().name();
            format!("{claim} has the volume {name}, which Coracle did not create")
        } else if volume.pending_move().is_some() {
            format!("{claim} is being moved or restored; wait, or run `coracle volume cancel`")
        } else if !fits(volume, bytes) {
            format!("{claim} is too small for the {bytes} bytes of its saved files; raise its size")
        } else {
            return;
        };
        self.obstacles.insert(obstacle);
    }

    fn check_single_claim(&mut self, name: &str) {
        let title = format!("persistentvolumeclaim/{name}");
        let claim = self.present(&PERSISTENT_VOLUME_CLAIMS, name);
        let volume = claim.and_then(|it| bound_volume(self.view, it));
        let obstacle = match claim.zip(volume) {
            None => "has no volume",
            Some((claim, volume)) if claim.is_terminating() || volume.is_terminating() => {
                "is being deleted"
            }
            Some((claim, _)) if objects::is_derived(self.view, claim) => {
                "belongs to a pod, and would be deleted with it"
            }
            Some((_, volume)) => {
                return self.check_volume(&title, PersistentVolume(&volume.value(None)), 0);
            }
        };
        self.obstacles.insert(format!("{title} {obstacle}"));
    }

    fn check_bare_users(&mut self, name: &str) {
        let claim = self.present(&PERSISTENT_VOLUME_CLAIMS, name);
        let volume = claim.and_then(|it| bound_volume(self.view, it));
        for pod in volume.map_or_default(|it| volume_users(self.view, it)) {
            if pod.metadata().controller().is_none() {
                self.obstacles.insert(format!(
                    "pod {:?} uses the claim, and no controller would create it again; --force deletes it",
                    pod.key().name
                ));
            }
        }
    }

    /// Prefers the node of the claim's present volume, then the one that it had, then an untainted
    /// one.
    fn choose_node(&self, saved: &ClaimItem, volume: Option<&Value>) -> Option<String> {
        let preferred = [volume.and_then(current_node), current_node(&saved.volume)];
        let kind = PersistentVolume(volume.unwrap_or(&saved.volume));
        let mut nodes: Vec<Value> = self
            .view
            .list(&NODES, None)
            .map(|it| it.value(None))
            .collect();
        nodes.retain(|node| why_unfit(Node(node), kind).is_none());
        if kind.replicated_handle().is_some() {
            nodes.retain(|node| !Node(node).has_disk_pressure());
        }
        nodes.order_by_key(|node| {
            let is_it = |name: &Option<String>| name.as_deref() == Some(objects::name(node));
            let rank = preferred.iter().position(is_it).unwrap_or(preferred.len());
            let node = Node(node);
            (node.is_suspect(), rank, node.spec().taints().len())
        });
        Some(objects::name(nodes.first()?).to_owned())
    }

    fn add_rows(&mut self, rows: &Rows) {
        let Self { view, restore, .. } = *self;
        for RowChange { present, .. } in rows.changes(view, &restore.namespace) {
            if present.is_none() || self.overwrites(format!("keys in {}", describe(&rows.bucket))) {
                self.plan.writes_keys = true;
            }
        }
    }

    fn add_image(&mut self, saved: SavedImage) {
        let name = &saved.name;
        if let Some(digest) = &saved.present
            && (*digest == saved.digest || !self.overwrites(format!("image {name}")))
        {
            return;
        }
        match &saved.contents {
            Contents::Part(_) => self.plan.images.push(saved),
            Contents::Missing(reason) => {
                self.plan.missing.insert(format!("image {name}: {reason}"));
            }
        }
    }

    fn list_newer(&mut self, items: &BTreeSet<&str>, buckets: &BTreeSet<String>) {
        let namespace = &self.restore.namespace;
        for object in items::objects_of(self.view, namespace) {
            let title = title(&object.value);
            if !items.contains(item_of(object).name().as_str()) {
                self.plan.newer.push(title);
            }
        }
        let rows = items::keys_of(self.view, namespace);
        let present: BTreeSet<&str> = rows.map(|row| items::bucket_of(row)).collect();
        let newer = present.into_iter().filter(|it| !buckets.contains(*it));
        self.plan.newer.extend(newer.map(describe));
    }

    fn list_serving(&mut self) {
        for (item, SavedObject { resource, value }) in &self.served {
            let name = objects::name(value);
            let present = self.present(&resource.group_resource, name);
            let uid = present.and_then(|it| it.metadata().uid.as_ref());
            let is_stopped = uid.is_some_and(|uid| self.plan.stops.contains(uid));
            if is_stopped || self.plan.objects.contains(item) {
                self.plan.serving.push(json!({
                    "apiVersion": value["apiVersion"],
                    "kind": value["kind"],
                    "metadata": {"name": name},
                }));
            }
        }
    }
}

/// Returns an item with the same name as that of an object in a backup.
fn item_of(object: ObjectItem) -> Item {
    if object.resource != PERSISTENT_VOLUME_CLAIMS {
        return Item::Object(object);
    }
    Item::Claim(ClaimItem {
        value: object.value,
        volume: Value::Null,
        files: None,
        bytes: 0,
    })
}

/// Returns the volume of a claim. Anyone can name a volume, so it must refer back to the claim.
pub(crate) fn bound_volume<'a>(view: &'a View, claim: &Object) -> Option<&'a Object> {
    let key = ObjectKey::new(PERSISTENT_VOLUMES, "", claim.attribute(attribute::VOLUME));
    let volume = view.object(&key)?;
    let claim = claim.value(None);
    let is_bound =
        PersistentVolume(&volume.value(None)).is_reserved_for(PersistentVolumeClaim(&claim));
    is_bound.then_some(&**volume)
}

/// `bucket` is `ACCOUNT/BUCKET/`.
fn describe(bucket: &str) -> String {
    let (account, name) = bucket.split_once('/').unwrap_or_default();
    let name = name.trim_end_matches('/');
    format!("bucket {name} of serviceaccount/{account}")
}

/// Whether a saved workload is meant to keep pods running.
fn wants_pods(saved: &SavedObject) -> bool {
    let kind = &saved.resource.group_resource;
    let has_replicas = saved.value["spec"]["replicas"].as_u64() > Some(0);
    *kind == DAEMON_SETS
        || (has_replicas && [DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS].contains(kind))
}

/// Whether a saved workload had all its pods, and at least one, ready.
fn has_served(saved: &SavedObject) -> bool {
    let SavedObject { resource, value } = saved;
    let kind = &resource.group_resource;
    let status = &value["status"];
    let is_complete = |ready: &Value, wanted: &Value| ready == wanted && ready.as_u64() > Some(0);
    if AnyObject(value).metadata().is_terminating() {
        false
    } else if [DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS].contains(kind) {
        is_complete(&status["readyReplicas"], &value["spec"]["replicas"])
            && is_complete(&status["replicas"], &value["spec"]["replicas"])
    } else if *kind == DAEMON_SETS {
        is_complete(&status["numberReady"], &status["desiredNumberScheduled"])
    } else {
        *kind == PODS && Pod(value).is_ready() && value["spec"]["restartPolicy"] == "Always"
    }
}
