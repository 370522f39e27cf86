//! `coracle down`: stop the cluster, take its context out of the kubeconfig, and delete its data when that is asked for.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use http::Method;

use crate::args::{Docker, Down, Which};
use crate::command::up::docker_socket;
use crate::connection::{self, Connection};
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
    let running = running(&down.which, &path, &data_dir).await?;
    if down.delete_data
        && down.which.data_dir.is_none()
        && let Some((entry, _)) = &running
        && let Some(other) = kubeconfig::data_dir_of(&path, entry)?.filter(|other| !is_same(other, &data_dir))
    {
        let other = other.display();
        bail!("the running cluster has its data in {other}: name it with --data-dir; with sudo where sudo started it");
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
            kubeconfig::remove(&path, &context)?;
        }
    }
    if let Some(context) = kubeconfig::context_of_owner(&path, &Owner::new(Some(&data_dir)))? {
        kubeconfig::remove(&path, &context)?;
    }
    say(if running.is_some() { "Coracle has stopped on this machine." } else { "No cluster was running." });
    if down.delete_data {
        delete(&data_dir).await?;
    }
    Ok(())
}

/// Whether two paths lead to the same directory.
fn is_same(one: &Path, other: &Path) -> bool {
    one == other
        || std::fs::canonicalize(one).is_ok_and(|one| std::fs::canonicalize(other).is_ok_and(|other| one == other))
}

/// The cluster to stop: the one on the data directory. If the user named no directory, the kubeconfig's cluster also counts.
async fn running(which: &Which, kubeconfig: &Path, data_dir: &Path) -> Result<Option<(Entry, Connection)>> {
    let mut candidates: Vec<Entry> = connection::entry_of(data_dir)?.into_iter().collect();
    if which.data_dir.is_none() {
        // A context's other servers may be other machines, which must keep running.
        let contexts = kubeconfig::find(kubeconfig)?.into_iter().take(1);
        let contexts = contexts.map(|(_, entry)| Entry { servers: Vec::new(), ..entry });
        // A file that the user names says which cluster is meant.
        if which.kubeconfig.is_some() {
            candidates.splice(0..0, contexts);
        } else {
            candidates.extend(contexts);
        }
    }
    let mut directories = vec![data_dir.to_owned()];
    for entry in candidates {
        let connection = Connection::to(&entry)?;
        if connection.is_alive().await {
            return Ok(Some((entry, connection)));
        }
        if which.data_dir.is_none() {
            directories.extend(kubeconfig::data_dir_of(kubeconfig, &entry)?);
        }
    }
    // A silent member may be stopping, or only slow.
    for directory in directories {
        if let Some(running) = server_file::running(&directory).await? {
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

/// Deletes a data directory and its keys, and nothing that is not one.
async fn delete(directory: &Path) -> Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    if server_file::running(directory).await?.is_some() {
        bail!(
            "another cluster runs on {0}, so its data stays; stop it with `coracle down --data-dir {0}`",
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
