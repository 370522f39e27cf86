//! `coracle apply` and `coracle delete`. The CLI reads the files, and the server does the rest.

use std::time::Duration;

use anyhow::Result;
use coracle::ApplyOptions;
use coracle::cli::Verb;

use crate::args::{Apply, Files};
use crate::{connection, manifest};

pub(crate) async fn apply(apply: Apply) -> Result<()> {
    let mut options = ApplyOptions::new()
        .field_manager(apply.field_manager)
        .force(apply.force_conflicts);
    if let Some(parent) = apply.applyset.filter(|_| apply.prune) {
        options = options.prune(parent);
    }
    send(Verb::Apply, apply.files, options).await
}

pub(crate) async fn delete(files: Files) -> Result<()> {
    send(Verb::Delete, files, ApplyOptions::new()).await
}

async fn send(verb: Verb, files: Files, mut options: ApplyOptions) -> Result<()> {
    let manifests = manifest::read(&files.paths)?;
    if let Some(namespace) = files.namespace {
        options = options.namespace(namespace);
    }
    if let Some(seconds) = files.wait {
        options = options.wait(Duration::from_secs(seconds));
    }
    let connection = connection::connect(&files.selector).await?;
    if verb == Verb::Apply && !files.dry_run {
        super::up::import(&connection, &manifests).await?;
    }
    manifest::send(
        &connection,
        verb,
        &manifests.objects,
        &options.dry_run(files.dry_run),
    )
    .await
    .map(drop)
}
