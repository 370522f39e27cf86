//! Downloads layers into files, resumes interrupted transfers, and verifies the result.

use std::io::SeekFrom;
use std::path::Path;
use std::time::Duration;

use coracle_outbound::{HttpError, Response};
use http::header::RANGE;
use http::{HeaderValue, Method, StatusCode};
use tempfile::NamedTempFile;
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};

use super::artifact::Refusal;
use super::error::Failure;
use super::fetch::{Stopped, check_size};
use super::manifest::OciDescriptor;
use super::visitor::Visitor;
use crate::digest::{digest, digest_of};
use crate::files::open_program;

/// The maximum number of consecutive retries that make no progress. A registry without range
/// support restarts each attempt from zero.
const RESUMES_MAX: u32 = 4;
/// The delay before a retry.
const RESUME_AFTER: Duration = Duration::from_millis(500);

/// Downloads a small blob into memory and verifies it.
pub(super) async fn small(visitor: &Visitor, blob: &OciDescriptor) -> Result<Vec<u8>, Stopped> {
    let response = ask(visitor, blob, 0)
        .await
        .map_err(|failure| Stopped::Failed(failure.why()))?;
    let bytes = response
        .bytes(usize::try_from(blob.size).unwrap_or_default())
        .await
        .map_err(|error| match error {
            HttpError::TooLarge(_) => larger(blob),
            error => Stopped::Failed(error.to_string()),
        })?;
    if digest(&bytes) != blob.digest {
        return Err(Stopped::Failed(format!(
            "its config is not the {} that its manifest names",
            blob.digest
        )));
    }
    Ok(bytes)
}

/// Requests a blob from a byte offset. The registry may send the whole blob instead.
async fn ask(visitor: &Visitor, blob: &OciDescriptor, offset: u64) -> Result<Response, Failure> {
    let mut request = visitor.request(Method::GET, "blobs", &blob.digest)?;
    if offset > 0 {
        let range = HeaderValue::try_from(format!("bytes={offset}-"))
            .expect("digits are valid in a header");
        request.headers.insert(RANGE, range);
    }
    visitor.send(request).await
}

fn larger(blob: &OciDescriptor) -> Stopped {
    Stopped::Failed(format!(
        "{} is larger than the {} bytes that its manifest names",
        blob.digest, blob.size
    ))
}

/// Downloads a layer into a temporary file and verifies it.
pub(super) async fn download(
    visitor: &Visitor,
    layer: &OciDescriptor,
    dir: &Path,
) -> Result<NamedTempFile, Stopped> {
    let size = check_size(layer)?;
    let failed = |error: std::io::Error| {
        Stopped::Failed(format!(
            "cannot keep what comes in {}: {error}",
            dir.display()
        ))
    };
    let file = NamedTempFile::new_in(dir).map_err(failed)?;
    let mut out = tokio::fs::File::from_std(file.reopen().map_err(failed)?);
    let mut written = 0;
    let mut furthest = 0;
    let mut tries = 0;
    while written < size {
        if let Err(why) = go_on(visitor, layer, &mut out, &mut written).await? {
            // Measure progress against the best attempt so far. A transfer that restarts and fails
            // at the same point would otherwise be retried forever.
            tries = if written > furthest { 0 } else { tries + 1 };
            furthest = furthest.max(written);
            if tries > RESUMES_MAX {
                return Err(Stopped::Failed(format!(
                    "its layer broke off after {written} of {size} bytes: {why}"
                )));
            }
            tracing::debug!(
                repository = visitor.source.reference.repository,
                written,
                size,
                why,
                "going on with a pull"
            );
            tokio::time::sleep(RESUME_AFTER).await;
        }
    }
    out.sync_data().await.map_err(failed)?;
    verify(file, layer.digest.clone()).await
}

/// Downloads as much of the layer as one request delivers. The inner error is a connection failure,
/// which may be retried.
async fn go_on(
    visitor: &Visitor,
    layer: &OciDescriptor,
    out: &mut tokio::fs::File,
    written: &mut u64,
) -> Result<Result<(), String>, Stopped> {
    let disk = |error: std::io::Error| Stopped::Failed(format!("cannot keep what comes: {error}"));
    let mut response = match ask(visitor, layer, *written).await {
        Ok(response) => response,
        Err(failure) => return Ok(Err(failure.why())),
    };
    if response.status != StatusCode::PARTIAL_CONTENT {
        // The registry restarts the transfer, so the file restarts too.
        out.set_len(0).await.map_err(disk)?;
        out.seek(SeekFrom::Start(0)).await.map_err(disk)?;
        *written = 0;
    }
    let size = check_size(layer)?;
    while let Some(piece) = response.chunk().await.transpose() {
        let piece = match piece {
            Ok(piece) => piece,
            Err(error) => {
                out.flush().await.map_err(disk)?;
                return Ok(Err(error.to_string()));
            }
        };
        // Enforce the declared size while streaming, so that a registry cannot fill the disk.
        if *written + piece.len() as u64 > size {
            return Err(larger(layer));
        }
        out.write_all(&piece).await.map_err(disk)?;
        *written += piece.len() as u64;
    }
    out.flush().await.map_err(disk)?;
    Ok(if *written < size {
        Err("the connection ended".to_owned())
    } else {
        Ok(())
    })
}

async fn verify(mut file: NamedTempFile, digest: String) -> Result<NamedTempFile, Stopped> {
    blocking(move || {
        let failed =
            |error: std::io::Error| Stopped::Failed(format!("cannot read what came: {error}"));
        let found = digest_of(file.as_file_mut()).map_err(failed)?;
        if found != digest {
            return Err(Stopped::Failed(format!(
                "its layer is not what its manifest names: {found} instead of {digest}"
            )));
        }
        Ok(file)
    })
    .await
}

/// Checks that a file is WebAssembly.
pub(super) async fn wasm(file: NamedTempFile) -> Result<NamedTempFile, Stopped> {
    blocking(move || match open_program(file.path()) {
        Ok(_) => Ok(file),
        Err(why) => Err(Stopped::Refused(Refusal {
            kind: None,
            why: format!("its program {why}"),
        })),
    })
    .await
}

/// Runs file I/O on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Stopped> + Send + 'static,
) -> Result<T, Stopped> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(Stopped::Failed(format!("the runtime failed: {error}"))))
}
