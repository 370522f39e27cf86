//! `coracle image`: manages the images on the nodes.

pub(super) mod source_code;

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use coracle::cli::{ARCHIVE_BYTES_MAX, ARCHIVE_HEAD_BYTES, IMAGE_BYTES_MAX, is_archive};
use coracle_os::input;
use coracle_routes::table::{ImportImage, InspectImage, ListImages, PruneImages, RemoveImage};
use coracle_routes::types::{ImageDetails, ImageRecord, NameParameters, PruneParameters};

use crate::args::{ClusterSelector, ImageCommand};
use crate::connection::{self, Connection};
use crate::terminal::{note, print_line};

pub(crate) async fn run(command: ImageCommand) -> Result<()> {
    match command {
        ImageCommand::Import {
            name,
            file,
            selector,
        } => {
            if let Some(connection) = try_connect(&selector).await? {
                return import(&connection, &name, &file).await;
            }
            let record = store(&selector)?.import(&name, &read(&file).await?)?;
            print_imported(&record);
            Ok(())
        }
        ImageCommand::Push {
            name,
            file,
            registries,
        } => {
            let registries = registries
                .as_deref()
                .map(coracle::Registries::read)
                .transpose()?
                .unwrap_or_default();
            let bytes = read(&file).await?;
            let digest = coracle::cli::push_image(&name, &bytes, &registries).await?;
            print_line(&format!("image {name} pushed ({digest})"));
            Ok(())
        }
        ImageCommand::Inspect { name, selector } => {
            let found = match try_connect(&selector).await? {
                Some(connection) => connection.call(InspectImage, &named(&name), &()).await?,
                None => store(&selector)?.inspect(&name)?,
            };
            print_details(&found);
            Ok(())
        }
        ImageCommand::List { selector } => {
            let images = match try_connect(&selector).await? {
                Some(connection) => stored(&connection).await?,
                None => store(&selector)?.list()?,
            };
            list(&images);
            Ok(())
        }
        ImageCommand::Remove { name, selector } => {
            match try_connect(&selector).await? {
                Some(connection) => remove(&connection, &name).await?,
                None => store(&selector)?.remove(&name)?,
            }
            print_line(&format!("image {name} removed"));
            Ok(())
        }
        ImageCommand::Prune { selector } => {
            // Only a running cluster knows which images are in use.
            let connection = connection::connect(&selector).await?;
            let all = PruneParameters::default();
            let pruned = connection.call(PruneImages, &all, &()).await?;
            if pruned.removed.is_empty() {
                print_line("no image to remove");
            }
            for image in pruned.removed {
                print_line(&format!("image {} removed", image.name));
            }
            Ok(())
        }
    }
}

/// Imports an image into a running cluster.
pub(crate) async fn import(connection: &Connection, name: &str, file: &Path) -> Result<()> {
    let bytes = read(file).await?.into();
    print_imported(&upload(connection, name, file, &bytes).await?);
    if let Some(warning) = missing_imports(connection, name).await {
        print_line(&warning);
    }
    Ok(())
}

/// Imports the bytes that [`read`] has returned for a file. Prints nothing to stdout.
pub(super) async fn upload(
    connection: &Connection,
    name: &str,
    file: &Path,
    bytes: &Bytes,
) -> Result<ImageRecord> {
    let response = connection
        .call_unchecked(ImportImage, &named(name), bytes)
        .await?;
    let result = connection::decode::<ImportImage>(response)
        .with_context(|| format!("cannot import {}", file.display()))?;
    if let Some(warning) = result.warning {
        note(&format!("warning: {warning}"));
    }
    Ok(result.record)
}

/// Returns a warning if an image has imports that the node does not provide.
pub(super) async fn missing_imports(connection: &Connection, name: &str) -> Option<String> {
    // Ignore errors: Docker images have no details, and the user may lack permission to read them.
    let details = connection
        .call(InspectImage, &named(name), &())
        .await
        .ok()?;
    let missing = details.missing_imports;
    (!missing.is_empty()).then(|| {
        format!(
            "the node does not provide these imports, so calling them fails:\n  {}",
            missing.join("\n  ")
        )
    })
}

/// Lists the images of a running member.
pub(super) async fn stored(connection: &Connection) -> Result<Vec<ImageRecord>> {
    Ok(connection.call(ListImages, &(), &()).await?.images)
}

/// Removes an image from all nodes.
async fn remove(connection: &Connection, name: &str) -> Result<()> {
    connection.call(RemoveImage, &named(name), &()).await?;
    Ok(())
}

fn named(name: &str) -> NameParameters {
    let name = name.to_owned();
    NameParameters { name }
}

