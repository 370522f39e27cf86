//! Brings one application back from a backup. `coracle_engine::recovery::namespace` decides what to
//! write.
//!
//! The restore compares the backup with the cluster before it writes, and creates workloads only once
//! their data is back. An interrupted restore continues when it is run again. Until then, the claims
//! and workloads that it has left half replaced have the annotation [`UNFINISHED_RESTORE`].

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::time::Duration;

use coracle_api::annotations::UNFINISHED_RESTORE;
use coracle_api::json::{items, text};
use coracle_api::resources::{NAMESPACES, SERVICE_ACCOUNTS};
use coracle_api::typed::{AnyObject, Node, ObjectList, PersistentVolumeClaim};
use coracle_api::{ObjectKey, Reason, Status};
use coracle_base::{OrderBy as _, Timestamp};
use coracle_engine::recovery::namespace::objects::{self, Stage, title};
use coracle_engine::recovery::namespace::{
    Action, ClaimStep, Contents, Existing, ObjectStep, Plan, PresentValue, SavedImage, SavedObject,
};
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_node_driver::backup::namespace::{BackupFile, PartReader, SavedNamespace, StoredValue};
use coracle_os::task::spawn_blocking;
use coracle_routes::table::{GetValue, ListImages, ListKeptVersions, SetValue};
use coracle_routes::types::{KeyParameters, NewerFiles, RestoredNamespace};
use futures_util::future::BoxFuture;
use http::Method;
use serde_json::{Value, json};

use super::claim::{is_bound, volume_path};
use super::{
    Claim, Client, Files, Import, because, check_node, current_node, failed, has_code,
    unless_absent, with_causes,
};

/// How often an object is written while controllers keep changing it.
const ATTEMPTS_MAX: usize = 10;
/// How long to wait for a namespace that is being deleted. Its pods usually have 30 s to stop.
const DELETION_WAIT: Duration = Duration::from_mins(2);

/// A restore that has read the backup and the cluster, but has not written anything yet.
#[expect(missing_debug_implementations, reason = "its objects may be Secrets")]
pub struct NamespaceRestore<'a> {
    target: Target<'a>,
    backup: BackupFile,
    saved: SavedNamespace,
    plan: Plan,
    /// The indices of the saved values to write.
    values: Vec<usize>,
}

/// The namespace in the running cluster.
#[derive(Clone, Copy)]
struct Target<'a> {
    client: &'a dyn Client,
    namespace: &'a str,
}

