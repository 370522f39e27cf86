//! Compares a saved namespace with the running cluster, and decides what to write. It only reads.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use coracle::cli::backup::namespace::{
    Contents, SavedClaim, SavedImage, SavedNamespace, SavedObject, StoredValue,
};
use coracle_api::json::items;
use coracle_api::resources::SERVICE_ACCOUNTS;
use coracle_api::typed::{AnyObject, PersistentVolume, PersistentVolumeClaim};
use coracle_base::OrderBy as _;
use coracle_routes::table::{GetValue, ListImages};
use serde_json::Value;

use super::Target;
use crate::args::Existing;
use crate::command::object::is_terminating;
use crate::command::snapshot::objects::{self, Stage, title};
use crate::connection::{self, encode, list_of_one};
use crate::terminal::note;

/// How long to wait for a namespace that is being deleted. Its pods usually have 30 s to stop.
const DELETION_WAIT: Duration = Duration::from_mins(2);

#[derive(Default)]
pub(super) struct Plan<'a> {
    existing: Option<Existing>,
    /// In the order in which to write them, beginning with the namespace. Includes new claims.
    pub(super) objects: Vec<ObjectStep<'a>>,
    /// The claims that get files.
    pub(super) claims: Vec<ClaimStep<'a>>,
    pub(super) values: Vec<&'a StoredValue>,
    pub(super) images: Vec<&'a SavedImage>,
    /// What exists and may differ. It has a step only if it is to be replaced.
    pub(super) conflicts: Vec<String>,
    /// Whether the conflicts include images or the files of claims.
    pub(super) files_differ: bool,
    /// What is needed, but not in the backup.
    pub(super) missing: Vec<String>,
    /// The Jobs and pods that are not started again.
    pub(super) finished: Vec<String>,
}

pub(super) struct ObjectStep<'a> {
    pub(super) saved: &'a SavedObject,
    pub(super) desired: Value,
    pub(super) stage: Stage,
    pub(super) action: Action,
}

#[derive(Clone, Copy)]
pub(super) enum Action {
    Create,
    Replace,
}

pub(super) struct ClaimStep<'a> {
    pub(super) saved: &'a SavedClaim,
    /// Today's volume, or null.
    pub(super) volume: Value,
}

impl<'a> Plan<'a> {
    pub(super) async fn new(
        target: Target<'_>,
        saved: &'a SavedNamespace,
        existing: Option<Existing>,
    ) -> Result<Self> {
        until_deletion_ends(target, &saved.namespace).await?;
        let mut plan = Self {
            existing,
            ..Self::default()
        };
        plan.add_object(target, &saved.namespace).await?;
        let is_wanted = |object: &SavedObject| !objects::is_derived(object, &saved.objects);
        for claim in saved.claims.iter().filter(|claim| is_wanted(&claim.object)) {
            plan.add_claim(target, claim).await?;
        }
        for object in saved.objects.iter().filter(|object| is_wanted(object)) {
            plan.add_object(target, object).await?;
        }
        plan.objects.order_by_key(|step| step.stage);
        plan.add_values(target, saved).await?;
        plan.add_images(target, &saved.images).await?;
        Ok(plan)
    }

    fn replaces(&self) -> bool {
        self.existing == Some(Existing::Replace)
    }

    async fn add_object(&mut self, target: Target<'_>, saved: &'a SavedObject) -> Result<()> {
        if objects::has_finished(saved) {
            self.finished.push(title(saved));
            return Ok(());
        }
        let resource = &saved.resource;
        let desired = objects::desired(resource, &saved.value);
        let action = match find_lasting(target, saved).await? {
            None => Action::Create,
            Some(present) if objects::desired(resource, &present) == desired => return Ok(()),
            Some(_) => {
                self.conflicts.push(title(saved));
                if !self.replaces() {
                    return Ok(());
                }
                Action::Replace
            }
        };
        self.objects.push(ObjectStep {
            saved,
            desired,
            stage: objects::stage(&resource.group_resource),
            action,
        });
        Ok(())
    }

