//! Reads WebAssembly images from files, and imports them into a cluster.

mod scope;
pub(crate) mod source_code;

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use coracle::cli::{ARCHIVE_BYTES_MAX, ARCHIVE_HEAD_BYTES, IMAGE_BYTES_MAX, is_archive};
use coracle_os::input;
use coracle_routes::types::ImageRecord;

pub(crate) use self::scope::ImageScope;
use crate::connection::Connection;
use crate::terminal::{note, print_line};

/// Imports an image into a running cluster.
pub(crate) async fn import(
    connection: &Connection,
    scope: &ImageScope,
    name: &str,
    file: &Path,
) -> Result<()> {
    let bytes = read(file).await?.into();
    print_imported(&upload(connection, scope, name, file, &bytes).await?);
    if let Some(warning) = missing_imports(connection, scope, name).await {
        print_line(&warning);
    }
    Ok(())
}

/// Imports the bytes that [`read`] has returned for a file. Prints nothing to stdout.
pub(crate) async fn upload(
    connection: &Connection,
    scope: &ImageScope,
    name: &str,
    file: &Path,
    bytes: &Bytes,
) -> Result<ImageRecord> {
    let result = scope
        .import(connection, name, bytes)
        .await
        .with_context(|| format!("cannot import {}", file.display()))?;
    if let Some(warning) = result.warning {
        note(&format!("warning: {warning}"));
    }
    Ok(result.record)
}

/// Returns a warning if an image has imports that the node does not provide.
pub(crate) async fn missing_imports(
    connection: &Connection,
    scope: &ImageScope,
    name: &str,
) -> Option<String> {
    // Ignore errors: Docker images have no details, and the user may lack permission to read them.
    let details = scope.inspect(connection, name).await.ok()?;
    let missing = details.missing_imports;
    (!missing.is_empty()).then(|| {
        format!(
            "the node does not provide these imports, so calling them fails:\n  {}",
            missing.join("\n  ")
        )
    })
}

/// Packs a Spin manifest, or a directory, into an image. Returns `None` for any other file.
pub(crate) async fn packed(file: &Path) -> Result<Option<coracle_spin::Packed>> {
    ensure!(
        !file.ends_with("Cargo.toml"),
        "{} is not a program; run `coracle dev` in its directory, or build it with `cargo build --target wasm32-wasip2` and pass the .wasm file",
        file.display()
    );
    if let Some(advice) = source_code::advice_for(file).filter(|_| !file.is_dir()) {
        anyhow::bail!("{} is not a program; {advice}", file.display());
    }
    let inner = file.join("spin.toml");
    let manifest = if inner.is_file() {
        inner.as_path()
    } else {
        file
    };
    let packed = if manifest.is_dir() {
        source_code::refuse(file)?;
        coracle_spin::pack_directory(file)
    } else if manifest.extension().is_some_and(|end| end == "toml") {
        let cache = dirs::cache_dir().context("there is no directory for downloads; set HOME")?;
        coracle_spin::pack(manifest, &cache.join("coracle/sources")).await
    } else {
        return Ok(None);
    };
    packed
        .map(Some)
        .map_err(|error| anyhow::anyhow!("cannot use {}: {error}", manifest.display()))
}

/// The bytes to import for a file.
pub(crate) async fn read(file: &Path) -> Result<Vec<u8>> {
    if let Some(packed) = packed(file).await? {
        return Ok(packed.archive);
    }
    let bytes = input::read(file, bytes_max(file));
    bytes.with_context(|| format!("cannot read {}", file.display()))
}

/// Only an archive of containers may exceed the limit of WebAssembly. A pipe may be one, and cannot
/// be looked at in advance.
fn bytes_max(file: &Path) -> u64 {
    let mut head = Vec::new();
    let is_known = file.is_file()
        && File::open(file)
            .and_then(|file| file.take(ARCHIVE_HEAD_BYTES as u64).read_to_end(&mut head))
            .is_ok();
    if is_known && !is_archive(&head) {
        return IMAGE_BYTES_MAX as u64;
    }
    ARCHIVE_BYTES_MAX
}

pub(crate) fn print_imported(record: &ImageRecord) {
    print_line(&format!(
        "image {} imported ({}, {} bytes)",
        record.name, record.digest, record.size
    ));
}