/// What a part of the backup is for.
enum Receiver<'a> {
    Image(&'a SavedImage),
    Claim(&'a ClaimStep),
}

impl<'a> NamespaceRestore<'a> {
    /// Verifies the backup, and compares its namespace with the cluster's.
    ///
    /// # Errors
    ///
    /// Fails with the status code 409 if there are conflicts and `existing` refuses them. Also fails
    /// if an earlier restore has left something half replaced, and `existing` would not finish it.
    pub fn prepare(
        client: &'a dyn Client,
        backup: BackupFile,
        namespace: &'a str,
        existing: Existing,
    ) -> BoxFuture<'a, ClusterResult<Self>> {
        Box::pin(async move {
            if ["kube-system", "kube-public", "kube-node-lease"].contains(&namespace) {
                let message = format!(
                    "the namespace {namespace} belongs to the cluster, and is restored only with all of it"
                );
                return Err(Error::new(ErrorKind::Invalid, message));
            }
            let name = namespace.to_owned();
            let (saved, backup) =
                blocking(move || Ok((SavedNamespace::read(&backup, &name)?, backup))).await?;
            let target = Target { client, namespace };
            target.until_deletion_ends(&saved.namespace).await?;
            let mut plan = Plan::new(existing);
            target.compare_objects(&saved, &mut plan).await?;
            if !plan.unfinished.is_empty() {
                return Err(failed(format!(
                    "nothing was restored, because an earlier restore has not finished replacing these; repeat it with `--existing replace`:{}",
                    list(&plan.unfinished)
                )));
            }
            let values = target.compare_values(&saved, &mut plan).await?;
            target.compare_images(&saved, &mut plan).await?;
            if existing == Existing::Refuse && !plan.conflicts.is_empty() {
                let message = format!(
                    "nothing was restored, because these exist and may differ from the backup:{}",
                    list(&plan.conflicts)
                );
                return Err(Status::failure(409, Some(Reason::Conflict), message).into());
            }
            Ok(Self {
                target,
                backup,
                saved,
                plan,
                values,
            })
        })
    }

    /// Returns what exists and may differ from the backup, one line each.
    pub fn conflicts(&self) -> &BTreeSet<String> {
        &self.plan.conflicts
    }

    /// Returns whether the conflicts include images or the files of claims.
    pub fn files_differ(&self) -> bool {
        self.plan.files_differ
    }

    /// Writes everything. The report may list what is missing, so pass it to [`check_is_complete`].
    pub fn run(self) -> BoxFuture<'a, ClusterResult<RestoredNamespace>> {
        Box::pin(async move {
            let Self {
                target,
                backup,
                saved,
                plan,
                values,
            } = self;
            let repeat = match plan.existing {
                Existing::Replace => "restore it again",
                _ => "continue with `--existing keep`",
            };
            let mut report = RestoredNamespace::new(saved.saved_at);
            report.missing.extend(plan.missing.iter().cloned());
            let steps = plan.objects();
            let first_workload = steps.partition_point(|step| step.stage < Stage::Workloads);
            let (early, late) = steps.split_at(first_workload);

            let saved_at = coracle_why::time::rfc3339(saved.saved_at);
            let data = async {
                for step in plan.claims.iter().filter(|step| step.replaces_files) {
                    target.mark_claim(step, Some(&saved_at)).await?;
                }
                for step in early {
                    target.write(step).await?;
                }
                for step in plan.holds(&saved_at) {
                    target.write(&step).await?;
                }
                for index in &values {
                    target.set_value(&saved.values[*index]).await?;
                }
                target.restore_files(&plan, backup, &mut report).await
            };
            data.await.map_err(|error| {
                let message =
                    format!("no workload is restored yet; remove the cause, and {repeat}");
                because(error, message)
            })?;
            // One refused workload does not hold up the others.
            for step in late {
                if let Err(error) = target.write(step).await {
                    report.missing.push(with_causes(&error));
                }
            }
            let owned = target.restore_owners(&saved).await;
            let ownerless =
                |error| because(error, format!("some objects lack their owners; {repeat}"));
            owned.map_err(ownerless)?;

            target.find_newer_files(&saved, &mut report).await;
            report.objects = steps.len();
            report.images = plan.images.len();
            report.keys = values.len();
            report.claims = plan.claims.len();
            report.conflicts.extend(plan.conflicts);
            report.finished = plan.finished;
            report.left_out = saved.left_out;
            Ok(report)
        })
    }
}

/// Fails if a restore has left out something that the namespace needs.
pub fn check_is_complete(namespace: &str, report: &RestoredNamespace) -> ClusterResult<()> {
    if report.missing.is_empty() {
        return Ok(());
    }
    Err(failed(format!(
        "the namespace {namespace} is restored only in part:{}",
        list(&report.missing)
    )))
}

fn list<'a>(lines: impl IntoIterator<Item = &'a String>) -> String {
    let parts = lines.into_iter().flat_map(|line| ["\n  ", line]);
    parts.collect()
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> ClusterResult<T> + Send + 'static,
) -> ClusterResult<T> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| failed("cannot read the backup").because(error))?
}

