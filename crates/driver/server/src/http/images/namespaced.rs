//! The images that belong to a namespace, and their quota.
//!
//! Such an image is an ordinary import whose name begins with its namespace, so copies, backups and
//! prunes need no rules for it. Admission keeps the pods of other namespaces from naming it.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api::cluster::images::{IMAGES, image_in_namespace, is_upload_to};
use coracle_api::resources::NAMESPACES;
use coracle_api::well_known::IMAGE_QUOTA_ANNOTATION;
use coracle_api::{ObjectKey, Quantity, Status};
use coracle_credentials::keyring::Credential;
use coracle_engine::member_controller::{
    DisplacedImage, ImageSpace, UploadedImage, displaced_images, listed_image,
};
use coracle_node_driver::image_copies::ImageRemover;
use coracle_node_driver::images::{ImageRecord, is_for_docker, with_imported};
use coracle_routes::types::{ImportedImage, NamespaceImageParameters};
use coracle_runtime::canonical_image_name;

use crate::http::{HttpServer, upload};

/// The total size of a namespace's images, in bytes, unless its annotation sets another.
const QUOTA_BYTES_DEFAULT: u64 = 256 << 20;
/// The most images of one namespace, so that it cannot fill the cluster's list with small ones.
const NAMESPACE_IMAGES_MAX: usize = 100;

/// Why a namespace may not have another image.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("its namespace is being deleted")]
    Terminating,
    #[error("the namespace's annotation {IMAGE_QUOTA_ANNOTATION} is not a size such as 512Mi")]
    InvalidQuota,
    #[error(
        "exceeded quota: the namespace has {NAMESPACE_IMAGES_MAX} images that are in use or were \
         just uploaded; remove one first"
    )]
    TooMany,
    #[error(
        "exceeded quota: requested: {size} bytes, limited: {quota} bytes; have the namespace's \
         annotation {IMAGE_QUOTA_ANNOTATION} raised"
    )]
    TooLarge { size: u64, quota: u64 },
    #[error(
        "exceeded quota: requested: {size} bytes, in use or just uploaded: {used} bytes, limited: \
         {quota} bytes; remove an image, or have the namespace's annotation \
         {IMAGE_QUOTA_ANNOTATION} raised"
    )]
    Full { size: u64, used: u64, quota: u64 },
}

/// Returns the canonical name of an image. Whatever the client has sent, it is in the namespace.
pub(in crate::http) fn full_name(namespace: &str, name: &str) -> Result<String, Status> {
    // Nothing would check a digest in the name against the contents.
    let canonical = canonical_image_name(&image_in_namespace(namespace, name)).ok();
    canonical
        .filter(|canonical| !canonical.contains('@'))
        .ok_or_else(|| Status::bad_request("the query must have an image's name, such as web:v1"))
}

pub(in crate::http) async fn list(
    server: &HttpServer,
    namespace: &str,
) -> Result<Vec<ImageRecord>, Status> {
    let copies = server.api.copies();
    let stores = Arc::clone(&server.images);
    // The stores count too, because an import stays there even if it could not be listed. A process
    // without a node has no store.
    let stored = copies.blocking(move || stores.list()).await?;
    let mut images = with_imported(stored.unwrap_or_default(), copies.list());
    images.retain(|image| is_upload_to(namespace, &image.name));
    Ok(images)
}

pub(in crate::http) async fn import(
    server: &Arc<HttpServer>,
    image: &NamespaceImageParameters,
    bytes: Bytes,
    credential: Option<&Credential>,
) -> Result<ImportedImage, Status> {
    let name = full_name(&image.namespace, &image.name)?;
    // An archive for Docker may replace other names.
    if is_for_docker(&bytes) {
        return Err(Status::bad_request(
            "the image of a namespace must be WebAssembly, or an uncompressed OCI archive of it; \
             a container image needs a registry or an administrator",
        ));
    }
    let lock = server.api.copies().lock_namespace(&image.namespace).await;
    let upload = Upload {
        server: Arc::clone(server),
        remover: server.image_remover(credential),
        namespace: image.namespace.clone(),
        name,
    };
    // The store finishes an import even if the client leaves. A task keeps the lock until then, or
    // the next import would not count this one.
    let task = coracle_os::task::spawn(async move {
        let _lock = lock;
        Box::pin(upload.run(bytes)).await
    });
    task.await.map_err(Status::internal)?
}

/// An import into a namespace whose lock is held.
struct Upload {
    server: Arc<HttpServer>,
    remover: ImageRemover,
    namespace: String,
    /// The image's canonical name.
    name: String,
}