/// Packs a Spin manifest, or a directory, into an image. Returns `None` for any other file.
pub(super) async fn packed(file: &Path) -> Result<Option<coracle_spin::Packed>> {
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
pub(super) async fn read(file: &Path) -> Result<Vec<u8>> {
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

/// Connects to the running cluster. Returns `None` if none is running, in which case the caller
/// uses the data directory directly.
async fn try_connect(selector: &ClusterSelector) -> Result<Option<Connection>> {
    // A named kubeconfig may select any cluster, so the default directory cannot stand in for it.
    if selector.kubeconfig.is_some() && selector.data_dir.is_none() {
        return connection::connect(selector).await.map(Some);
    }
    let connection = match connection::select_known(selector).await? {
        Some(selected) => selected.connection,
        None if selector.data_dir.is_some() || connection::default_data_dir()?.exists() => {
            return Ok(None);
        }
        // Nothing names a cluster, and this error says how to start one.
        None => connection::connect(selector).await?,
    };
    Ok(connection.is_ready().await.then_some(connection))
}

fn store(selector: &ClusterSelector) -> Result<coracle::cli::ImageDirectory> {
    let named = selector.data_dir.clone();
    let directory = named.map_or_else(connection::default_data_dir, Ok)?;
    // An import into the mount point of a missing disk would never reach the cluster.
    coracle_disk::check_is_mounted(&directory)?;
    if let Some(keys) = connection::key_dir() {
        coracle_disk::DirectoryRecord::new(&directory, &keys).check()?;
    }
    coracle_disk::check_is_own_or_empty(&directory)?;
    if selector.data_dir.is_none() {
        note(&format!(
            "no cluster is responding: using the images in {}",
            directory.display()
        ));
    }
    Ok(coracle::cli::ImageDirectory::open(&directory)?)
}

pub(super) fn print_imported(record: &ImageRecord) {
    print_line(&format!(
        "image {} imported ({}, {} bytes)",
        record.name, record.digest, record.size
    ));
}

fn print_details(found: &ImageDetails) {
    let ImageDetails { record, .. } = found;
    print_line(&format!("Name:            {}", record.name));
    print_line(&format!("Digest:          {}", record.digest));
    if let Some(manifest) = &found.manifest {
        print_line(&format!("Manifest:        {manifest}"));
    }
    print_line(&format!("Created:         {}", created(record)));
    print_line(&format!("Size:            {} bytes", record.size));
    let compiled = found.compiled_size;
    print_line(&if compiled == 0 {
        "Compiled:        not yet".to_owned()
    } else {
        format!("Compiled:        {compiled} bytes")
    });
    print_line(&format!("World:           {}", found.world));
    for (title, names) in [
        ("Routes:", &found.routes),
        ("Exports:", &found.exports),
        ("Imports:", &found.imports),
        ("Missing imports:", &found.missing_imports),
    ] {
        let mut title = title;
        for name in names {
            print_line(&format!("{title:17}{name}"));
            title = "";
        }
    }
}

fn list(images: &[ImageRecord]) {
    let width = images
        .iter()
        .map(|image| image.name.len())
        .max()
        .unwrap_or(0)
        .max(4);
    let nodes = |image: &ImageRecord| {
        if image.nodes.is_empty() {
            "-".to_owned()
        } else {
            image.nodes.join(",")
        }
    };
    let nodes_width = images
        .iter()
        .map(|image| nodes(image).len())
        .max()
        .unwrap_or(0)
        .max(5);
    print_line(&format!(
        "{:width$}   {:7}   {:19}   {:>10}   {:nodes_width$}   CREATED",
        "NAME", "RUNTIME", "DIGEST", "SIZE", "NODES"
    ));
    for image in images {
        let digest = image.digest.get(..19).unwrap_or(&image.digest);
        let name = &image.name;
        let runtime = &image.runtime;
        let size = image.size;
        print_line(&format!(
            "{name:width$}   {runtime:7}   {digest:19}   {size:>10}   {:nodes_width$}   {}",
            nodes(image),
            created(image)
        ));
    }
}

fn created(image: &ImageRecord) -> &str {
    if image.created.is_empty() {
        "built in"
    } else {
        &image.created
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubeconfig::{self, Entry, Owner};

    #[tokio::test]
    async fn a_named_kubeconfig_never_falls_back_to_the_default_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let selector = ClusterSelector {
            data_dir: None,
            kubeconfig: Some(path.clone()),
        };
        assert!(try_connect(&selector).await.is_err());

        let unreachable = Entry {
            server: "https://127.0.0.1:1".into(),
            ca_certificate: String::new(),
            token: "token".into(),
            servers: Vec::new(),
        };
        kubeconfig::write(
            &kubeconfig::Files::one(&path),
            &unreachable,
            &Owner::new(None),
        )
        .unwrap();
        assert!(try_connect(&selector).await.unwrap().is_some());
    }
}
