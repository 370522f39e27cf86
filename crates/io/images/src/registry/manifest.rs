//! The documents of the OCI image specification, with the fields that Coracle reads.
//!
//! A descriptor's `urls` field is deliberately ignored. Blobs come only from the registry or from
//! its redirects.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The size limit of an index, a manifest, or an archive's config. The value comes from the OCI
/// distribution specification.
pub(super) const DOCUMENT_BYTES_MAX: usize = 4 << 20;

/// The document that a tag or digest resolves to.
///
/// Because the enum is untagged, its errors never quote the input, which could be a page from a
/// server that the tenant must not read.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "it is neither an image manifest nor an index")]
pub(super) enum OciManifest {
    Image(OciImageManifest),
    ImageIndex(OciImageIndex),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct OciImageManifest {
    pub(super) config: OciDescriptor,
    pub(super) layers: Vec<OciDescriptor>,
    pub(super) artifact_type: Option<String>,
    pub(super) annotations: Option<BTreeMap<String, String>>,
}

/// The descriptor of a config or layer. Do not reorder the fields: the store names an image's files
/// after the digest of its layer descriptors in JSON.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OciDescriptor {
    pub(crate) media_type: String,
    pub(crate) digest: String,
    /// In bytes.
    pub(crate) size: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) annotations: Option<BTreeMap<String, String>>,
}

/// The manifests of an image for several platforms.
#[derive(Debug, Deserialize)]
pub(super) struct OciImageIndex {
    pub(super) manifests: Vec<IndexEntry>,
}

#[derive(Debug, Deserialize)]
pub(super) struct IndexEntry {
    pub(super) digest: String,
    pub(super) platform: Option<Platform>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Platform {
    pub(super) os: String,
    pub(super) architecture: String,
}
