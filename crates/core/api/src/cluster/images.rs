//! The cluster's records of images: the list of imported images and their copies, and what nodes
//! have learned from their pulls.
//!
//! Like the member list, the image list is one of Coracle's own stored resources. The image
//! contents are kept separately, in the nodes' stores.

use std::collections::BTreeMap;

use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::codec::percent;
use crate::well_known::{
    BUILT_IMAGE_HOST, DEV_IMAGE_HOST, NAMESPACE_IMAGE_HOST, PLUGIN_IMAGE_HOST,
};
use crate::{GroupResource, Object, ObjectKey};

/// The resource that stores the image list. Each object has a [`ClusterImage`] as its `spec`.
pub const IMAGES: GroupResource = GroupResource::builtin("coracle.dev", "images");
/// The most entries in the image list, and the most names in a node's store. It leaves room for
/// several versions each of 5,000 plugins.
pub const IMAGES_MAX: usize = 20_000;
/// The advice in the errors for [`IMAGES_MAX`].
pub const REMOVE_IMAGES: &str = "remove the unused ones with `coracle image prune` or \
    `Cluster::prune_images`, or any one with `coracle image remove` or `Cluster::remove_image`";
/// The Node annotation that holds [`ContainerImages`] as JSON.
pub const CONTAINER_IMAGES: &str = "coracle.dev/container-images";
/// The entry in a Node's `status.runtimeHandlers` that indicates support for containers.
pub const CONTAINER_HANDLER: &str = "docker";

/// Whether a canonical name is that of a plugin's image.
pub fn is_plugin_image(canonical: &str) -> bool {
    path_at(PLUGIN_IMAGE_HOST, canonical).is_some()
}

/// Whether a name is that of an image that `coracle dev` has built.
pub fn is_dev_image(name: &str) -> bool {
    path_at(DEV_IMAGE_HOST, without_namespace(name)).is_some()
}

/// Whether a name is that of an image that `coracle run` or a Compose project has built.
pub fn is_built_image(name: &str) -> bool {
    path_at(BUILT_IMAGE_HOST, without_namespace(name)).is_some()
}

/// Returns the full name of a namespace's image. `name` may be that already.
pub fn image_in_namespace(namespace: &str, name: &str) -> String {
    let prefix = format!("{NAMESPACE_IMAGE_HOST}/{namespace}/");
    format!("{prefix}{}", name.strip_prefix(&prefix).unwrap_or(name))
}

/// Undoes [`image_in_namespace`]. Any other name stays as it is.
fn without_namespace(name: &str) -> &str {
    let parts = path_at(NAMESPACE_IMAGE_HOST, name).and_then(|path| path.split_once('/'));
    parts.map_or(name, |(_, rest)| rest)
}

/// Returns the namespace that an image belongs to, or `None` if all namespaces may use it. The name
/// need not be canonical, because that form keeps the host and the path as they are written.
pub fn namespace_of_image(name: &str) -> Option<&str> {
    let path = path_at(NAMESPACE_IMAGE_HOST, name).or_else(|| path_at(PLUGIN_IMAGE_HOST, name))?;
    let (namespace, _) = path.split_once('/')?;
    Some(namespace)
}

/// Whether an image is among those that a namespace's users manage, and that its quota counts. The
/// images of plugins are not, because their host manages them.
pub fn is_upload_to(namespace: &str, name: &str) -> bool {
    namespace_of_image(name) == Some(namespace) && !is_plugin_image(name)
}

/// Returns what follows the host and its slash in an image's name, if the name has this host.
fn path_at<'a>(host: &str, name: &'a str) -> Option<&'a str> {
    name.strip_prefix(host)?.strip_prefix('/')
}

/// The images that turned out to be container images when a node pulled them, by canonical name.
pub type ContainerImages = BTreeMap<String, PullOutcome>;

/// The result of a node's pull of a container image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PullOutcome {
    /// The image needs a container runtime.
    Container,
    /// The registry has no variant for this node's architecture.
    OtherArchitecture,
}

/// The contents that an image's name points at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageVersion {
    /// The image name as the user wrote it.
    pub name: String,
    /// The digest that users see: that of the WebAssembly program, that of the archive if the image
    /// has files, or Docker's image ID.
    pub digest: String,
    /// The digest that every copy must have: that of the imported WebAssembly file, or of a
    /// container's layers and configuration.
    pub checksum: String,
    /// The image size in bytes.
    pub size: u64,
    /// When the image was imported (WebAssembly) or built (containers).
    pub created: Timestamp,
    /// The architecture of a container image, such as `arm64`, or `None` for WebAssembly.
    pub architecture: Option<String>,
}

/// An image that no registry serves: a user imported it, or built it on a node's Docker Engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterImage {
    /// The current contents.
    pub version: ImageVersion,
    /// When the image was imported, built or removed. An older image with the same name on a node
    /// does not replace it.
    pub since: Timestamp,
    /// Whether a node found the image in its Docker Engine, without an import.
    pub is_built: bool,
    /// Whether the image has been removed. The entry stays until every node has removed its copy.
    pub is_removed: bool,
    /// The copy that each node last had under this name, keyed by node name.
    pub copies: BTreeMap<String, ImageCopy>,
}

/// One node's copy of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageCopy {
    /// The [`ImageVersion::checksum`] of this copy.
    pub checksum: String,
    /// Whether a user of Docker Engine put the copy there, instead of Coracle. The node never
    /// removes such an image.
    pub is_users: bool,
}

impl ClusterImage {
    /// The key of the image with this canonical name.
    pub fn key(canonical: &str) -> ObjectKey {
        ObjectKey::new(IMAGES, "", &percent::encode(canonical, "-._"))
    }

    /// Extracts the canonical name from a key that [`Self::key`] returned.
    pub fn name_in(key: &ObjectKey) -> String {
        percent::decode_text(&key.name).unwrap_or_default()
    }

    /// Reads a stored entry.
    pub fn of(object: &Object) -> Option<Self> {
        serde_json::from_value(object.value(None)["spec"].take()).ok()
    }

    /// The nodes that have the current contents.
    pub fn holders(&self) -> impl Iterator<Item = &str> {
        self.copies
            .iter()
            .filter(|(_, copy)| copy.checksum == self.version.checksum)
            .map(|(node, _)| node.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_images_of_run_and_dev_are_recognized_in_a_namespace_too() {
        let of_dev = image_in_namespace("shop", "dev.coracle.dev/web:1");
        let of_run = image_in_namespace("shop", "coracle.local/web:1");
        assert!(is_dev_image(&of_dev) && !is_built_image(&of_dev));
        assert!(is_built_image(&of_run) && !is_dev_image(&of_run));
        assert!(is_built_image("coracle.local/web:1"));
        assert!(!is_built_image(&image_in_namespace("shop", "web:1")));
    }
}
