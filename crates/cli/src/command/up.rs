//! `coracle up`: starts a cluster, applies manifests, shows their progress and keeps running.

mod announce;
mod hints;
pub(crate) mod join;
mod manifests;
mod running;
mod serve;
mod start;

use std::path::Path;

use anyhow::{Result, bail};
use coracle::cli;

use self::serve::{Registration, serve, stop};
use self::start::{JoinArgs, start};
use crate::args::ComposeOptions;
use crate::backup_schedule;
use crate::connection::{self, local};
use crate::kubeconfig::{self, Owner};
use crate::member_options::{self, Up};
use crate::terminal::{interrupted, note};
use crate::{manifest, server_file};

pub(crate) async fn run(up: Up) -> Result<()> {
    run_as(up, None).await
}

/// Runs a founding or a joining member.
async fn run_as(up: Up, joining: Option<JoinArgs>) -> Result<()> {
    if up.machine.background.detach && up.manifests.iter().any(|path| path == Path::new("-")) {
        bail!(
            "a cluster in the background has no standard input; start it, and then run `coracle apply -f -`"
        );
    }
    // Read the manifests first, so that a broken file fails before anything starts.
    let mut manifests =
        manifest::read_with_compose(&up.manifests, &ComposeOptions::default()).await?;
    if let Some(project) = &manifests.compose {
        crate::stack::check(project)?;
    }
    let data_dir = match (&up.selector.data_dir, up.memory) {
        (_, true) => None,
        (Some(directory), _) => Some(directory.clone()),
        (None, _) => Some(connection::default_data_dir()?),
    };
    data_dir
        .as_deref()
        .map_or(Ok(()), connection::check_data_dir)?;
    let owner = Owner::new(data_dir.as_deref());
    if let Some(namespace) = kubeconfig::namespace_for(up.selector.kubeconfig.as_deref(), &owner) {
        manifests.set_default_namespace(&namespace)?;
    }
    if let Some(directory) = &data_dir
        && let Some((entry, connection)) = local::staying(directory).await?
    {
        let used = async {
            if let Some(joining) = joining {
                running::introduce_peer(&connection, directory, &joining.address).await?;
                if joining.worker && !cli::holds_worker(directory)? {
                    bail!(
                        "this machine is a full member: remove it, and join as a worker with an empty directory"
                    );
                }
                running::check_options(&up, directory)?;
                return backup_schedule::apply_at_start(&connection, &up).await;
            }
            running::check_options(&up, directory)?;
            if !up.manifests.is_empty() {
                connection.check_is_current().await?;
            }
            running::check_settings(&up, &connection).await?;
            running::check_kubeconfig(&up, directory, &entry)?;
            backup_schedule::apply_at_start(&connection, &up).await?;
            running::apply_manifests(&connection, &manifests).await
        };
        let outcome = used.await;
        // The options also explain a refusal.
        return outcome.and(member_options::report_running(directory));
    }
    if let Some(directory) = &data_dir {
        check_stopped_member(&up, directory)?;
    }
    let up = match &data_dir {
        Some(directory) => with_last_identity(member_options::restore(up, directory)?, directory)?,
        None => up,
    };
    if !up.machine.background.is_service() {
        backup_schedule::check(&up.backups, data_dir.as_deref())?;
    }
    // Starting and serving share one signal listener, because tokio drops a signal that arrives
    // between two listeners.
    let mut interrupt = std::pin::pin!(interrupted());
    // `down` and the next `up` wait for this lock, so hold it until the node has cleaned up.
    let mut lock = None;
    let is_first = joining.is_none()
        && data_dir
            .as_ref()
            .is_none_or(|directory| !directory.join(coracle_disk::MARK).exists());
    if is_first {
        backup_schedule::check_new(&up.backups)?;
    }
    let cluster = start(
        &up,
        joining,
        data_dir.as_deref(),
        &mut lock,
        interrupt.as_mut(),
    )
    .await?;
    let mut registration = Registration {
        lock,
        context: None,
    };
    let result = serve(
        &up,
        data_dir.as_deref(),
        is_first,
        &cluster,
        &manifests,
        &mut registration,
        interrupt,
    )
    .await;
    let Registration { lock, context } = registration;
    // An in-memory cluster cannot be restarted, so remove its context.
    let context = context.filter(|_| data_dir.is_none());
    let removed = context.map_or(Ok(()), |(files, context)| {
        kubeconfig::remove(&files, &context)
    });
    let failure = cluster.failure().map(str::to_owned);
    let stopped = stop(cluster).await;
    drop(lock);
    match failure {
        Some(reason) => bail!(reason),
        None => result.and(stopped).and(removed),
    }
}

/// Repeats the last `--listen` and `--name` of a process with several members. Only a member that
/// has a process to itself has them in its state.
fn with_last_identity(mut up: Up, data_dir: &Path) -> Result<Up> {
    if cli::last_name(data_dir)?.is_none() {
        let last = server_file::last_options(data_dir);
        up.machine.listen = up.machine.listen.or(last.requested_listen);
        up.machine.name = up.machine.name.or(last.name);
    }
    Ok(up)
}

/// Compares the command line with the member that a data directory holds.
fn check_stopped_member(up: &Up, data_dir: &Path) -> Result<()> {
    if up.machine.background.require_data && !data_dir.join(coracle_disk::MARK).exists() {
        bail!(
            "{} has held this service's cluster, whose data is missing: mount its disk; to start a new, empty cluster there instead, uninstall the service and install it again",
            data_dir.display()
        );
    }
    if let Some(given) = &up.machine.name
        && let Some(name) = cli::last_name(data_dir)?.filter(|name| name != given)
    {
        note(&format!(
            "--name has no effect, because this member is already called {name}."
        ));
    }
    Ok(())
}