// These methods only read.
impl Target<'_> {
    fn path(self, object: &SavedObject) -> String {
        object.resource.path(self.namespace, objects::name(object))
    }

    fn key_of(self, value: &StoredValue) -> KeyParameters {
        KeyParameters {
            namespace: self.namespace.into(),
            service_account: value.account.clone(),
            bucket: value.bucket.clone(),
            key: Some(value.key.clone()),
        }
    }

    /// Returns the object that has the name of a saved one today.
    async fn find(self, object: &SavedObject) -> ClusterResult<Option<Value>> {
        self.client.find(&self.path(object)).await
    }

    /// Like [`Self::find`], but refuses an object that would disappear after the restore.
    async fn find_lasting(self, saved: &SavedObject) -> ClusterResult<Option<Value>> {
        match self.find(saved).await? {
            Some(present) if AnyObject(&present).metadata().is_terminating() => {
                Err(failed(format!(
                    "nothing was restored, because {} is still being deleted",
                    title(saved)
                )))
            }
            present => Ok(present),
        }
    }

    async fn until_deletion_ends(self, namespace: &SavedObject) -> ClusterResult<()> {
        let name = self.namespace;
        let present = self.find(namespace).await?;
        let mut is_over = |found: Option<&Value>| {
            found.is_none_or(|it| !AnyObject(it).metadata().is_terminating())
        };
        if is_over(present.as_ref()) {
            return Ok(());
        }
        let waiting = format!("Waiting until the old namespace {name} is gone.");
        self.client.progress(&waiting);
        let key = ObjectKey::new(NAMESPACES, "", name);
        if self
            .client
            .follow(&key, DELETION_WAIT, &mut is_over)
            .await?
        {
            return Ok(());
        }
        let message = format!(
            "nothing was restored, because the namespace is still being deleted; see `kubectl describe namespace {name}`"
        );
        Err(Error::new(ErrorKind::Timeout, message))
    }

    async fn compare_objects(self, saved: &SavedNamespace, plan: &mut Plan) -> ClusterResult<()> {
        let present = self.find_lasting(&saved.namespace).await?;
        plan.add_object(&saved.namespace, present.as_ref());
        for claim in &saved.claims {
            if !objects::is_derived(&claim.object, &saved.objects) {
                let present = self.find_lasting(&claim.object).await?;
                let volume = self.bound_volume(present.as_ref()).await?;
                plan.add_claim(claim, present.as_ref(), volume);
            }
        }
        for object in &saved.objects {
            if objects::is_derived(object, &saved.objects) {
                continue;
            }
            // A finished one is skipped, so it does not matter whether its namesake is going away.
            let present = if objects::has_finished(object) {
                None
            } else {
                self.find_lasting(object).await?
            };
            plan.add_object(object, present.as_ref());
        }
        Ok(())
    }

    async fn bound_volume(self, claim: Option<&Value>) -> ClusterResult<Option<Value>> {
        let bound = claim.filter(|claim| is_bound(claim));
        match bound.and_then(|claim| PersistentVolumeClaim(claim).volume_key()) {
            Some(key) => self.client.find(&volume_path(&key.name)).await,
            None => Ok(None),
        }
    }

    /// Returns the indices of the values to write.
    async fn compare_values(
        self,
        saved: &SavedNamespace,
        plan: &mut Plan,
    ) -> ClusterResult<Vec<usize>> {
        let accounts = self.accounts_after_restore(saved).await?;
        let mut to_write = Vec::new();
        for (index, value) in saved.values.iter().enumerate() {
            let read = self.client.call(GetValue, &self.key_of(value), &()).await;
            let present = match unless_absent(read) {
                Ok(Some(bytes)) if bytes == value.value => PresentValue::Same,
                _ if !accounts.contains(&value.account) => PresentValue::WithoutAccount,
                Ok(Some(_)) => PresentValue::Other,
                Ok(None) => PresentValue::Absent,
                Err(error) => return Err(error),
            };
            if plan.add_value(&value.account, &value.bucket, present) {
                to_write.push(index);
            }
        }
        Ok(to_write)
    }

    async fn accounts_after_restore(
        self,
        saved: &SavedNamespace,
    ) -> ClusterResult<BTreeSet<String>> {
        let path = format!("/api/v1/namespaces/{}/serviceaccounts", self.namespace);
        let present = self.client.get(&path).await?;
        let is_account = |object: &&SavedObject| object.resource.group_resource == SERVICE_ACCOUNTS;
        let restored = saved.objects.iter().filter(is_account).map(|it| &it.value);
        let all = restored.chain(ObjectList(&present).items());
        let name = |account| AnyObject(account).metadata().name().to_owned();
        Ok(all.map(name).collect())
    }

    async fn compare_images(self, saved: &SavedNamespace, plan: &mut Plan) -> ClusterResult<()> {
        // A member without a node cannot list images.
        if saved.images.is_empty() {
            return Ok(());
        }
        let listed = self.client.call(ListImages, &(), &()).await?.images;
        for image in &saved.images {
            let present = listed.iter().find(|record| image.has_name(&record.name));
            plan.add_image(image, present.map(|record| record.digest.as_str()));
        }
        Ok(())
    }

    /// Reports the kept files that may have writes which the backup lacks. The restore has happened
    /// by now, so a failure is only a warning.
    async fn find_newer_files(self, saved: &SavedNamespace, report: &mut RestoredNamespace) {
        let inventory = match self.client.call(ListKeptVersions, &(), &()).await {
            Ok(inventory) => inventory,
            Err(error) => {
                let cause = with_causes(&error);
                return report
                    .warnings
                    .push(format!("cannot list the kept files: {cause}"));
            }
        };
        for (node, reason) in &inventory.unknown {
            let warning = format!("cannot list the kept files of node {node}: {reason}");
            report.warnings.push(warning);
        }
        let saved_at = Timestamp::from(saved.saved_at);
        for version in &inventory.versions {
            let files = version.files();
            if files.is_newer_than_backup(self.namespace, saved_at) {
                let (_, claim) = files.claim.split_once('/').unwrap_or_default();
                let mut newer = NewerFiles::default();
                claim.clone_into(&mut newer.claim);
                newer.id.clone_from(&files.id);
                newer.description = version.describe();
                report.newer_files.push(newer);
            }
        }
    }
}

