//! `coracle down`: stops the cluster, removes its context from the kubeconfig, and optionally
//! deletes its data.

mod resolve;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_disk::DirectoryRecord;
use coracle_routes::table::Shutdown;

use super::claims;
use crate::args::Down;
use crate::connection::{self, Connection};
use crate::kubeconfig::{self, Entry};
use crate::terminal::{confirm, note, print_line};
use crate::{full_disk, server_file};
use resolve::Target;
pub(super) use resolve::command;

/// How long the member may take to close its API. That includes its pods' grace period.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) async fn run(down: Down) -> Result<()> {
    let path = kubeconfig::path(down.selector.kubeconfig.as_deref())?;
    let default = down
        .selector
        .data_dir
        .clone()
        .map_or_else(connection::default_data_dir, Ok)?;
    let Target {
        data_dir,
        running,
        context,
    } = resolve::resolve(&down, &path, &default)?;
    let named = data_dir.as_deref().filter(|_| down.delete_data);
    let record = named
        .zip(connection::key_dir())
        .map(|(directory, keys)| DirectoryRecord::new(directory, &keys));
    let is_missing = record
        .as_ref()
        .is_some_and(DirectoryRecord::is_data_missing);
    if let Some(directory) = named.filter(|_| is_missing) {
        confirm_missing(&down, directory)?;
    }
    let to_delete = named.filter(|directory| directory.exists() && !is_missing);
    // Ask before stopping, so that declining leaves the cluster running.
    if let Some(directory) = to_delete {
        let volumes = coracle::cli::local_volumes(directory)?;
        let (copies, local): (Vec<_>, Vec<_>) = volumes.iter().partition(|it| it.is_replicated);
        claims::warn(
            "Deleting the data destroys the files of these claims:",
            &local,
        );
        claims::warn(
            "Deleting the data destroys these copies of replicated claims. A claim stays available only if a majority of its copies is on other machines:",
            &copies,
        );
        let directory = directory.display();
        if !down.yes && !confirm(&format!("Delete the cluster's data in {directory}?")) {
            bail!("nothing was done; pass --yes to delete {directory} without confirmation");
        }
    }
    if let Some(entry) = &running {
        if data_dir.is_none() {
            let claims = claims::all(&Connection::to(entry)?).await;
            claims::warn(
                "The cluster is in memory, so stopping it destroys the files of these claims:",
                &claims,
            );
        }
        stop(entry, data_dir.as_deref()).await?;
    }
    if let Some(context) = context {
        full_disk::tolerate(
            kubeconfig::remove(&path, &context),
            &path,
            "The context was not removed.",
        )?;
    }
    print_line(if running.is_some() {
        "Coracle has stopped on this machine."
    } else {
        "No cluster was running."
    });
    if let Some(directory) = to_delete {
        delete(directory).await?;
    }
    Ok(record.map_or(Ok(()), |record| record.forget())?)
}

/// Asks whether to forget a directory whose data is missing.
fn confirm_missing(down: &Down, directory: &Path) -> Result<()> {
    let directory = directory.display();
    note(&format!(
        "The cluster's data is not in {directory}. If it was moved, or its disk is not mounted, it is not deleted."
    ));
    if !down.yes && !confirm(&format!("Allow a new, empty cluster in {directory}?")) {
        bail!("nothing was done; pass --yes to allow a new, empty cluster in {directory}");
    }
    Ok(())
}

/// Stops a process. If it has a data directory, also waits for it to finish cleaning up.
pub(super) async fn stop(entry: &Entry, data_dir: Option<&Path>) -> Result<()> {
    let connection = Connection::to(entry)?;
    if let Some(directory) = data_dir.filter(|directory| server_file::read(directory).is_some()) {
        // An unresponsive member may be shutting down, or may just be slow.
        if server_file::running(directory).await?.is_none() {
            return Ok(());
        }
    }
    connection.call(Shutdown, &(), &()).await?;
    until_gone(&connection).await?;
    if let Some(directory) = data_dir {
        // The process removes its containers after it has closed its API.
        server_file::running(directory).await?;
    }
    Ok(())
}

async fn until_gone(connection: &Connection) -> Result<()> {
    let gone = async {
        while connection.is_alive().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(STOP_TIMEOUT, gone)
        .await
        .context("the cluster is still responding after the stop request")
}

/// Deletes a data directory. Fails if the path is not a data directory.
async fn delete(directory: &Path) -> Result<()> {
    let key_file = coracle_disk::shared_key_file(directory).ok().flatten();
    let mut attempts_left = 50;
    #[cfg(target_os = "linux")]
    let mut has_tried_docker = false;
    // Retry, because the process that held the directory may still be writing to it.
    while let Err(error) = coracle::delete_data(directory) {
        attempts_left -= 1;
        if attempts_left == 0 || error.kind() == coracle::ErrorKind::Invalid {
            return Err(error.into());
        }
        // A killed cluster leaves its containers' files behind. They belong to other users, so
        // Docker has to delete them.
        #[cfg(target_os = "linux")]
        if !has_tried_docker
            && let Some(socket) = super::up::docker_socket(&crate::args::Docker::Auto)
            && ["docker", "volumes"]
                .iter()
                .any(|name| directory.join(name).exists())
        {
            has_tried_docker = true;
            if let Err(error) = coracle::cli::delete_container_files(directory, &socket).await {
                note(&error.to_string());
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    print_line(&format!("Deleted {}.", directory.display()));
    super::keys::print_kept_key(key_file.as_deref());
    Ok(())
}
