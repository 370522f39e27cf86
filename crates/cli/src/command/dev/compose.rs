//! `coracle dev` for a Compose project: applies it after every change, and prints its logs.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use coracle_compose::host_paths;
use tokio::task::JoinSet;

use super::cluster::DevCluster;
use super::scope::{self, Role, Root};
use super::watch::Sources;
use super::{Dev, logs};
use crate::args::{ComposeOptions, WorkloadOptions};
use crate::compose::project::{Project, is_compose};
use crate::connection::Connection;
use crate::failure;
use crate::member_options::{Docker, HostNetwork};
use crate::stack::{Stack, check};
use crate::terminal::{self, Tone, interrupted, interrupted_or_hung_up, paint, print_line};

/// Returns the Compose file or directory to run, if the project is one.
pub(super) fn find(dev: &Dev) -> Option<PathBuf> {
    // Beside a Spin manifest, a Compose file usually has only the application's databases.
    let has_other = dev.build.is_some() || Path::new("spin.toml").exists();
    let path = dev.file.clone().or((!has_other).then(|| ".".into()));
    path.filter(|path| is_compose(path))
}

pub(super) async fn run(dev: &Dev, path: PathBuf) -> Result<()> {
    let names_only = WorkloadOptions {
        name: dev.workload.name.clone(),
        namespace: dev.workload.namespace.clone(),
        ..WorkloadOptions::default()
    };
    ensure!(
        dev.build.is_none() && dev.migrations.is_none() && dev.workload == names_only,
        "a Compose file says how its services are built and run, so remove those options, or choose another --file"
    );
    let paths = [path];
    let mut project = Project::load(&paths, &ComposeOptions::default()).await?;
    // The suffix keeps the objects and the volumes apart from those of `coracle apply`.
    project.rename(names_only.name.unwrap_or(format!("{}-dev", project.name())));
    let sources = watch(dev, &project)?;

    let mut interrupt = std::pin::pin!(interrupted_or_hung_up());
    // Containers find each other by name only with the host network.
    let starting = DevCluster::find_or_start(dev, Docker::Auto, HostNetwork::Auto);
    let cluster = tokio::select! {
        biased;
        () = interrupt.as_mut() => return Ok(()),
        cluster = Box::pin(starting) => cluster?,
    };
    let mut session = Session {
        dev,
        connection: &cluster.connection,
        paths,
        project,
    };
    let mut outcome = tokio::select! {
        outcome = Box::pin(session.repeat(sources)) => outcome,
        () = interrupt => Ok(()),
    };
    if !cluster.is_temporary() {
        let stack = session.stack();
        tokio::select! {
            deleted = stack.delete() => outcome = outcome.and(deleted),
            () = interrupted() => {}
        }
    }
    cluster.stop().await;
    outcome
}

struct Session<'a> {
    dev: &'a Dev,
    connection: &'a Connection,
    paths: [PathBuf; 1],
    /// The last version that could be read.
    project: Project,
}

impl Session<'_> {
    fn stack(&self) -> Stack<'_> {
        let mut stack = Stack::new(self.connection, &self.project);
        if let Some(namespace) = &self.dev.workload.namespace.given {
            stack.namespace.clone_from(namespace);
        }
        stack
    }

    /// Returns only if the files cannot be watched.
    async fn repeat(&mut self, mut sources: Sources) -> Result<()> {
        let mut logs = JoinSet::new();
        logs.spawn(logs::follow(
            self.connection.clone(),
            self.stack().list_of("Pod")?,
        ));
        let mut plan = self.stack().prepare().await;
        loop {
            let rollout = async {
                match async { self.stack().roll_out(&plan?).await }.await {
                    Ok(()) => print_line(&paint(Tone::Good, "All services are ready.")),
                    Err(error) => terminal::error(&failure::indented(&error)),
                }
                print_line("Waiting for changes. Press Ctrl-C to stop.");
                std::future::pending().await
            };
            let changed = tokio::select! {
                changed = sources.changed() => changed?,
                never = rollout => never,
            };
            let line = format!("{} changed.", changed.path.display());
            print_line(&paint(Tone::Strong, &line));
            plan = match self.reload(&mut sources).await {
                Ok(()) => self.stack().prepare().await,
                Err(error) => Err(error),
            };
        }
    }

    async fn reload(&mut self, sources: &mut Sources) -> Result<()> {
        loop {
            let mut project = Project::load(&self.paths, &ComposeOptions::default()).await?;
            project.rename(self.project.name());
            // The new watcher takes the files as they are now, so it would miss an edit that was
            // made while Docker Compose ran.
            if project == self.project {
                return Ok(());
            }
            *sources = watch(self.dev, &project)?;
            self.project = project;
        }
    }
}

/// Watches the Compose files, the variables beside them, the build contexts and the copied files.
fn watch(dev: &Dev, project: &Project) -> Result<Sources> {
    let plan = check(project)?;
    let mut roots: Vec<Root> = Vec::new();
    for build in plan.builds().filter(|build| build.context.is_dir()) {
        let file = build.file.as_ref().unwrap_or(&project.files[0]);
        roots.extend(scope::of_dockerfile(file, &build.context));
    }
    let directory = project.directory()?;
    let mut files = project.files.clone();
    files.push(directory.join(".env"));
    for entry in fs::read_dir(directory)?.flatten() {
        if entry.file_name().to_string_lossy().contains(".env") {
            files.push(entry.path());
        }
    }
    files.extend(
        plan.services
            .iter()
            .flat_map(|service| service.copied.clone()),
    );
    roots.extend(files.into_iter().map(|file| Root::new(file, Role::Source)));

    // A service sees a mounted directory at once, and may write to it all the time.
    let mounted = plan.objects().flat_map(host_paths).map(PathBuf::from);
    let has_no_root = |path: &PathBuf| roots.iter().all(|root| !root.files.base.starts_with(path));
    let mut ignored: Vec<PathBuf> = mounted.filter(has_no_root).collect();
    ignored.extend(dev.ignore.iter().chain(&dev.selector.data_dir).cloned());
    let mut sources = Sources::new(Path::new("."), &dev.watch, &ignored)?;
    sources.watch(roots)?;
    Ok(sources)
}
