//! Images, and the transfers of images and volumes between nodes.

use serde::{Deserialize, Serialize};

use crate::parameters::{boolean, number};

/// An image in a node's store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// The name that pods use in `image`.
    pub name: String,
    /// `sha256:` and the digest of its bytes.
    pub digest: String,
    /// Its size in bytes.
    pub size: u64,
    /// The time of its import or build, RFC 3339; empty for an image that is built into the binary.
    pub created: String,
    /// The runtime that stores and runs the image: `wasm` or `docker`.
    pub runtime: String,
    /// The nodes that have an imported image; empty for any other, and without a running cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
}

/// The details of a WebAssembly image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageDetails {
    /// The name, digest and size.
    #[serde(flatten)]
    pub record: ImageRecord,
    /// The digest of its manifest; `None` if the image did not come from a registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<String>,
    /// A description of the program's kind, such as a command or an HTTP service.
    pub world: String,
    /// A line for each route or other trigger of an application. Only a running node knows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<String>,
    /// The interfaces or functions that it exports.
    pub exports: Vec<String>,
    /// The interfaces that it imports.
    pub imports: Vec<String>,
    /// The imports that the node lacks; a call of one fails. Only a running node knows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_imports: Vec<String>,
    /// The size of its compiled code in bytes; 0 if it is not compiled yet, or compiled only in
    /// memory.
    pub compiled_size: u64,
}

/// The images of the responding member's node, and the imported images of all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImageList {
    /// The WebAssembly images and the container images.
    pub images: Vec<ImageRecord>,
}

/// The result of an import.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImportedImage {
    /// The stored image.
    #[serde(flatten)]
    pub record: ImageRecord,
    /// Why the image has fewer copies than it should, or which rollbacks it has cost.
    pub warning: Option<String>,
}

/// Names an image of a namespace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NamespaceImageParameters {
    /// The namespace.
    pub namespace: String,
    /// The name within the namespace, such as `web:v1`, or the whole name. It is required.
    pub name: String,
}

/// Names an image to remove.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageRemovalParameters {
    /// The name, of 1 to 512 bytes. It is required.
    pub name: String,
    /// Whether to remove an imported image even if a workload needs it.
    #[serde(deserialize_with = "boolean")]
    pub force: Option<bool>,
}

/// Names an image to remove from a namespace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NamespaceImageRemovalParameters {
    /// The namespace.
    pub namespace: String,
    /// The name within the namespace, such as `web:v1`, or the whole name. It is required.
    pub name: String,
    /// Whether to remove the image even if a workload needs it.
    #[serde(deserialize_with = "boolean")]
    pub force: Option<bool>,
}

/// Selects the images of a prune.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PruneParameters {
    /// The only image to consider. The prune then does not wait for a workload that may follow.
    pub name: Option<String>,
}

/// Selects the images of a namespace's prune.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NamespacePruneParameters {
    /// The namespace.
    pub namespace: String,
    /// The only image to consider. The prune then does not wait for a workload that may follow.
    pub name: Option<String>,
}

/// The result of a prune.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PrunedImages {
    /// The images that were removed.
    pub removed: Vec<ImageRecord>,
}

/// Names an image or a volume on a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TransferParameters {
    /// The node that has the image or the volume.
    pub node: String,
    /// The name of the image or of the PersistentVolume. It is required.
    pub name: String,
    /// The checksum of the wanted version of an image.
    pub checksum: Option<String>,
}

/// Names the capture of a node's volumes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CaptureParameters {
    /// The node that has the volumes. It is required.
    pub node: String,
    /// The id that the member which saves the backup has chosen. It is required.
    pub capture: String,
}

/// Says where a piece of an upload belongs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UploadParameters {
    /// The node that receives the archive. It is required.
    pub node: String,
    /// The id of the restore that the archive is for. It is required.
    pub upload: String,
    /// The number of bytes before this piece. It is required.
    #[serde(deserialize_with = "number")]
    pub offset: Option<u64>,
}
