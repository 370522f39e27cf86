//! The documents of the OCI image specification, with the fields that Coracle reads.
//!
//! A descriptor's `urls` are not among them: a blob comes from the registry, or from where the
//! registry redirects.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The most bytes of an index, a manifest, or an archive's config. The distribution specification
/// names this size.
pub(super) const DOCUMENT_BYTES_MAX: usize = 4 << 20;

/// What a tag or a digest leads to.
///
/// As an untagged enum its errors quote nothing of the text, which may be the page of a server that
/// a tenant must not read.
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

/// A config or a layer. The store names an image's files by the digest of its layers as JSON, so
/// the fields keep their order.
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
