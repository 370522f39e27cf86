//! What a cluster knows of images: the list of imported images with their copies, and what nodes
//! learn from their pulls.
//!
//! The list is a stored resource of Coracle's own, as the member list is. It holds no contents:
//! those are in the nodes' stores.

use std::collections::BTreeMap;

use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::codec::percent;
use crate::{GroupResource, Object, ObjectKey};

/// The resource of the list. Each object has a [`ClusterImage`] as its `spec`.
pub const IMAGES: GroupResource = GroupResource::builtin("coracle.dev", "images");
/// The annotation of a Node that has its [`ContainerImages`] as JSON.
pub const CONTAINER_IMAGES: &str = "coracle.dev/container-images";
/// The name in a Node's `status.runtimeHandlers` that stands for containers.
pub const CONTAINER_HANDLER: &str = "docker";

/// The images that a node's pulls found to be containers, by canonical name.
pub type ContainerImages = BTreeMap<String, Pulled>;

/// The result of a node's pull of a container image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Pulled {
    /// The image needs a container runtime.
    Container,
    /// The registry has no variant for this node's architecture.
    OtherArchitecture,
}

/// The contents that an image's name points at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageVersion {
    /// The name as it was given.
    pub name: String,
    /// The digest that users see: that of the program, or Docker's id.
    pub digest: String,
    /// The digest that every copy must have: that of the imported WebAssembly file, or of a
    /// container's layers and configuration.
    pub checksum: String,
    /// Its size in bytes.
    pub size: u64,
    /// When it was imported (WebAssembly) or built (containers).
    pub created: Timestamp,
    /// The architecture of a container image, such as `arm64`; `None`: the image is WebAssembly.
    pub architecture: Option<String>,
}

/// An image that no registry serves: a user imported it, or built it on a node's Docker Engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterImage {
    /// The current contents.
    pub version: ImageVersion,
    /// When it was imported, built or removed. A node's own older image of this name does not
    /// replace it.
    pub since: Timestamp,
    /// Whether a node found it in its Engine, without an import.
    pub is_built: bool,
    /// Whether it is removed. The entry stays until each node has removed its copy.
    pub is_removed: bool,
    /// What each node last had under this name, by the node's name.
    pub copies: BTreeMap<String, ImageCopy>,
}

/// One node's copy of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageCopy {
    /// Its [`ImageVersion::checksum`].
    pub checksum: String,
    /// Whether the Engine's user put it there. The node never removes such an image.
    pub is_users: bool,
}

impl ClusterImage {
    /// The key of the image with this canonical name.
    pub fn key(canonical: &str) -> ObjectKey {
        ObjectKey::new(IMAGES, "", &percent::encode(canonical, "-._"))
    }

    /// The canonical name in such a key.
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
