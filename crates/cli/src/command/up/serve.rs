//! Runs a started member until it is told to stop, and keeps its kubeconfig up to date.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle::{Cluster, cli};

use super::hints::{
    down_command, print_access_hints, print_join_command, print_network, server_at,
};
use super::manifests::{apply_all, until_ready};
use super::{announce, running};
use crate::backup_schedule;
use crate::connection::Connection;
use crate::connection::local::SLOW_STOP;
use crate::kubeconfig::{self, Entry, Files, Owner, Written};
use crate::manifest::Manifests;
use crate::member_options::Up;
use crate::server_file::ServerLock;
use crate::terminal::{interrupted, note, print_line};
use crate::{background, full_disk};

/// How often `up` reads the list of members.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(10);

/// The records through which other commands find this process.
#[derive(Debug)]
pub(super) struct Registration {
    /// The lock on the data directory's server file.
    pub(super) lock: Option<ServerLock>,
    /// The kubeconfig's files and the context's name, once they are written.
    pub(super) context: Option<(Files, String)>,
}

/// Serves until the cluster is told to stop. Fills in `registration` along the way.
pub(super) async fn serve(
    up: &Up,
    data_dir: Option<&Path>,
    is_first: bool,
    cluster: &Cluster,
    manifests: &Manifests,
    registration: &mut Registration,
    interrupt: impl Future<Output = ()>,
) -> Result<()> {
    let address = cluster
        .address()
        .context("the cluster has no listen address")?;
    let others = cluster.members().into_iter().skip(1);
    let others: Vec<_> = others
        .filter_map(|id| Some((id, server_at(cluster.member(id).address()?))))
        .collect();
    let entry = Entry {
        server: server_at(address),
        ca_certificate: cluster.ca_certificate(),
        token: cluster.token(),
        // A client may stop the first member before `follow_cluster` has listed the others.
        servers: std::iter::once(server_at(address))
            .chain(others.iter().map(|(_, server)| server.clone()))
            .collect(),
    };
    if cli::is_worker(cluster) && up.backups.are_given() {
        bail!("a worker cannot save backups; pass --backup-dir to a full member");
    }
    if let Some(directory) = data_dir {
        // Release the old lock first, because Windows does not allow writes to a locked file.
        registration.lock = None;
        registration.lock = Some(running::register(up, directory, address, &entry.servers)?);
        up.machine.options.save(directory)?;
    }
    if cli::is_worker(cluster) {
        return serve_as_worker(up, data_dir, cluster, interrupt).await;
    }
    let files = Files::select(up.selector.kubeconfig.as_deref())?;
    let owner = Owner::new(data_dir);
    let advice = "An earlier context still works; without one, use `coracle kubeconfig --print --data-dir DIR`.";
    let written = full_disk::tolerate(
        kubeconfig::write(&files, &entry, &owner),
        files.holding(None),
        advice,
    )?;
    registration.context = written
        .as_ref()
        .map(|written| (files.clone(), written.context.clone()));
    print_line(&format!(
        "Coracle {} is serving Kubernetes at {}.",
        env!("CARGO_PKG_VERSION"),
        entry.server
    ));
    if let Some(directory) = data_dir.filter(|_| is_first) {
        print_line(&format!(
            "This is the first start of a new, empty cluster in {}.",
            directory.display()
        ));
    }
    for (id, server) in others {
        print_line(&format!("Member {id} is serving at {server}."));
    }
    print_network(up, cluster);
    let connection = Connection::in_process(cluster);
    if let Some(directory) = data_dir
        && let Err(error) = backup_schedule::migrate(cluster, directory).await
    {
        note(&format!(
            "warning: this member saves no backups until its next start: {error:#}"
        ));
    }
    backup_schedule::apply_at_start(&connection, up).await?;
    // Do not print a join token from a service, because other users may read the journal.
    let is_service = up.machine.background.is_service();
    // Creating the token needs quorum, which may be lost at any moment. That must not stop the
    // member.
    if cli::accepts_joins(cluster)
        && !is_service
        && let Err(error) = print_join_command(
            &connection,
            cluster.members()[0],
            address,
            data_dir,
            is_first,
        )
        .await
    {
        note(&format!(
            "No join token was created ({error}); run `coracle token create`."
        ));
    }
    let stop = stop_signal(cluster, interrupt);
    let mut stop = std::pin::pin!(stop);
    let following = follow_cluster(cluster, &files, written.clone(), &entry, &owner);
    let mut announcing =
        std::pin::pin!(async { _ = tokio::join!(announce::members(cluster), following) });
    let work = async {
        let applied = apply_all(&connection, manifests);
        let applied = match data_dir {
            Some(directory) => {
                full_disk::tolerate(applied.await, directory, "Not all manifests are applied.")?
            }
            None => Some(applied.await?),
        };
        let ready = until_ready(&connection, &applied.unwrap_or_default()).await;
        let kubectl = written.as_ref().map(|written| (up, written));
        if let Err(error) = print_access_hints(&connection, &entry.server, kubectl).await {
            note(&format!(
                "Could not list the Services ({error}); `coracle status` shows them."
            ));
        }
        anyhow::Ok(ready)
    };
    let ready = tokio::select! {
        result = work => result?,
        () = announcing.as_mut() => Ok(()),
        () = stop.as_mut() => return stopped(cluster, data_dir),
    };
    // A failing workload does not stop the member, but `up --detach` exits with 1.
    let failure = ready.err().map(|error| crate::failure::describe(&error));
    if up.machine.background.unattended {
        background::release_terminal(&down_command(up, data_dir, written.as_ref()), failure);
    } else {
        if let Some(failure) = failure {
            note(&failure);
        }
        print_line("Press Ctrl-C to stop.");
    }
    tokio::select! {
        () = stop => {}
        () = announcing => {}
        () = cli::handle_member_commands(cluster) => {}
    }
    stopped(cluster, data_dir)
}

