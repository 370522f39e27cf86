//! Lists, imports and removes images, for the routes and for the embedding API alike.

pub(super) mod namespaced;

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::Status;
use coracle_credentials::keyring::Credential;
use coracle_engine::member_controller::listed_image;
use coracle_engine::unavailable;
use coracle_node_driver::image_copies::Requester;
use coracle_node_driver::image_copies::{ImageRemover, ImportWarning};
use coracle_node_driver::images::{ImageDetails, ImageRecord, with_imported};
use coracle_routes::types::ImportedImage;
use coracle_store::Precondition;
use futures_util::future::BoxFuture;

use super::{HttpServer, upload};

impl HttpServer {
    /// Lists the images of this process's nodes, and the imported images of all nodes.
    pub fn list_images(&self) -> BoxFuture<'_, Result<Vec<ImageRecord>, Status>> {
        Box::pin(async move {
            let copies = self.api.copies();
            let stores = Arc::clone(&self.images);
            let mut images = copies.blocking(move || stores.list()).await??;
            images.extend(self.images.list_containers().await);
            Ok(with_imported(images, copies.list()))
        })
    }

    /// Imports an image for the host program. Unlike the route, which has a warning for it, this
    /// fails if the other members cannot learn of the image.
    pub fn import_image<'a>(
        &'a self,
        name: &'a str,
        bytes: Bytes,
    ) -> BoxFuture<'a, Result<ImageRecord, Status>> {
        Box::pin(async move {
            self.replica.check_is_full()?;
            let copies = self.api.copies();
            let import = upload::store(self, name, bytes);
            let (record, warning) = copies.import(None, name, import).await?;
            match warning {
                Some(unlisted @ ImportWarning::Unlisted { .. }) => {
                    return Err(unavailable(&unlisted.to_string()));
                }
                Some(warning) => tracing::warn!(image = name, %warning, "an image has one copy"),
                None => {}
            }
            Ok(record)
        })
    }

    /// Removes an image from all nodes.
    pub fn remove_image<'a>(
        &self,
        credential: Option<&Credential>,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let remover = self.image_remover(credential);
        Box::pin(async move { remover.remove(name, None).await })
    }

    /// Removes an image for the host program, or fails with 409 if the precondition does not hold.
    pub fn remove_image_if<'a>(
        &self,
        name: &'a str,
        precondition: Precondition,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let remover = self.image_remover(None);
        Box::pin(async move { remover.remove(name, Some(precondition)).await })
    }

    /// Removes the unused imported images from all nodes, or only the named one, and returns them.
    pub fn prune_images(
        &self,
        credential: Option<&Credential>,
        name: Option<String>,
    ) -> BoxFuture<'static, Result<Vec<ImageRecord>, Status>> {
        let remover = self.image_remover(credential);
        Box::pin(async move { remover.prune(None, name.as_deref()).await })
    }

    pub fn image_remover(&self, credential: Option<&Credential>) -> ImageRemover {
        ImageRemover {
            copies: self.api.copies(),
            images: Arc::clone(&self.images),
            client: self.api.client(credential),
        }
    }
}

pub(super) async fn import(
    server: &HttpServer,
    name: &str,
    body: Body,
    credential: Option<&Credential>,
) -> Result<ImportedImage, Status> {
    let import = Box::pin(upload::image(server, name, body));
    let client = server.api.client(credential);
    let (record, warning) = Box::pin(server.api.copies().import(client, name, import)).await?;
    let warning = warning.as_ref().map(ToString::to_string);
    Ok(ImportedImage { record, warning })
}

pub(super) async fn inspect(server: &HttpServer, name: String) -> Result<ImageDetails, Status> {
    let copies = server.api.copies();
    // Only a node that has the WebAssembly binary can describe it, so fetch it first. A container
    // image has no details.
    let canonical = coracle_runtime::canonical_image_name(&name).unwrap_or_default();
    let entry = listed_image(&server.replica.view(), &canonical);
    if entry.is_some_and(|entry| entry.version.architecture.is_none()) {
        copies
            .provide(&name, &Requester::silent(&canonical))
            .await
            .map_err(|error| unavailable(&error.to_string()))?;
    }
    let images = Arc::clone(&server.images);
    copies.blocking(move || images.inspect(&name)).await?
}
