//! Reads what the cluster has in the place of a backup's namespace. Nothing here writes.

use std::collections::BTreeSet;

use coracle_api::resources::{NAMESPACES, PODS, SERVICE_ACCOUNTS};
use coracle_api::typed::{AnyObject, ObjectList, PersistentVolumeClaim};
use coracle_api::{GroupResource, ObjectKey, Registry};
use coracle_base::Timestamp;
use coracle_client::encode;
use coracle_engine::recovery::namespace::objects::{self, title};
use coracle_engine::recovery::namespace::{Plan, PresentValue, SavedObject};
use coracle_key_value::StoredValue;
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_routes::table::{GetValue, ListImages, ListKeptVersions};
use coracle_routes::types::{KeyParameters, NewerFiles, RestoredNamespace};
use serde_json::Value;

use super::{DELETION_WAIT, Target};
use crate::read::namespace::SavedNamespace;
use crate::restore::claim::{is_bound, volume_path};
use crate::restore::{failed, unless_absent};
use crate::with_causes;

impl Target<'_> {
    pub(super) fn path(self, object: &SavedObject) -> String {
        object.resource.path(self.namespace, objects::name(object))
    }

    pub(super) fn key_of(self, value: &StoredValue) -> KeyParameters {
        KeyParameters {
            namespace: self.namespace.into(),
            service_account: value.account.clone(),
            bucket: value.bucket.clone(),
            key: Some(value.key.clone()),
        }
    }

    /// Returns the object that has the name of a saved one today.
    pub(super) async fn find(self, object: &SavedObject) -> ClusterResult<Option<Value>> {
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

    pub(super) async fn until_deletion_ends(self, namespace: &SavedObject) -> ClusterResult<()> {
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

    pub(super) async fn compare_objects(
        self,
        saved: &SavedNamespace,
        plan: &mut Plan,
    ) -> ClusterResult<()> {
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
            // A finished pod is skipped, so it does not matter whether its namesake is going away.
            let is_pod = object.resource.group_resource == PODS;
            let present = if is_pod && objects::has_finished(object) {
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
    pub(super) async fn compare_values(
        self,
        saved: &SavedNamespace,
        plan: &mut Plan,
    ) -> ClusterResult<Vec<usize>> {
        let accounts = self.accounts_after_restore(saved).await?;
        let mut to_write = Vec::new();
        for (index, value) in saved.values.iter().enumerate() {
            let read = self
                .client
                .api()
                .call(GetValue, &self.key_of(value), &())
                .await;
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

    pub(super) async fn compare_images(
        self,
        saved: &SavedNamespace,
        plan: &mut Plan,
    ) -> ClusterResult<()> {
        // A member without a node cannot list images.
        if saved.images.is_empty() {
            return Ok(());
        }
        let listed = self.client.api().call(ListImages, &(), &()).await?.images;
        for image in &saved.images {
            let present = listed.iter().find(|record| image.has_name(&record.name));
            plan.add_image(image, present.map(|record| record.digest.as_str()));
        }
        Ok(())
    }

    /// Lists the objects of a built-in resource in a namespace, or in all if that is empty.
    pub(super) async fn list(
        self,
        kind: &GroupResource,
        namespace: &str,
    ) -> ClusterResult<Vec<SavedObject>> {
        let registry = Registry::builtin();
        let resource = registry.by_group_resource(kind).expect("it is built in");
        let mut objects = Vec::new();
        let take = |value| {
            let resource = resource.clone();
            objects.push(SavedObject { resource, value });
            Ok(())
        };
        let collection = encode(&resource.path(namespace, ""));
        self.client.api().list(&collection, take).await?;
        Ok(objects)
    }

    pub(super) async fn compare_workloads(self, plan: &mut Plan) -> ClusterResult<()> {
        let mut present = Vec::new();
        for kind in &objects::WORKLOADS {
            present.extend(self.list(kind, self.namespace).await?);
        }
        plan.add_workloads(&present);
        Ok(())
    }

    /// Reports the kept files that may have writes which the backup lacks. The restore has happened
    /// by now, so a failure is only a warning.
    pub(super) async fn find_newer_files(
        self,
        saved: &SavedNamespace,
        report: &mut RestoredNamespace,
    ) {
        let inventory = match self.client.api().call(ListKeptVersions, &(), &()).await {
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
