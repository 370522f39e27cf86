//! `coracle image`: manages the images on the nodes.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::{Args as ClapArgs, Subcommand};
use coracle_api::cluster::images::namespace_of_image;
use coracle_routes::Operation;
use coracle_routes::table::{ImportImage, InspectImage, ListImages, PruneImages, RemoveImage};
use coracle_routes::types::{ImageDetails, ImageRecord};

use crate::args::ClusterSelector;
use crate::connection::{self, Connection};
use crate::image::{ImageScope, import, packed, print_imported, read};
use crate::output::Destination;
use crate::terminal::{note, print_line};

#[derive(Debug, ClapArgs)]
pub(crate) struct Image {
    #[command(subcommand)]
    pub(crate) command: ImageCommand,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct ScopeOption {
    /// Work on the images that only this namespace can run. Users who are not administrators do so
    /// by default, in the namespace of their context
    #[arg(short, long, value_name = "NAMESPACE")]
    namespace: Option<String>,
}

impl ScopeOption {
    /// Chooses the scope of a request. `route` is the cluster's route for it, and `name` the image's
    /// name, or empty.
    async fn choose(
        &self,
        connection: &Connection,
        route: impl Operation,
        name: &str,
    ) -> Result<ImageScope> {
        if let Some(namespace) = &self.namespace {
            return Ok(ImageScope::Namespace(namespace.clone()));
        }
        let namespace = namespace_of_image(name).unwrap_or(connection.default_namespace());
        ImageScope::for_route(connection, route, namespace).await
    }

    /// Like [`try_connect`], but only a running cluster has namespaces.
    async fn try_connect(&self, selector: &ClusterSelector) -> Result<Option<Connection>> {
        if self.namespace.is_some() {
            return connection::connect(selector).await.map(Some);
        }
        try_connect(selector).await
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Import an image for all nodes: a WebAssembly module or component, a Spin application, or a
    /// `docker save` archive
    Import {
        /// The image name that pods will refer to
        name: String,
        /// The .wasm or .wat file, the spin.toml, the directory of static files, or the archive
        file: PathBuf,
        #[command(flatten)]
        scope: ScopeOption,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Write a Spin application or a directory of static files as one file, which a script can
    /// upload over HTTP. Does not need a running cluster
    Pack {
        /// The spin.toml, or the directory of static files
        file: PathBuf,
        /// The OCI archive to write, or - for stdout
        archive: PathBuf,
    },
    /// Push a WebAssembly file to a registry as an artifact that Wasm runtimes can pull. Does not
    /// need a running cluster
    Push {
        /// The image name, including registry, repository and tag
        name: String,
        /// The .wasm or .wat file, the spin.toml, or the directory of static files
        file: PathBuf,
        /// A file in the format of k3s's registries.yaml. Credentials come from Docker's
        /// configuration
        #[arg(long, value_name = "FILE")]
        registries: Option<PathBuf>,
    },
    /// Show an image's routes, interfaces and sizes
    Inspect {
        /// The image's name
        name: String,
        #[command(flatten)]
        scope: ScopeOption,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// List the images
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        scope: ScopeOption,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Remove an image, unless it is imported and a workload needs it
    #[command(alias = "rm")]
    Remove {
        /// The image's name
        name: String,
        /// Remove it even if a workload may need it. Its pods then cannot start again
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        scope: ScopeOption,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Remove the imported images that no pod or workload refers to. Needs a running cluster
    Prune {
        #[command(flatten)]
        scope: ScopeOption,
        #[command(flatten)]
        selector: ClusterSelector,
    },
}

pub(crate) async fn run(command: ImageCommand) -> Result<()> {
    match command {
        ImageCommand::Import {
            name,
            file,
            scope,
            selector,
        } => {
            if let Some(connection) = scope.try_connect(&selector).await? {
                let scope = scope.choose(&connection, ImportImage, &name).await?;
                return import(&connection, &scope, &name, &file).await;
            }
            let record = store(&selector)?.import(&name, &read(&file).await?)?;
            print_imported(&record);
            Ok(())
        }
        ImageCommand::Pack { file, archive } => pack(&file, &archive).await,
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
        ImageCommand::Inspect {
            name,
            scope,
            selector,
        } => {
            let found = match scope.try_connect(&selector).await? {
                Some(connection) => {
                    let scope = scope.choose(&connection, InspectImage, &name).await?;
                    scope.inspect(&connection, &name).await?
                }
                None => store(&selector)?.inspect(&name)?,
            };
            print_details(&found);
            Ok(())
        }
        ImageCommand::List { scope, selector } => {
            let images = match scope.try_connect(&selector).await? {
                Some(connection) => {
                    let scope = scope.choose(&connection, ListImages, "").await?;
                    scope.list(&connection).await?
                }
                None => store(&selector)?.list()?,
            };
            list(&images);
            Ok(())
        }
        ImageCommand::Remove {
            name,
            force,
            scope,
            selector,
        } => {
            if let Some(connection) = scope.try_connect(&selector).await? {
                let scope = scope.choose(&connection, RemoveImage, &name).await?;
                scope.remove(&connection, &name, force).await?;
            } else {
                let store = store(&selector)?;
                ensure!(
                    force || !coracle_disk::has_log(&data_dir(&selector)?),
                    "only the running cluster knows whether a workload needs the image {name}; start it, or pass --force"
                );
                store.remove(&name)?;
            }
            print_line(&format!("image {name} removed"));
            Ok(())
        }
        ImageCommand::Prune { scope, selector } => {
            // Only a running cluster knows which images are in use.
            let connection = connection::connect(&selector).await?;
            let scope = scope.choose(&connection, PruneImages, "").await?;
            let removed = scope.prune(&connection, None).await?;
            if removed.is_empty() {
                print_line("no image to remove");
            }
            for image in removed {
                print_line(&format!("image {} removed", image.name));
            }
            Ok(())
        }
    }
}

async fn pack(file: &Path, archive: &Path) -> Result<()> {
    let destination = Destination::replacing(archive)?;
    let packed = packed(file).await?.with_context(|| {
        format!(
            "{} is neither a spin.toml nor a directory; a WebAssembly file is uploaded as it is",
            file.display()
        )
    })?;
    for sentence in &packed.ignored {
        note(sentence);
    }
    let mut output = destination.begin_binary()?;
    output.append(&packed.archive)?;
    output.finish()
}

/// Connects to the running cluster. Returns `None` if none is running, in which case the caller
/// uses the data directory directly.
async fn try_connect(selector: &ClusterSelector) -> Result<Option<Connection>> {
    // A named kubeconfig may select any cluster, so the default directory cannot stand in for it.
    if selector.kubeconfig.is_some() && selector.data_dir.is_none() {
        return connection::connect(selector).await.map(Some);
    }
    let connection = match connection::select_known(selector).await? {
        // The data directory belongs to the administrator, whose entry has a token.
        Some(selected) if selected.entry.token.is_empty() => return Ok(Some(selected.connection)),
        Some(selected) => selected.connection,
        None if selector.data_dir.is_some() || connection::default_data_dir()?.exists() => {
            return Ok(None);
        }
        // Nothing names a cluster, and this error says how to start one.
        None => connection::connect(selector).await?,
    };
    Ok(connection.is_ready().await.then_some(connection))
}

fn data_dir(selector: &ClusterSelector) -> Result<PathBuf> {
    let named = selector.data_dir.clone();
    named.map_or_else(connection::default_data_dir, Ok)
}

fn store(selector: &ClusterSelector) -> Result<coracle::cli::ImageDirectory> {
    let directory = data_dir(selector)?;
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