impl Target<'_> {
    async fn write(self, step: &ObjectStep) -> ClusterResult<()> {
        let written = async {
            match step.action {
                Action::Create => self.create(step).await?,
                Action::Replace => self.replace(step).await?,
            }
            // The write made this client the manager of all fields, so the next apply would conflict.
            let managers = &step.saved.value["metadata"]["managedFields"];
            let patch = json!({"metadata": {"managedFields": managers}});
            self.client.patch(&self.path(&step.saved), &patch).await
        };
        let unrestored = |error| because(error, format!("cannot restore {}", title(&step.saved)));
        written.await.map_err(unrestored)
    }

    async fn create(self, step: &ObjectStep) -> ClusterResult<()> {
        let resource = &step.saved.resource;
        let path = resource.path(self.namespace, "");
        match self.client.json(Method::POST, &path, &step.desired).await {
            // A controller gives every new namespace a default ServiceAccount.
            Err(error) if has_code(&error, 409) && resource.group_resource == SERVICE_ACCOUNTS => {
                self.replace(step).await
            }
            Err(error) if has_code(&error, 404) && step.stage == Stage::CustomResources => {
                let crd = &resource.group_resource;
                Err(failed(format!("install the CRD {crd} first")))
            }
            created => created.map(drop),
        }
    }

    async fn replace(self, step: &ObjectStep) -> ClusterResult<()> {
        let path = self.path(&step.saved);
        let mut object = step.desired.clone();
        for _ in 0..ATTEMPTS_MAX {
            let present = self.client.get(&path).await?;
            for field in ["resourceVersion", "ownerReferences"] {
                object["metadata"][field] = present["metadata"][field].clone();
            }
            match self.client.json(Method::PUT, &path, &object).await {
                Err(error) if has_code(&error, 409) => {}
                replaced => return replaced.map(drop),
            }
        }
        Err(failed("other clients keep changing it"))
    }

    async fn set_value(self, value: &StoredValue) -> ClusterResult<()> {
        let key = self.key_of(value);
        match self.client.call(SetValue, &key, &value.value).await {
            Ok(_) => Ok(()),
            Err(error) => Err(because(
                error,
                format!("cannot restore the key {:?}", value.key),
            )),
        }
    }

    /// Restores the images, and the files of the claims.
    async fn restore_files(
        self,
        plan: &Plan,
        backup: BackupFile,
        report: &mut RestoredNamespace,
    ) -> ClusterResult<()> {
        // The backup can only be read from front to back.
        let mut receivers = BTreeMap::new();
        for image in &plan.images {
            if let Contents::Part(number) = image.contents {
                receivers.insert(number, Receiver::Image(image));
            }
        }
        for step in &plan.claims {
            if let Some(Contents::Part(number)) = step.saved.files {
                receivers.insert(number, Receiver::Claim(step));
            }
        }
        let path = backup.path.clone();
        let mut parts = blocking(move || PartReader::open(&backup)).await?;
        for (number, receiver) in receivers {
            let (reader, rest) = blocking(move || Ok((parts.skip_to(number)?, parts))).await?;
            parts = rest;
            match receiver {
                Receiver::Image(image) => {
                    let warning = self.import_image(image, reader).await?;
                    report.warnings.extend(warning);
                }
                Receiver::Claim(step) => {
                    let path = path.clone();
                    let filled = self.fill_claim(step, Files::Archive { path, reader }).await;
                    let claim = title(&step.saved.object);
                    filled.map_err(|error| because(error, format!("cannot restore {claim}")))?;
                }
            }
        }
        Ok(())
    }

    /// Returns the member's warning, if it has one.
    async fn import_image(
        self,
        image: &SavedImage,
        bytes: Box<dyn Read + Send>,
    ) -> ClusterResult<Option<String>> {
        let name = &image.name;
        match self.client.import_image(name, bytes, image.length).await {
            Ok(imported) => Ok(imported.warning),
            Err(error) => Err(because(error, format!("cannot restore the image {name}"))),
        }
    }

    async fn fill_claim(self, step: &ClaimStep, files: Files) -> ClusterResult<()> {
        let claim = Claim {
            client: self.client,
            namespace: self.namespace,
            name: objects::name(&step.saved.object),
        };
        let to = Some(self.choose_node(step).await?);
        let import = Import {
            saved: objects::desired_claim(&step.saved),
            files,
            to,
            force: false,
        };
        claim.import(import).await?;
        // A claim that was bound at once, such as a database, still has the annotation.
        claim.clear_restore_pending().await?;
        self.mark_claim(step, None).await
    }

    /// Marks a claim with the time of the backup whose files it has yet to get, or removes the mark.
    async fn mark_claim(self, step: &ClaimStep, saved_at: Option<&str>) -> ClusterResult<()> {
        let patch = json!({"metadata": {"annotations": {UNFINISHED_RESTORE: saved_at}}});
        let path = self.path(&step.saved.object);
        self.client.patch(&path, &patch).await
    }

    /// Prefers the node of the claim's present volume, then the one that it had, then an untainted
    /// one.
    async fn choose_node(self, step: &ClaimStep) -> ClusterResult<String> {
        let list = self.client.get("/api/v1/nodes").await?;
        let mut nodes: Vec<Node<'_>> = ObjectList(&list).items().iter().map(Node).collect();
        nodes.order_by_key(|node| node.spec().taints().len());
        let mut candidates = Vec::from_iter(current_node(&step.volume));
        candidates.extend(current_node(&step.saved.volume));
        candidates.extend(nodes.iter().map(|node| node.metadata().name().to_owned()));
        // Only the kind of the volume matters, and not a move that was pending back then.
        let kind = json!({"spec": step.saved.volume["spec"]});
        for node in candidates {
            if check_node(self.client, &kind, &node).await.is_ok() {
                return Ok(node);
            }
        }
        Err(failed("no ready, schedulable node can hold it"))
    }

    /// Points the recreated objects at the new UIDs of their owners. They are created without any,
    /// because the garbage collector deletes an object whose owner does not exist.
    async fn restore_owners(self, saved: &SavedNamespace) -> ClusterResult<()> {
        let uid = |object: &Value| AnyObject(object).metadata().uid().to_owned();
        let claims = saved.claims.iter().map(|claim| &claim.object);
        let by_uid: BTreeMap<String, &SavedObject> = saved
            .objects
            .iter()
            .chain(claims)
            .filter(|object| !objects::is_derived(object, &saved.objects))
            .map(|object| (uid(&object.value), object))
            .collect();
        for (saved_uid, object) in &by_uid {
            let mut references = Vec::new();
            for reference in items(&object.value["metadata"], "ownerReferences") {
                if let Some(owner) = by_uid.get(text(reference, "uid"))
                    && let Some(owner) = self.find(owner).await?
                {
                    let mut reference = reference.clone();
                    reference["uid"] = uid(&owner).into();
                    references.push(reference);
                }
            }
            if !references.is_empty()
                && let Some(present) = self.find(object).await?
                && uid(&present) != *saved_uid
                && items(&present["metadata"], "ownerReferences").is_empty()
            {
                let patch = json!({"metadata": {"ownerReferences": references}});
                self.client.patch(&self.path(object), &patch).await?;
            }
        }
        Ok(())
    }
}
