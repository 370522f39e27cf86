//! `coracle delete`: deletes a program from `coracle run`, a single object, or a manifest.

use anyhow::{Result, bail};
use clap::Args;
use coracle::ApplyOptions;
use coracle::cli::Verb;

use crate::args::Files;
use crate::connection::{self, Connection};
use crate::manifest;
use crate::object::Object;
use crate::program::workload::{Existing, Identity};
use crate::stack::Stack;

/// The kinds that a bare name never deletes, because nothing could bring back what they stand for.
const SPELLED_OUT: [&str; 2] = ["Node", "PersistentVolumeClaim"];

#[derive(Debug, Args)]
#[command(mut_arg("paths", |paths| paths.required(false).required_unless_present("objects")))]
pub(crate) struct Delete {
    /// NAME or KIND/NAME. The name of a program from `coracle run` stands for all its objects and
    /// images, except for its claim
    #[arg(value_name = "OBJECT", conflicts_with = "paths")]
    pub(crate) objects: Vec<String>,
    #[command(flatten)]
    pub(crate) files: Files,
}

pub(crate) async fn run(delete: Delete) -> Result<()> {
    if delete.objects.is_empty() {
        return delete_files(&delete.files).await;
    }
    let connection = connection::connect(&delete.files.selector).await?;
    for name in &delete.objects {
        delete_named(&connection, name, &delete.files).await?;
    }
    Ok(())
}

async fn delete_files(files: &Files) -> Result<()> {
    let mut manifests = manifest::read_with_compose(&files.paths, &files.compose).await?;
    let connection = manifests.connect(files).await?;
    if let Some(project) = &manifests.compose {
        Box::pin(Stack::for_files(&connection, project, files).delete()).await?;
    }
    let options = files.add_options(ApplyOptions::new());
    manifest::send(&connection, Verb::Delete, &manifests.objects, &options).await?;
    Ok(())
}

async fn delete_named(connection: &Connection, name: &str, files: &Files) -> Result<()> {
    let given = files.namespace.as_deref();
    let namespace = given.unwrap_or(connection.default_namespace());
    let options = files.add_options(ApplyOptions::new());
    let is_bare = !name.contains('/');
    if is_bare {
        let existing = Existing::read(connection, namespace, name).await?;
        if let Some(manager) = existing.manager() {
            let program = Identity {
                namespace,
                name,
                manager,
            };
            program.delete(connection, &existing, options).await?;
            if !files.dry_run {
                program.remove_images(connection, &existing).await?;
            }
            return Ok(());
        }
    }
    let object = Object::named(connection, namespace, name).await?;
    if is_bare && SPELLED_OUT.contains(&object.kind.as_str()) {
        bail!(
            "{name} is a {}; to delete it, name it as {object}",
            object.kind
        );
    }
    // Deleting a manifest succeeds if its objects are absent, but here that is probably a typo.
    if object.find(connection).await?.is_none() {
        bail!("{name} was not found; `coracle list` shows the workloads");
    }
    manifest::delete(connection, &[object], &options).await
}
