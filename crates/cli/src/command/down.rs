//! `coracle down`: stop the cluster, take its context out of the kubeconfig, and delete its data when that is asked for.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use http::Method;

use crate::args::{Docker, Down, Which};
use crate::command::up::docker_socket;
use crate::connection::{self, Connection};
use crate::full_disk;
use crate::kubeconfig::{self, Entry, Owner};
use crate::server_file;
use crate::terminal::{ask, note, say};

/// How long the member may take to close its API.
const STOP_WAIT: Duration = Duration::from_secs(20);

pub(crate) async fn run(down: Down) -> Result<()> {
    let path = kubeconfig::path(down.which.kubeconfig.as_deref())?;
    let data_dir = match &down.which.data_dir {
        Some(directory) => directory.clone(),
        None => connection::default_data_dir()?,
    };
    let context = context(&down.which, &path)?;
    // A file that the user names says which cluster is meant, even if that cluster is silent or its context is gone.
    let is_named = down.which.kubeconfig.is_some() && down.which.data_dir.is_none();
    let named = context.as_ref().filter(|_| is_named);
    let running = running((!is_named).then_some(&data_dir), &path, context.as_ref()).await?;
    if down.delete_data
        && down.which.data_dir.is_none()
        && let Some(entry) = named.or(running.as_ref().map(|(entry, _)| entry))
        && let Some(other) = kubeconfig::data_dir_of(&path, entry)?.filter(|other| !is_same(other, &data_dir))
    {
        let other = other.display();
        bail!("the cluster has its data in {other}: name it with --data-dir; with sudo where sudo started it");
    }
    if down.delete_data && !down.yes && data_dir.exists() {
        let question = format!("Delete the cluster's data in {}?", data_dir.display());
        if !ask(&question) {
            bail!("nothing was done; say --yes to delete {} without being asked", data_dir.display());
        }
    }
    if let Some((entry, connection)) = &running {
        let is_here = connection::entry_of(&data_dir)?.is_some_and(|here| here.is_same(entry));
        let directory = if is_here { Some(data_dir.clone()) } else { kubeconfig::data_dir_of(&path, entry)? };
        connection.send(Method::POST, "/coracle/v1/shutdown", None, Vec::new()).await?;
        until_gone(connection).await?;
        if let Some(directory) = directory {
            // The process removes its containers after it has closed its API.
            server_file::running(&directory).await?;
        }
        for (context, _) in kubeconfig::find(&path)?.into_iter().filter(|(_, other)| other.is_same(entry)) {
            full_disk::tolerate(kubeconfig::remove(&path, &context), &path, "The context stays.")?;
        }
    }
    if let Some(context) = kubeconfig::context_of_owner(&path, &Owner::new(Some(&data_dir)))? {
        full_disk::tolerate(kubeconfig::remove(&path, &context), &path, "The context stays.")?;
    }
    say(if running.is_some() { "Coracle has stopped on this machine." } else { "No cluster was running." });
    if down.delete_data {
        delete(&data_dir, named).await?;
    }
    Ok(())
}

/// Whether two paths lead to the same directory.
fn is_same(one: &Path, other: &Path) -> bool {
    one == other
        || std::fs::canonicalize(one).is_ok_and(|one| std::fs::canonicalize(other).is_ok_and(|other| one == other))
}

/// The kubeconfig's cluster, unless the user named a data directory.
fn context(which: &Which, kubeconfig: &Path) -> Result<Option<Entry>> {
    if which.data_dir.is_some() {
        return Ok(None);
    }
    // The context's other servers may be other machines, which must keep running.
    Ok(kubeconfig::find(kubeconfig)?.into_iter().next().map(|(_, entry)| Entry { servers: Vec::new(), ..entry }))
}

/// The cluster to stop: the one on `data_dir`, or else the one of `context`.
async fn running(
    data_dir: Option<&Path>,
    kubeconfig: &Path,
    context: Option<&Entry>,
) -> Result<Option<(Entry, Connection)>> {
    let here = data_dir.map(connection::entry_of).transpose()?.flatten();
    for entry in here.into_iter().chain(context.cloned()) {
        let connection = Connection::to(&entry)?;
        if connection.is_alive().await {
            return Ok(Some((entry, connection)));
        }
    }
    let of_context = context.map(|entry| kubeconfig::data_dir_of(kubeconfig, entry)).transpose()?.flatten();
    // A silent member may be stopping, or only slow.
    for directory in data_dir.into_iter().chain(of_context.as_deref()) {
        if let Some(running) = server_file::running(directory).await? {
            return Ok(Some(running));
        }
    }
    Ok(None)
}

async fn until_gone(connection: &Connection) -> Result<()> {
    let gone = async {
        while connection.is_alive().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(STOP_WAIT, gone).await.context("the cluster was asked to stop and still answers")
}

/// Deletes a data directory and its keys, and nothing that is not one. With `named`, the directory must belong to that cluster.
async fn delete(directory: &Path, named: Option<&Entry>) -> Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    if server_file::running(directory).await?.is_some() {
        bail!(
            "another cluster runs on {0}, so its data stays; stop it with `coracle down --data-dir {0}`",
            directory.display()
        );
    }
    // The context of a cluster in memory, or on another machine, names no directory.
    let authority = std::fs::read_to_string(directory.join("ca.crt")).ok();
    if named.zip(authority).is_some_and(|(named, authority)| named.ca_certificate != authority) {
        bail!(
            "{0} belongs to another cluster than the kubeconfig's, so its data stays; `--data-dir {0}` would delete it",
            directory.display()
        );
    }
    let (mut left, mut asked) = (50, false);
    // The process that held it may still be writing its last bytes.
    while let Err(error) = coracle::delete_data(directory) {
        left -= 1;
        if left == 0 || error.kind() == coracle::ErrorKind::Invalid {
            return Err(error.into());
        }
        // A killed cluster has left its containers' files, which belong to other users.
        if !asked
            && let Some(socket) = docker_socket(&Docker::Auto)
            && ["docker", "volumes"].iter().any(|folder| directory.join(folder).exists())
        {
            asked = true;
            if let Err(error) = coracle::delete_container_files(directory, &socket).await {
                note(&error.to_string());
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    say(&format!("Deleted {}.", directory.display()));
    Ok(())
}
