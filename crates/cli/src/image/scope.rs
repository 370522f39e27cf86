//! Chooses between the routes for the whole cluster's images and those for one namespace's.

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle_api::cluster::images::image_in_namespace;
use coracle_routes::Operation;
use coracle_routes::table::{
    ImportImage, ImportNamespaceImage, InspectImage, InspectNamespaceImage, ListImages,
    ListNamespaceImages, NAMESPACE_IMAGE_BYTES_MAX, PruneImages, PruneNamespaceImages, RemoveImage,
    RemoveNamespaceImage,
};
use coracle_routes::types::{
    ImageDetails, ImageRecord, ImageRemovalParameters, ImportedImage, NameParameters,
    NamespaceImageParameters, NamespaceImageRemovalParameters, NamespaceParameters,
    NamespacePruneParameters, PruneParameters,
};
use http::Method;
use serde::Deserialize;
use serde_json::json;

use crate::connection::{Connection, JSON, refusal_code};

const ACCESS_REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

/// The images that a command works on.
#[derive(Clone, Debug)]
pub(crate) enum ImageScope {
    /// All images. Every namespace can run what is imported here.
    Cluster,
    Namespace(String),
}

#[derive(Deserialize)]
struct AccessReview {
    status: AccessReviewStatus,
}

#[derive(Deserialize)]
struct AccessReviewStatus {
    allowed: bool,
}

impl ImageScope {
    /// Returns the cluster's scope if the user may use one of its routes, and else the namespace's.
    pub(crate) async fn for_route<O: Operation>(
        connection: &Connection,
        _: O,
        namespace: &str,
    ) -> Result<Self> {
        let verb = O::ROUTE.method.as_str().to_ascii_lowercase();
        let attributes = json!({"verb": verb, "path": O::ROUTE.full_path()});
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"nonResourceAttributes": attributes},
        });
        let reviewed = connection.json(Method::POST, ACCESS_REVIEWS, JSON, &review);
        let is_allowed = match reviewed.await {
            Ok(review) => AccessReview::deserialize(review)?.status.allowed,
            // The route itself may still work, and otherwise says why not.
            Err(error) if refusal_code(&error).is_some() => true,
            Err(error) => return Err(error),
        };
        Ok(if is_allowed {
            Self::Cluster
        } else {
            Self::Namespace(namespace.to_owned())
        })
    }

    /// Returns the scope to which the user imports the programs for a namespace.
    pub(crate) async fn for_imports(connection: &Connection, namespace: &str) -> Result<Self> {
        Self::for_route(connection, ImportImage, namespace).await
    }

    /// Returns what pods call the image or the repository that has this name within the scope.
    pub(crate) fn full_name(&self, name: &str) -> String {
        match self {
            Self::Cluster => name.to_owned(),
            Self::Namespace(namespace) => image_in_namespace(namespace, name),
        }
    }

    pub(crate) async fn import(
        &self,
        connection: &Connection,
        name: &str,
        bytes: &Bytes,
    ) -> Result<ImportedImage> {
        let name = name.to_owned();
        let Self::Namespace(namespace) = self.clone() else {
            let image = NameParameters { name };
            return connection.call(ImportImage, &image, bytes).await;
        };
        // A client that is still sending would not see the server's refusal.
        ensure!(
            bytes.len() <= NAMESPACE_IMAGE_BYTES_MAX,
            "the image of a namespace may have at most {} MiB; a larger one needs a registry or an administrator",
            NAMESPACE_IMAGE_BYTES_MAX >> 20
        );
        let image = NamespaceImageParameters { namespace, name };
        connection.call(ImportNamespaceImage, &image, bytes).await
    }

    pub(crate) async fn inspect(
        &self,
        connection: &Connection,
        name: &str,
    ) -> Result<ImageDetails> {
        let name = name.to_owned();
        let Self::Namespace(namespace) = self.clone() else {
            let image = NameParameters { name };
            return connection.call(InspectImage, &image, &()).await;
        };
        let image = NamespaceImageParameters { namespace, name };
        connection.call(InspectNamespaceImage, &image, &()).await
    }

    pub(crate) async fn list(&self, connection: &Connection) -> Result<Vec<ImageRecord>> {
        let Self::Namespace(namespace) = self.clone() else {
            return Ok(connection.call(ListImages, &(), &()).await?.images);
        };
        let all = NamespaceParameters { namespace };
        Ok(connection
            .call(ListNamespaceImages, &all, &())
            .await?
            .images)
    }

    pub(crate) async fn remove(
        &self,
        connection: &Connection,
        name: &str,
        force: bool,
    ) -> Result<()> {
        let name = name.to_owned();
        let force = force.then_some(true);
        let Self::Namespace(namespace) = self.clone() else {
            let image = ImageRemovalParameters { name, force };
            return connection.call(RemoveImage, &image, &()).await.map(drop);
        };
        let image = NamespaceImageRemovalParameters {
            namespace,
            name,
            force,
        };
        connection.call(RemoveNamespaceImage, &image, &()).await?;
        Ok(())
    }

    /// Removes the unused images, or only the named one if it is unused, and returns them.
    pub(crate) async fn prune(
        &self,
        connection: &Connection,
        name: Option<String>,
    ) -> Result<Vec<ImageRecord>> {
        let Self::Namespace(namespace) = self.clone() else {
            let images = PruneParameters { name };
            return Ok(connection.call(PruneImages, &images, &()).await?.removed);
        };
        let images = NamespacePruneParameters { namespace, name };
        let pruned = connection.call(PruneNamespaceImages, &images, &()).await?;
        Ok(pruned.removed)
    }
}
