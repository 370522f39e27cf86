//! Layers: streamed into files, gone on with where a connection broke, verified.

use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use futures_util::StreamExt as _;
use oci_client::client::{BlobResponse, SizedStream};
use oci_client::manifest::OciDescriptor;
use tempfile::NamedTempFile;
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};

use super::artifact::Refusal;
use super::error::chain;
use super::fetch::{Stopped, check_size};
use super::visitor::Visitor;
use super::zstd::Frames;
use crate::digest::digest_of;
use crate::files::open_program;

/// How often in a row a transfer may break without getting further. A registry without ranges starts each attempt at zero.
const RESUMES_MAX: u32 = 4;
/// The wait before that.
const RESUME_AFTER: Duration = Duration::from_millis(500);
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// A small blob, whole and verified.
pub(super) async fn small(visitor: &Visitor<'_>, blob: &OciDescriptor) -> Result<Vec<u8>, Stopped> {
    let asked = visitor.ask(move || visitor.client.pull_blob_stream(&visitor.image, blob)).await;
    let mut stream = asked.map_err(|failure| Stopped::Failed(failure.why()))?.stream;
    let size = usize::try_from(blob.size).unwrap_or_default();
    let mut bytes = Vec::with_capacity(size);
    while let Some(piece) = stream.next().await {
        bytes.extend_from_slice(&piece.map_err(|error| Stopped::Failed(chain(&error)))?);
        if bytes.len() > size {
            return Err(larger(blob));
        }
    }
    Ok(bytes)
}

fn larger(blob: &OciDescriptor) -> Stopped {
    Stopped::Failed(format!("{} is larger than the {} bytes that its manifest names", blob.digest, blob.size))
}

/// A layer in a file, whole and verified.
pub(super) async fn download(
    visitor: &Visitor<'_>,
    layer: &OciDescriptor,
    dir: &Path,
) -> Result<NamedTempFile, Stopped> {
    let size = check_size(layer)?;
    let failed =
        |error: std::io::Error| Stopped::Failed(format!("cannot keep what comes in {}: {error}", dir.display()));
    let file = NamedTempFile::new_in(dir).map_err(failed)?;
    let mut out = tokio::fs::File::from_std(file.reopen().map_err(failed)?);
    let (mut written, mut furthest, mut tries) = (0, 0, 0);
    while written < size {
        if let Err(why) = go_on(visitor, layer, &mut out, &mut written).await? {
            tries = if written > furthest { 0 } else { tries + 1 };
            furthest = furthest.max(written);
            if tries > RESUMES_MAX {
                return Err(Stopped::Failed(format!("its layer broke off after {written} of {size} bytes: {why}")));
            }
            tracing::debug!(image = %visitor.image, written, size, why, "going on with a pull");
            tokio::time::sleep(RESUME_AFTER).await;
        }
    }
    out.sync_data().await.map_err(failed)?;
    verify(file, layer.digest.clone()).await
}

/// Takes as much as comes. The inner error is of a connection: it may be tried again.
async fn go_on(
    visitor: &Visitor<'_>,
    layer: &OciDescriptor,
    out: &mut tokio::fs::File,
    written: &mut u64,
) -> Result<Result<(), String>, Stopped> {
    let disk = |error: std::io::Error| Stopped::Failed(format!("cannot keep what comes: {error}"));
    let (client, image, from) = (&visitor.client, &visitor.image, *written);
    let stream: SizedStream = if from == 0 {
        match visitor.ask(move || client.pull_blob_stream(image, layer)).await {
            Ok(stream) => stream,
            Err(failure) => return Ok(Err(failure.why())),
        }
    } else {
        match visitor.ask(move || client.pull_blob_stream_partial(image, layer, from, None)).await {
            Ok(BlobResponse::Partial(stream)) => stream,
            Ok(BlobResponse::Full(stream)) => {
                // The registry restarts the transfer, so the file restarts too.
                out.set_len(0).await.map_err(disk)?;
                out.seek(SeekFrom::Start(0)).await.map_err(disk)?;
                *written = 0;
                stream
            }
            Err(failure) => return Ok(Err(failure.why())),
        }
    };
    let size = check_size(layer)?;
    let mut pieces = stream.stream;
    while let Some(piece) = pieces.next().await {
        let piece = match piece {
            Ok(piece) => piece,
            Err(error) => {
                out.flush().await.map_err(disk)?;
                return Ok(Err(chain(&error)));
            }
        };
        if *written + piece.len() as u64 > size {
            return Err(larger(layer));
        }
        out.write_all(&piece).await.map_err(disk)?;
        *written += piece.len() as u64;
    }
    out.flush().await.map_err(disk)?;
    Ok(if *written < size { Err("the connection ended".to_owned()) } else { Ok(()) })
}

async fn verify(mut file: NamedTempFile, digest: String) -> Result<NamedTempFile, Stopped> {
    blocking(move || {
        let failed = |error: std::io::Error| Stopped::Failed(format!("cannot read what came: {error}"));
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

/// Sees to it that a file is WebAssembly.
pub(super) async fn wasm(file: NamedTempFile) -> Result<NamedTempFile, Stopped> {
    blocking(move || match open_program(file.path()) {
        Ok(_) => Ok(file),
        Err(why) => Err(Stopped::Refused(Refusal { kind: None, why: format!("its program {why}") })),
    })
    .await
}

/// The archive in a layer, from its beginning.
pub(super) fn decompressed(mut layer: &std::fs::File) -> std::io::Result<Box<dyn Read + '_>> {
    let mut magic = [0; 4];
    layer.rewind()?;
    let count = layer.read(&mut magic)?;
    layer.rewind()?;
    Ok(match &magic[..count] {
        magic if magic.starts_with(&GZIP_MAGIC) => Box::new(MultiGzDecoder::new(layer)),
        magic if magic.starts_with(&ZSTD_MAGIC) => Box::new(Frames::new(layer)),
        _ => Box::new(layer),
    })
}

/// Work on files, off the threads that answer.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Stopped> + Send + 'static,
) -> Result<T, Stopped> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(Stopped::Failed(format!("the runtime failed: {error}"))))
}