impl Upload {
    async fn run(&self, bytes: Bytes) -> Result<ImportedImage, Status> {
        let copies = &self.remover.copies;
        let stores = Arc::clone(&self.server.images);
        let name = self.name.clone();
        let file = bytes.clone();
        let measuring = copies.blocking(move || stores.measure(&name, &file));
        let size = measuring.await??;
        // Nothing is removed yet, because the store may refuse the file.
        self.displaced(size).await?;

        let store = upload::store(&self.server, &self.name, bytes);
        let client = self.remover.client.clone();
        let (record, warning) = Box::pin(copies.import(client, &self.name, store)).await?;
        let mut warnings = Vec::from_iter(warning.as_ref().map(ToString::to_string));
        // The image is stored, whatever happens here. The next upload makes up for a failure.
        if let Err(status) = Box::pin(self.make_room(record.size, &mut warnings)).await {
            warnings.push(format!(
                "no room was made for the image: {}",
                status.message
            ));
        }
        let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        Ok(ImportedImage { record, warning })
    }

    /// Removes other images until this one fits. It chooses them anew, because a workload may have
    /// begun to use one during the import.
    async fn make_room(&self, size: u64, warnings: &mut Vec<String>) -> Result<(), Status> {
        for image in self.displaced(size).await? {
            let name = &image.name;
            self.remover.remove(name, None).await?;
            tracing::info!(
                image = name,
                upload = self.name,
                "removed an image to make room"
            );
            if image.is_for_rollback {
                warnings.push(format!(
                    "{name} was removed to stay within the namespace's quota, so upload it again \
                     before a rollback to it"
                ));
            }
        }
        Ok(())
    }

    /// Returns the images that must go if this one has `size` bytes, or a 403 if it cannot fit.
    async fn displaced(&self, size: u64) -> Result<Vec<DisplacedImage>, Status> {
        let replica = &self.server.replica;
        // The quota counts every import that any member has acknowledged.
        replica.read().await?;
        let quota = quota_of(&self.server, &self.namespace, &self.name)?;
        let refuse = |refusal: Refusal| forbidden(&self.name, &refusal);
        let too_large = Refusal::TooLarge { size, quota };
        let allowed = ImageSpace {
            images: NAMESPACE_IMAGES_MAX - 1,
            bytes: quota.checked_sub(size).ok_or_else(|| refuse(too_large))?,
        };
        let others = self.others().await?;
        let now = replica.now().wall;
        displaced_images(&replica.view(), &self.namespace, others, allowed, now).map_err(|kept| {
            refuse(if kept.bytes > allowed.bytes {
                let used = kept.bytes;
                Refusal::Full { size, used, quota }
            } else {
                Refusal::TooMany
            })
        })
    }

    /// Returns the namespace's images, without the one that this upload replaces.
    async fn others(&self) -> Result<Vec<UploadedImage>, Status> {
        let records = list(&self.server, &self.namespace).await?;
        let stored = self.remover.import_times().await?;
        let view = self.server.replica.view();
        let others = records.into_iter().filter_map(|record| {
            let name = canonical_image_name(&record.name).ok()?;
            let listed = listed_image(&view, &name).map(|entry| entry.since);
            let since = listed.or_else(|| stored.get(&name).copied())?;
            let size = record.size;
            (name != self.name).then_some(UploadedImage { name, size, since })
        });
        Ok(others.collect())
    }
}

/// Returns the quota in bytes of a namespace that may get the image `name`.
fn quota_of(server: &HttpServer, namespace: &str, name: &str) -> Result<u64, Status> {
    let view = server.replica.view();
    let object = view
        .object(&ObjectKey::new(NAMESPACES, "", namespace))
        .ok_or_else(|| Status::not_found(&NAMESPACES, namespace))?;
    if object.is_terminating() {
        return Err(forbidden(name, &Refusal::Terminating));
    }
    let object = object.value(None);
    let Some(quota) = object["metadata"]["annotations"].get(IMAGE_QUOTA_ANNOTATION) else {
        return Ok(QUOTA_BYTES_DEFAULT);
    };
    Quantity::of(quota)
        .and_then(|quota| u64::try_from(quota.units()).ok())
        .ok_or_else(|| forbidden(name, &Refusal::InvalidQuota))
}

fn forbidden(name: &str, cause: &Refusal) -> Status {
    Status::forbidden(&IMAGES, name, cause.to_string())
}

#[cfg(test)]
mod tests {
    use coracle_api::cluster::images::namespace_of_image;

    use super::*;

    fn in_shop(name: &str) -> Option<String> {
        full_name("shop", name).ok()
    }

    #[test]
    fn no_name_leads_out_of_the_namespace() {
        let web = "namespaces.coracle.dev/shop/web:latest";
        assert_eq!(in_shop("web").unwrap(), web);
        assert_eq!(in_shop(web).unwrap(), web);
        let other = in_shop("namespaces.coracle.dev/bank/web").unwrap();
        assert_eq!(namespace_of_image(&other), Some("shop"));
        let by_digest = format!("web@sha256:{}", "0".repeat(64));
        for name in ["", ":v1", "../bank/web", "/web", by_digest.as_str()] {
            assert_eq!(in_shop(name), None, "{name}");
        }
    }
}
