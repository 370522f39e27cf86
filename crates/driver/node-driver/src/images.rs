//! The images of the process's nodes, for `coracle image` and `Cluster::import_image`.

mod directory;
#[cfg(not(feature = "wasm"))]
mod no_runtime;
#[cfg(feature = "wasm")]
mod responses;
#[cfg(feature = "wasm")]
mod start;
#[cfg(feature = "wasm")]
mod stores;
#[cfg(feature = "wasm")]
mod wasm;

use std::collections::BTreeSet;

#[cfg(not(feature = "wasm"))]
pub use bytes::Bytes as Received;
use coracle_api::cluster::images::ClusterImage;
use coracle_api::{Reason, Status};
#[cfg(feature = "wasm")]
pub use coracle_images::Received;
pub use coracle_routes::types::{ImageDetails, ImageRecord};

pub use self::directory::ImageDirectory;
#[cfg(not(feature = "wasm"))]
pub use self::no_runtime::Images;
#[cfg(feature = "wasm")]
pub use self::start::{WasmSettings, start as start_wasm};
#[cfg(feature = "wasm")]
pub use self::wasm::Images;

/// A WebAssembly image that a cluster's nodes have from the start.
#[derive(Clone, Debug)]
pub struct Image {
    /// The name that pods use in `image`.
    pub name: String,
    /// The module or component, binary or text.
    pub bytes: std::sync::Arc<[u8]>,
}

/// The maximum size of an imported image, in bytes.
pub const IMAGE_BYTES_MAX: usize = 256 << 20;
/// The maximum size of a container image archive that is passed to Docker, in bytes.
pub const ARCHIVE_BYTES_MAX: u64 = 32 << 30;
/// The number of leading bytes needed to recognize an archive.
pub const ARCHIVE_HEAD_BYTES: usize = 262;
/// The magic numbers of gzip, bzip2, xz and zstd. Docker decompresses these formats itself.
const COMPRESSED: [&[u8]; 4] = [
    &[0x1f, 0x8b],
    b"BZh",
    &[0xfd, b'7', b'z', b'X', b'Z', 0],
    &[0x28, 0xb5, 0x2f, 0xfd],
];

/// Returns whether a file that starts with `head` is an archive like those of `docker save` and
/// skopeo.
pub fn is_archive(head: &[u8]) -> bool {
    head.get(257..ARCHIVE_HEAD_BYTES) == Some(b"ustar")
        || COMPRESSED.iter().any(|magic| head.starts_with(magic))
}

/// The cause in the status of an import whose bytes are unusable.
const INVALID_PROGRAM: &str = "InvalidProgram";

/// Returns whether an import failed because of its bytes, and not because of the node or the name.
pub fn is_invalid_program(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == INVALID_PROGRAM)
}

/// Returns whether a file is an archive without a WebAssembly image, which only Docker can load.
pub fn is_for_docker(file: &[u8]) -> bool {
    #[cfg(feature = "wasm")]
    if coracle_images::is_wasm_archive(file) {
        return false;
    }
    is_archive(file)
}

/// Merges the local images with the cluster's imported ones, which take precedence.
pub fn with_imported(
    mut local: Vec<ImageRecord>,
    imported: Vec<(String, ClusterImage)>,
) -> Vec<ImageRecord> {
    let names: BTreeSet<&str> = imported.iter().map(|(name, _)| name.as_str()).collect();
    local.retain(|record| {
        let name = coracle_runtime::canonical_image_name(&record.name).unwrap_or_default();
        !names.contains(name.as_str())
    });
    local.extend(imported.into_iter().map(|(_, image)| {
        ImageRecord {
            nodes: image.holders().map(str::to_owned).collect(),
            runtime: if image.version.architecture.is_some() {
                "docker"
            } else {
                "wasm"
            }
            .to_owned(),
            name: image.version.name,
            digest: image.version.digest,
            size: image.version.size,
            created: image.version.created.rfc3339(),
        }
    }));
    local.sort_by(|a, b| (&b.runtime, &a.name).cmp(&(&a.runtime, &b.name)));
    local
}

/// Returns the error for a container archive when Docker is unavailable.
fn no_docker(name: &str) -> Status {
    Status::bad_request(format!(
        "the file for image {name:?} is an archive of container images, which needs a cluster with Docker Engine"
    ))
}

fn no_store() -> Status {
    Status::failure(
        503,
        Some(Reason::ServiceUnavailable),
        "this process has no node that stores images",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_distinguished_from_webassembly_by_its_magic_bytes() {
        let mut tar = vec![0; 512];
        tar[..13].copy_from_slice(b"manifest.json");
        tar[257..262].copy_from_slice(b"ustar");
        assert!(is_archive(&tar) && is_archive(&[0x1f, 0x8b, 8, 0]));
        assert!(!is_archive(b"\0asm\x01\0\0\0") && !is_archive(b"(module)") && !is_archive(b""));
    }
}
