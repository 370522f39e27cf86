//! The handlers for images and volumes, and for their transfer between members.

use axum::body::Body;
use bytes::Bytes;
use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_api::{ObjectKey, Status};
use coracle_engine::update::CancelDeletion;
use coracle_routes::table::{
    CancelClaimDeletion, CaptureVolumes, GetRoom, ImportImage, ImportNamespaceImage, InspectImage,
    InspectNamespaceImage, ListImages, ListKeptFiles, ListKeptVersions, ListNamespaceImages,
    ListVolumes, OfferImage, PruneImages, PruneNamespaceImages, PurgeKeptFiles, ReadImage,
    ReadVolume, RemoveImage, RemoveNamespaceImage, RouteId, UploadVolume,
};
use coracle_routes::types::{
    Empty, ImageList, ImageRemovalParameters, NameParameters, NamespacePruneParameters,
    PrunedImages,
};
use http::Response;

use super::{Incoming, Outcome, reply};
use crate::http::request_body::RequestBody;
use crate::http::{admin, images, kept};

impl Incoming<'_> {
    pub(super) async fn inspect_image(&self) -> Outcome {
        let name = admin::name(self.parameters(InspectImage))?;
        Ok(reply(
            InspectImage,
            &images::inspect(self.server, name).await?,
        ))
    }

    pub(super) async fn list_images(&self) -> Outcome {
        let images = self.server.list_images().await?;
        Ok(reply(ListImages, &ImageList { images }))
    }

    pub(super) async fn import_image(&self, body: &mut RequestBody) -> Outcome {
        let credential = self.credential();
        let name = admin::name(self.parameters(ImportImage))?;
        let imported = images::import(self.server, &name, body.take(), credential).await?;
        Ok(reply(ImportImage, &imported))
    }

    pub(super) async fn remove_image(&self) -> Outcome {
        let ImageRemovalParameters { name, force } = self.parameters(RemoveImage);
        let name = admin::name(NameParameters { name })?;
        self.remove_unless_needed(&name, force).await?;
        Ok(reply(RemoveImage, &Empty {}))
    }

    async fn remove_unless_needed(&self, name: &str, force: Option<bool>) -> Result<(), Status> {
        let credential = self.credential();
        if force != Some(true) {
            let remover = self.server.image_remover(credential);
            remover.check_is_not_needed(name).await?;
        }
        self.server.remove_image(credential, name).await
    }

    pub(super) async fn prune_images(&self) -> Outcome {
        let credential = self.credential();
        self.refuse_parameters_except("this path", &["name"])?;
        let name = self.parameters(PruneImages).name;
        let removed = self.server.prune_images(credential, name).await?;
        Ok(reply(PruneImages, &PrunedImages { removed }))
    }

    pub(super) async fn list_volumes(&self) -> Response<Body> {
        reply(ListVolumes, &self.server.api.list_volumes().await)
    }

    pub(super) async fn list_kept_files(&self) -> Outcome {
        let list = self
            .server
            .api
            .volumes()
            .list_kept(self.parameters(ListKeptFiles))
            .await;
        let list = list.map_err(|error| Status::bad_request(error.to_string()))?;
        Ok(reply(ListKeptFiles, &list))
    }

    pub(super) async fn get_room(&self) -> Outcome {
        let room = self
            .server
            .api
            .volumes()
            .room(self.parameters(GetRoom))
            .await;
        let room = room.map_err(|error| Status::bad_request(error.to_string()))?;
        Ok(reply(GetRoom, &room))
    }

    pub(super) async fn list_kept_versions(&self) -> Outcome {
        let inventory = Box::pin(kept::inventory(&self.server.api)).await?;
        Ok(reply(ListKeptVersions, &inventory))
    }

    pub(super) async fn purge_kept_files(&self) -> Outcome {
        let purged = self
            .server
            .api
            .volumes()
            .purge_kept(self.parameters(PurgeKeptFiles))
            .await;
        purged.map_err(|error| Status::bad_request(error.to_string()))?;
        Ok(reply(PurgeKeptFiles, &Empty {}))
    }

    pub(super) async fn cancel_claim_deletion(&self) -> Outcome {
        let credential = self.credential();
        let named = self.parameters(CancelClaimDeletion);
        let claim = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, &named.namespace, &named.name);
        self.server
            .api
            .update(credential, CancelDeletion { claim })
            .await?;
        Ok(reply(CancelClaimDeletion, &Empty {}))
    }

    pub(super) async fn inspect_namespace_image(&self) -> Outcome {
        self.refuse_parameters_except("this path", &["name"])?;
        let image = self.parameters(InspectNamespaceImage);
        let name = images::namespaced::full_name(&image.namespace, &image.name)?;
        let details = images::inspect(self.server, name).await?;
        Ok(reply(InspectNamespaceImage, &details))
    }

    pub(super) async fn list_namespace_images(&self) -> Outcome {
        let namespace = self.parameters(ListNamespaceImages).namespace;
        let images = images::namespaced::list(self.server, &namespace).await?;
        Ok(reply(ListNamespaceImages, &ImageList { images }))
    }

    pub(super) async fn import_namespace_image(&self, bytes: Bytes) -> Outcome {
        let credential = self.credential();
        self.refuse_parameters_except("this path", &["name"])?;
        let image = self.parameters(ImportNamespaceImage);
        let import = images::namespaced::import(self.server, &image, bytes, credential);
        Ok(reply(ImportNamespaceImage, &Box::pin(import).await?))
    }

    pub(super) async fn remove_namespace_image(&self) -> Outcome {
        self.refuse_parameters_except("this path", &["name", "force"])?;
        let removal = self.parameters(RemoveNamespaceImage);
        let name = images::namespaced::full_name(&removal.namespace, &removal.name)?;
        self.remove_unless_needed(&name, removal.force).await?;
        Ok(reply(RemoveNamespaceImage, &Empty {}))
    }

    pub(super) async fn prune_namespace_images(&self) -> Outcome {
        self.refuse_parameters_except("this path", &["name"])?;
        let NamespacePruneParameters { namespace, name } = self.parameters(PruneNamespaceImages);
        let only = name.map(|name| images::namespaced::full_name(&namespace, &name));
        let only = only.transpose()?;
        let remover = self.server.image_remover(self.credential());
        let removed = Box::pin(remover.prune(Some(&namespace), only.as_deref())).await?;
        Ok(reply(PruneNamespaceImages, &PrunedImages { removed }))
    }

    /// Serves images and volume files to other members, and receives the files of a restore.
    pub(super) async fn transfer(&self, route: RouteId, chunk: Bytes) -> Result<Body, Status> {
        let copies = self.server.api.copies();
        let volumes = self.server.api.volumes();
        match route {
            RouteId::OfferImage => {
                let image = self.parameters(OfferImage);
                copies
                    .offer(&image.name)
                    .await
                    .map(|()| Body::empty())
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            RouteId::ReadImage => {
                let image = self.parameters(ReadImage);
                let checksum = image.checksum.unwrap_or_default();
                let contents = copies.contents(&image.node, &image.name, &checksum).await;
                contents
                    .map(Body::from_stream)
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            RouteId::ReadVolume => {
                let volume = self.parameters(ReadVolume);
                let files = volumes.files(&volume.node, &volume.name).await;
                files
                    .map(Body::from_stream)
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            RouteId::CaptureVolumes => {
                let place = self.parameters(CaptureVolumes);
                let frames = volumes.capture_step(place, chunk).await;
                frames
                    .map(Body::from_stream)
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            RouteId::UploadVolume => {
                let place = self.parameters(UploadVolume);
                let offset = place
                    .offset
                    .ok_or_else(|| Status::bad_request("the query must have the piece's offset"))?;
                let uploaded = volumes.upload(&place.node, &place.upload, offset, chunk);
                uploaded
                    .await
                    .map(|()| Body::empty())
                    .map_err(|error| Status::bad_request(error.to_string()))
            }
            _ => unreachable!("{route:?} is not a transfer"),
        }
    }
}
