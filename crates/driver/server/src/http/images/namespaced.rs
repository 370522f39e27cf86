//! The images that belong to a namespace, and their quota.
//!
//! Such an image is an ordinary import whose name begins with its namespace, so copies, backups and
//! prunes need no rules for it. Admission keeps the pods of other namespaces from naming it.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api::cluster::images::{IMAGES, is_plugin_image, namespace_of_image};
use coracle_api::resources::NAMESPACES;
use coracle_api::well_known::{IMAGE_QUOTA_ANNOTATION, NAMESPACE_IMAGE_HOST};
use coracle_api::{ObjectKey, Quantity, Status};
use coracle_credentials::keyring::Credential;
use coracle_node_driver::images::{ImageRecord, is_archive, with_imported};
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
    #[error("exceeded quota: the namespace has {NAMESPACE_IMAGES_MAX} images; remove one first")]
    TooMany,
    #[error(
        "exceeded quota: requested: {requested} bytes, used: {used} bytes, limited: {quota} bytes; \
         remove an image, or have the namespace's annotation {IMAGE_QUOTA_ANNOTATION} raised"
    )]
    TooLarge {
        requested: u64,
        used: u64,
        quota: u64,
    },
}

/// Returns the canonical name of an image. Whatever the client has sent, it is in the namespace.
pub(in crate::http) fn full_name(image: &NamespaceImageParameters) -> Result<String, Status> {
    let prefix = format!("{NAMESPACE_IMAGE_HOST}/{}/", image.namespace);
    let name = image.name.strip_prefix(&prefix).unwrap_or(&image.name);
    // Nothing would check a digest in the name against the contents.
    let canonical = canonical_image_name(&format!("{prefix}{name}")).ok();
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
    images.retain(|image| namespace_of_image(&image.name) == Some(namespace));
    // Their host manages the images of plugins, which must not use up the quota for uploads.
    images.retain(|image| !is_plugin_image(&image.name));
    Ok(images)
}

pub(in crate::http) async fn import(
    server: &Arc<HttpServer>,
    image: &NamespaceImageParameters,
    bytes: Bytes,
    credential: Option<&Credential>,
) -> Result<ImportedImage, Status> {
    let name = full_name(image)?;
    // An archive takes more space than its record says, and one for Docker may replace other names.
    if !bytes.starts_with(b"\0asm") || is_archive(&bytes) {
        return Err(Status::bad_request(
            "the image of a namespace must be a WebAssembly module or component in the binary format",
        ));
    }
    let copies = server.api.copies();
    let lock = copies.lock_namespace(&image.namespace).await;
    // The quota counts every import that any member has acknowledged.
    server.replica.read().await?;
    let quota = quota_of(server, &image.namespace, &name)?;
    let mut others = list(server, &image.namespace).await?;
    others.retain(|other| other.name != name);
    check_quota(&others, bytes.len() as u64, quota).map_err(|cause| forbidden(&name, &cause))?;

    let client = server.api.client(credential);
    let server = Arc::clone(server);
    // The store finishes an import even if the client leaves. A task keeps the lock until then, or
    // the next import would not count this one.
    let task = coracle_os::task::spawn(async move {
        let _lock = lock;
        let store = upload::store(&server, &name, bytes);
        copies.import(client, &name, store).await
    });
    let (record, warning) = task.await.map_err(Status::internal)??;
    let warning = warning.as_ref().map(ToString::to_string);
    Ok(ImportedImage { record, warning })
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

fn check_quota(others: &[ImageRecord], requested: u64, quota: u64) -> Result<(), Refusal> {
    if others.len() >= NAMESPACE_IMAGES_MAX {
        return Err(Refusal::TooMany);
    }
    let used: u64 = others.iter().map(|image| image.size).sum();
    if used + requested > quota {
        return Err(Refusal::TooLarge {
            requested,
            used,
            quota,
        });
    }
    Ok(())
}

fn forbidden(name: &str, cause: &Refusal) -> Status {
    Status::forbidden(&IMAGES, name, cause.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_shop(name: &str) -> Option<String> {
        let image = NamespaceImageParameters {
            namespace: "shop".into(),
            name: name.into(),
        };
        full_name(&image).ok()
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