/// Serves as a worker. It writes no kubeconfig, because it has no credentials for one.
async fn serve_as_worker(
    up: &Up,
    data_dir: Option<&Path>,
    cluster: &Cluster,
    interrupt: impl Future<Output = ()>,
) -> Result<()> {
    if !up.manifests.is_empty() {
        bail!(
            "this machine is a worker, which only runs pods; apply the manifests on another member"
        );
    }
    print_line(&format!(
        "Coracle {} is running as a worker.",
        env!("CARGO_PKG_VERSION")
    ));
    print_line("A worker serves no API and no Ingress: use kubectl with another member.");
    print_network(up, cluster);
    if up.machine.background.unattended {
        background::release_terminal(&down_command(up, data_dir, None), None);
    } else {
        print_line("Press Ctrl-C to stop.");
    }
    tokio::select! {
        () = stop_signal(cluster, interrupt) => {}
        () = announce::members(cluster) => {}
    }
    stopped(cluster, data_dir)
}

/// Keeps this member's credentials and the list of servers up to date in the kubeconfig. Never
/// returns. If a full disk prevented writing the context, retries that first.
async fn follow_cluster(
    cluster: &Cluster,
    files: &Files,
    mut written: Option<Written>,
    entry: &Entry,
    owner: &Owner,
) {
    let context = loop {
        if let Some(written) = &written {
            break &written.context;
        }
        tokio::time::sleep(MEMBERS_INTERVAL).await;
        written = kubeconfig::write(files, entry, owner).ok();
    };
    let connection = Connection::in_process(cluster);
    // A context with a different token was edited by the user, so leave it alone.
    let ours = |token: &str| {
        let contexts = kubeconfig::find(files).unwrap_or_default();
        contexts
            .into_iter()
            .find(|(name, ours)| name == context && ours.token == token)
            .map(|(_, ours)| ours)
    };
    let mut known = Vec::new();
    let mut written_token = entry.token.clone();
    loop {
        let token = cluster.token();
        let ca_certificate = cluster.ca_certificate();
        if token != written_token
            && let Some(ours) = ours(&written_token)
        {
            match kubeconfig::update(
                files,
                context,
                &Entry {
                    ca_certificate,
                    token: token.clone(),
                    ..ours
                },
            ) {
                Ok(()) => {
                    written_token.clone_from(&token);
                    print_line(&format!(
                        "The cluster's keys were replaced. The context {context:?} has the new credentials."
                    ));
                }
                Err(error) => note(&format!(
                    "The context {context:?} lacks the cluster's new credentials: {error:#}."
                )),
            }
        }
        if let Ok(members) = crate::members::read(&connection).await {
            let servers = crate::members::servers(&members);
            if let Some(ours) = ours(&written_token).filter(|_| servers != known)
                && kubeconfig::update(
                    files,
                    context,
                    &Entry {
                        servers: servers.clone(),
                        ..ours
                    },
                )
                .is_ok()
            {
                known = servers;
            }
        }
        // Wake up early if the keys change, because the kubeconfig's token then stops working.
        let _ =
            tokio::time::timeout(MEMBERS_INTERVAL, cli::until_keys_change(cluster, &token)).await;
    }
}

fn stopped(cluster: &Cluster, data_dir: Option<&Path>) -> Result<()> {
    if cluster.was_removed() {
        bail!(cli::advice_for_removed(cluster));
    }
    match data_dir {
        // The error follows, and may say that the directory is gone.
        Some(_) if cluster.failure().is_some() => {}
        Some(directory) => print_line(&format!(
            "Stopping. The cluster's state is kept in {}.",
            directory.display()
        )),
        None => print_line("Stopping. The in-memory state is discarded."),
    }
    Ok(())
}

/// Waits for Ctrl-C, SIGTERM or `coracle down`.
async fn stop_signal(cluster: &Cluster, interrupt: impl Future<Output = ()>) {
    tokio::select! {
        () = interrupt => {}
        () = cluster.stopped() => {}
    }
}

/// Shuts the cluster down. A second signal only takes effect during a slow shutdown, because `sudo`
/// may repeat the first one.
pub(super) async fn stop(cluster: Cluster) -> Result<()> {
    let second_signal = async {
        tokio::time::sleep(SLOW_STOP).await;
        note(
            "The node is still stopping. A second Ctrl-C or SIGTERM leaves its containers behind.",
        );
        interrupted().await;
    };
    tokio::select! {
        problems = cli::shut_down(cluster) => crate::failure::if_any(&problems),
        () = second_signal => bail!("the shutdown was interrupted; the next `coracle up` takes over the remaining containers"),
    }
}
