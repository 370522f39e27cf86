//! Removes imported images from the cluster: one by its name, all unused ones in a prune, and the
//! unused ones of plugins.
//!
//! A removal marks the image's entry, and each node's controller then deletes its copy. The copies
//! of this process go at once, so that the caller learns of a disk error.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::images::is_upload_to;
use coracle_api::{Reason, Status};
use coracle_credentials::keyring::Client;
use coracle_engine::member_controller::{
    ImportTimes, Imports, PluginImages, RemoveImage, RemoveUnusedImages, Trigger, listed_image,
    needing_image, prunable_imports,
};
use coracle_engine::update::Guarded;
use coracle_member_handle::reconciler::Reconciler;
use coracle_runtime::canonical_image_name;
use coracle_store::Precondition;
use futures_util::stream;

use super::ImageReplicator;
use crate::images::{ImageRecord, Images, with_imported};

/// How long a prune waits before it removes the images that it has found unused. A workload that is
/// applied right after its import appears in that time.
const PRUNE_WAIT: Duration = Duration::from_secs(3);

/// One member's means to remove images.
#[derive(Clone, Debug)]
pub struct ImageRemover {
    pub copies: ImageReplicator,
    pub images: Arc<Images>,
    /// The client on whose behalf the member writes, if its credential can be revoked.
    pub client: Option<Client>,
}

impl ImageRemover {
    /// Fails with 409 if a workload needs an imported image. No registry could provide it again.
    pub async fn check_is_not_needed(&self, name: &str) -> Result<(), Status> {
        let replica = &self.copies.link.replica;
        replica.read().await?;
        let canonical = canonical_image_name(name).unwrap_or_default();
        let stored = self.import_times().await?;
        let view = replica.view();
        let is_imported =
            stored.contains_key(&canonical) || listed_image(&view, &canonical).is_some();
        let Some(user) = needing_image(&view, &canonical).filter(|_| is_imported) else {
            return Ok(());
        };
        let user = user.key();
        let message = format!(
            "{}/{} in the namespace {} needs the image {name:?}, now or for a rollback, and the \
             cluster may have its only copy; delete that first, or pass --force (force=true)",
            user.resource, user.name, user.namespace
        );
        Err(Status::failure(409, Some(Reason::Conflict), message))
    }

    /// Removes an image, whether it is in use or not. Fails with 404 if it does not exist, and with
    /// 409 if the precondition does not hold.
    pub async fn remove(
        &self,
        name: &str,
        precondition: Option<Precondition>,
    ) -> Result<(), Status> {
        let replica = &self.copies.link.replica;
        let canonical = canonical_image_name(name).unwrap_or_default();
        let _lock = self.copies.nodes.lock(&canonical).await;
        let removal = Guarded {
            client: self.client.clone(),
            update: RemoveImage {
                name: canonical.clone(),
                precondition,
            },
        };
        let was_listed = replica.update(removal).await?;
        if was_listed {
            return self.remove_copies(&canonical).await;
        }
        let name = name.to_owned();
        self.with_images(move |images| images.remove(&name))
            .await??;
        self.copies.nodes.removed(&canonical);
        Ok(())
    }

    /// Removes the imported images that no pod and no pod template refers to, and returns them.
    /// With a `namespace`, it considers only the uploads to that.
    ///
    /// A caller that gives the name of the `only` image to consider has finished with that image,
    /// so the prune does not wait for a workload to follow.
    pub async fn prune(
        &self,
        namespace: Option<&str>,
        only: Option<&str>,
    ) -> Result<Vec<ImageRecord>, Status> {
        let replica = &self.copies.link.replica;
        replica.check_is_full()?;
        replica.read().await?;
        let stored = self.import_times().await?;
        let only = only.map(canonical_image_name).transpose();
        let only = only.map_err(|error| Status::bad_request(error.to_string()))?;
        let mut unused = prunable_imports(&replica.view(), &stored, replica.now().wall);
        unused.retain(|name, _| only.as_ref().is_none_or(|only| name == only));
        unused.retain(|name, _| namespace.is_none_or(|namespace| is_upload_to(namespace, name)));
        if unused.is_empty() {
            return Ok(Vec::new());
        }
        // A process without a node has no store to list.
        let local = self.with_images(Images::list).await?.unwrap_or_default();
        let mut records = with_imported(local, self.copies.list());
        if only.is_none() {
            tokio::time::sleep(PRUNE_WAIT).await;
        }
        let removed = self.remove_unused(unused).await?;
        records.retain(|record| {
            canonical_image_name(&record.name).is_ok_and(|name| removed.contains(&name))
        });
        Ok(records)
    }

    /// Runs [`PluginImages`] until the member stops.
    pub async fn collect_plugin_images(self, reconciler: Reconciler) {
        let keys = stream::iter([PluginImages::key()]);
        reconciler
            .run(PluginImages::default(), keys, |expired| {
                self.collect(expired)
            })
            .await;
    }

    async fn collect(&self, expired: Imports) -> ImportTimes {
        match self.remove_unused(expired).await {
            Ok(removed) if removed.is_empty() => {}
            Ok(removed) => tracing::info!(count = removed.len(), "removed unused plugin images"),
            Err(status) => {
                tracing::warn!(error = %status.message, "cannot remove unused plugin images");
            }
        }
        self.import_times().await.unwrap_or_default()
    }

    /// Removes the images that have been neither used nor imported again since they were found, and
    /// returns their names.
    async fn remove_unused(&self, mut unused: Imports) -> Result<BTreeSet<String>, Status> {
        let replica = &self.copies.link.replica;
        let mut removed = BTreeSet::new();
        while !unused.is_empty() {
            let stored = self.import_times().await?;
            let removal = Guarded {
                client: self.client.clone(),
                update: RemoveUnusedImages::next_batch(&mut unused, &stored),
            };
            let marked = replica.update(removal).await?;
            for name in marked.into_keys() {
                let _lock = self.copies.nodes.lock(&name).await;
                // The update held no lock, so an import may have followed it.
                let canonical = name.clone();
                let imported = self
                    .with_images(move |images| images.import_time(&canonical))
                    .await?;
                let is_listed = listed_image(&replica.view(), &name).is_some();
                if is_listed || imported > stored.get(&name).copied() {
                    continue;
                }
                self.remove_copies(&name).await?;
                removed.insert(name);
            }
        }
        Ok(removed)
    }

    /// Removes the process's copies of an image that is not listed, if it has any. The caller must
    /// hold the lock of the canonical name.
    async fn remove_copies(&self, name: &str) -> Result<(), Status> {
        let canonical = name.to_owned();
        self.with_images(move |images| images.remove_copies(&canonical))
            .await??;
        self.copies.nodes.removed(name);
        // While the entry records this node's copy, the node would take the same contents for that
        // copy if a user added them again, and would remove them.
        if !self.copies.link.replica.clock.is_virtual()
            && let Err(error) = self.copies.reconcile(name, Trigger::Watch).await
        {
            tracing::debug!(image = name, %error, "the node's controller will finish the removal");
        }
        Ok(())
    }

    /// Returns when each imported image was last stored in this process.
    pub async fn import_times(&self) -> Result<ImportTimes, Status> {
        self.with_images(Images::import_times).await
    }

    async fn with_images<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Images) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let images = Arc::clone(&self.images);
        self.copies.blocking(move || work(&images)).await
    }
}
