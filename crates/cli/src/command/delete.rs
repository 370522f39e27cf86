//! `coracle delete`: deletes a program from `coracle run`, a single object, or a manifest.

use anyhow::{Result, bail};
use coracle::cli::Verb;
use coracle::{ApplyOptions, Manifest};

use super::apply;
use super::object::Object;
use super::run::workload::{Existing, Identity};
use crate::args::{Delete, Files};
use crate::connection::{self, Connection};
use crate::manifest;

/// The kinds that a bare name never deletes, because nothing could bring back what they stand for.
const SPELLED_OUT: [&str; 2] = ["Node", "PersistentVolumeClaim"];

pub(crate) async fn run(delete: Delete) -> Result<()> {
    if delete.objects.is_empty() {
        return apply::delete(&delete.files).await;
    }
    let connection = connection::connect(&delete.files.selector).await?;
    for name in &delete.objects {
        delete_named(&connection, name, &delete.files).await?;
    }
    Ok(())
}

async fn delete_named(connection: &Connection, name: &str, files: &Files) -> Result<()> {
    let given = files.namespace.as_deref();
    let namespace = given.unwrap_or(connection.default_namespace());
    let options = apply::with_shared_options(ApplyOptions::new(), files).namespace(namespace);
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
                program.remove_images(connection).await?;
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
    let objects = Manifest::from_objects([object.reference()])?;
    manifest::send(connection, Verb::Delete, &objects, &options).await?;
    Ok(())
}