    async fn add_claim(&mut self, target: Target<'_>, saved: &'a SavedClaim) -> Result<()> {
        let claim = title(&saved.object);
        let present = find_lasting(target, &saved.object).await?;
        if present.is_none() {
            self.objects.push(ObjectStep {
                saved: &saved.object,
                desired: objects::desired_claim(saved),
                stage: Stage::Configuration,
                action: Action::Create,
            });
        }
        let volume = bound_volume(target, &present.unwrap_or_default()).await?;
        let has_files = volume
            .as_ref()
            .map(PersistentVolume)
            .is_some_and(|volume| !volume.awaits_restore() || volume.converting_from().is_some());
        let former = PersistentVolume(&saved.volume);
        let is_foreign = saved.volume.is_object() && !former.is_managed();
        if has_files && !is_foreign {
            self.conflicts.push(format!("the files of {claim}"));
            self.files_differ = true;
            if !self.replaces() {
                return Ok(());
            }
        }
        match &saved.files {
            Some(Contents::Part(_)) => self.claims.push(ClaimStep {
                saved,
                volume: volume.unwrap_or_default(),
            }),
            Some(Contents::Missing(reason)) => self.missing.push(format!(
                "the files of {claim} need `coracle volume restore` from another source: {reason}"
            )),
            None if is_foreign && !has_files => self.missing.push(format!(
                "{claim} waits until you make the volume {} available again",
                former.metadata().name()
            )),
            None if has_files && !is_foreign => self.missing.push(format!(
                "{claim} keeps its files, because it had none when the backup was saved"
            )),
            None => {}
        }
        Ok(())
    }

    async fn add_values(&mut self, target: Target<'_>, saved: &'a SavedNamespace) -> Result<()> {
        let mut changed_buckets = BTreeSet::new();
        let mut absent_accounts = BTreeSet::new();
        let accounts = accounts_after_restore(target, saved).await?;
        for value in &saved.values {
            let present = target
                .connection
                .call_unchecked(GetValue, &target.key_of(value), &())
                .await?;
            if present.status() == 200 && *present.body() == value.value {
                continue;
            }
            if !accounts.contains(&value.account) {
                // Keys outlive their account, but cannot be written without it.
                absent_accounts.insert(format!(
                    "the keys of serviceaccount/{}, until you create it",
                    value.account
                ));
            } else if present.status() == 404 {
                self.values.push(value);
            } else {
                connection::check(&present)?;
                changed_buckets.insert(format!(
                    "keys in bucket {} of serviceaccount/{}",
                    value.bucket, value.account
                ));
                self.values.extend(self.replaces().then_some(value));
            }
        }
        self.conflicts.extend(changed_buckets);
        self.missing.extend(absent_accounts);
        Ok(())
    }

    async fn add_images(&mut self, target: Target<'_>, images: &'a [SavedImage]) -> Result<()> {
        let listed = target.connection.call(ListImages, &(), &()).await?.images;
        for image in images {
            let name = &image.name;
            if let Some(present) = listed.iter().find(|record| image.has_name(&record.name)) {
                if present.digest == image.digest {
                    continue;
                }
                self.conflicts
                    .push(format!("image {name}, in every namespace that uses it"));
                self.files_differ = true;
                if !self.replaces() {
                    continue;
                }
            }
            match &image.contents {
                Contents::Part(_) => self.images.push(image),
                Contents::Missing(reason) => self.missing.push(format!("image {name}: {reason}")),
            }
        }
        Ok(())
    }
}

async fn accounts_after_restore(
    target: Target<'_>,
    saved: &SavedNamespace,
) -> Result<BTreeSet<String>> {
    let path = format!(
        "/api/v1/namespaces/{}/serviceaccounts",
        encode(target.namespace)
    );
    let present = target.connection.get(&path).await?;
    let restored = saved
        .objects
        .iter()
        .filter(|object| object.resource.group_resource == SERVICE_ACCOUNTS);
    let all = restored
        .map(|object| &object.value)
        .chain(items(&present, "items"));
    Ok(all
        .map(|account| AnyObject(account).metadata().name().to_owned())
        .collect())
}

/// Like [`Target::find`], but refuses an object that would disappear after the restore.
async fn find_lasting(target: Target<'_>, saved: &SavedObject) -> Result<Option<Value>> {
    match target.find(saved).await? {
        Some(present) if is_terminating(&present) => {
            bail!(
                "nothing was restored, because {} is still being deleted",
                title(saved)
            )
        }
        present => Ok(present),
    }
}

async fn until_deletion_ends(target: Target<'_>, namespace: &SavedObject) -> Result<()> {
    let name = target.namespace;
    let present = target.find(namespace).await?;
    if !present.as_ref().is_some_and(is_terminating) {
        return Ok(());
    }
    note(&format!("Waiting until the old namespace {name} is gone."));
    let list = list_of_one(&target.path(namespace));
    let is_gone = |found: &[Value]| !found.iter().any(is_terminating);
    ensure!(
        target
            .connection
            .until(&list, DELETION_WAIT, is_gone)
            .await?,
        "nothing was restored, because the namespace is still being deleted; see `kubectl describe namespace {name}`"
    );
    Ok(())
}

async fn bound_volume(target: Target<'_>, claim: &Value) -> Result<Option<Value>> {
    let claim = PersistentVolumeClaim(claim);
    let Some(key) = claim
        .volume_key()
        .filter(|_| claim.status().phase() == "Bound")
    else {
        return Ok(None);
    };
    target
        .find_at(&format!("/api/v1/persistentvolumes/{}", encode(&key.name)))
        .await
}
