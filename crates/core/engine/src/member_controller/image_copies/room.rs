//! Chooses the images of a namespace that make room for an upload.

use std::collections::BTreeMap;

use coracle_base::Timestamp;
use coracle_runtime::repository_of;
use coracle_store::View;

use super::unused::{GRACE_PERIOD, Need, needs_in};

/// An image that counts toward the quota of its namespace.
#[derive(Clone, Debug)]
pub struct UploadedImage {
    /// The canonical name.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// When it was last uploaded.
    pub since: Timestamp,
}

/// An amount of what a namespace's quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageSpace {
    /// The number of images.
    pub images: usize,
    /// Their total size.
    pub bytes: u64,
}

/// An image that has to go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DisplacedImage {
    /// The canonical name.
    pub name: String,
    /// Whether an earlier revision of a workload names it.
    pub is_for_rollback: bool,
}

/// Returns the images to remove, so that the rest of `uploads` fits into `allowed`.
///
/// Those that nothing needs go first, and then those of earlier revisions, each in the order of
/// their uploads. The latter cannot be exempt, because a Deployment keeps ten revisions, which would
/// block the releases of any large program. An image in use stays. So does the latest upload to each
/// repository during its grace period, because a release may upload several before it applies them.
///
/// # Errors
///
/// Returns the space of the images that must stay, if that is more than `allowed`.
pub fn displaced_images(
    view: &View,
    namespace: &str,
    mut uploads: Vec<UploadedImage>,
    allowed: ImageSpace,
    now: Timestamp,
) -> Result<Vec<DisplacedImage>, ImageSpace> {
    let fits = |used: ImageSpace| used.images <= allowed.images && used.bytes <= allowed.bytes;
    let mut used = ImageSpace {
        images: uploads.len(),
        bytes: uploads.iter().map(|upload| upload.size).sum(),
    };
    if fits(used) {
        return Ok(Vec::new());
    }
    uploads.sort_by_key(|upload| upload.since);
    let mut latest = BTreeMap::new();
    for upload in &uploads {
        latest.insert(repository_of(&upload.name), upload.since);
    }
    let is_awaited = |upload: &UploadedImage| {
        latest.get(repository_of(&upload.name)) == Some(&upload.since)
            && now.saturating_since(upload.since) < GRACE_PERIOD
    };
    let needs = needs_in(view, namespace);
    let need = |upload: &UploadedImage| needs.get(&upload.name).copied();
    let mut candidates: Vec<_> = uploads
        .iter()
        .filter(|upload| need(upload) != Some(Need::Now) && !is_awaited(upload))
        .collect();
    candidates.sort_by_key(|upload| need(upload));
    let mut displaced = Vec::new();
    for upload in candidates {
        used.images -= 1;
        used.bytes -= upload.size;
        displaced.push(DisplacedImage {
            name: upload.name.clone(),
            is_for_rollback: need(upload).is_some(),
        });
        if fits(used) {
            return Ok(displaced);
        }
    }
    Err(used)
}
