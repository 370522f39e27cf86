//! `coracle dev`: builds the project in the current directory, runs it, prints its log, and does so
//! again after every change.
//!
//! A build always runs to its end, and a change in the meantime causes one more. A change does end
//! the wait for a version to become ready, which resumes if the build fails. Whatever fails, the
//! command waits for the next change.

mod cluster;
mod compose;
mod ignore_file;
mod logs;
mod project;
mod scope;
mod watch;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use coracle::ApplyOptions;
use coracle_routes::table::MigrateDatabase;
use coracle_routes::types::{DatabaseParameters, MigrationRequest};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::cluster::DevCluster;
use self::project::Project;
use self::scope::{Role, Root};
use self::watch::Sources;
use crate::args::{ClusterSelector, WorkloadOptions};
use crate::connection::Connection;
use crate::failure;
use crate::image::ImageScope;
use crate::member_options::HostNetwork;
use crate::program::images::{self, Program};
use crate::program::workload::{Manager, Workload};
use crate::terminal::{self, Tone, interrupted, interrupted_or_hung_up, note, paint, print_line};

#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// The shell command that builds the program, instead of those of a spin.toml or Cargo
    #[arg(long, value_name = "COMMAND")]
    pub(crate) build: Option<String>,
    /// What to run: a .wasm or .wat file, a spin.toml, a Compose file, a Dockerfile, or a directory
    /// of static files
    #[arg(long, value_name = "PATH")]
    pub(crate) file: Option<PathBuf>,
    /// Also watch this directory, such as that of a dependency. Can be repeated
    #[arg(long, value_name = "DIR")]
    pub(crate) watch: Vec<PathBuf>,
    /// Do not watch this file or directory. Can be repeated
    #[arg(long, value_name = "PATH")]
    pub(crate) ignore: Vec<PathBuf>,
    /// Apply the new .sql files of a directory to the program's SQLite database before each version
    #[arg(long, value_name = "DIRECTORY")]
    pub(crate) migrations: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) workload: WorkloadOptions,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

pub(crate) async fn run(dev: Dev) -> Result<()> {
    if let Some(path) = compose::find(&dev) {
        return Box::pin(compose::run(&dev, path)).await;
    }
    let project = Project::find(&dev)?;
    let mut ignored = dev.ignore.clone();
    ignored.extend(dev.selector.data_dir.clone());
    ignored.extend(project.output().map(ToOwned::to_owned));
    let mut sources = Sources::new(Path::new("."), &dev.watch, &ignored)?;
    // One listener serves throughout, because tokio drops a signal that arrives between two.
    let mut interrupt = std::pin::pin!(interrupted_or_hung_up());
    let cluster = tokio::select! {
        biased;
        () = interrupt.as_mut() => return Ok(()),
        cluster = Box::pin(DevCluster::find_or_start(&dev, project.docker(), HostNetwork::Off)) => cluster?,
    };
    let mut session = Session {
        cluster: &cluster,
        options: &dev.workload,
        migrations: dev.migrations.as_deref(),
        workload: None,
        starting: None,
        serving: None,
        logs: JoinSet::new(),
    };
    // Dropping the loop kills a running build.
    let outcome = tokio::select! {
        outcome = Box::pin(session.repeat(&project, &mut sources)) => outcome,
        () = interrupt => Ok(()),
    };
    let removed = tokio::select! {
        removed = session.end() => removed,
        () = interrupted() => Ok(()),
    };
    cluster.stop().await;
    outcome.and(removed)
}

struct Session<'a> {
    cluster: &'a DevCluster,
    options: &'a WorkloadOptions,
    migrations: Option<&'a Path>,
    /// `None` until the first build, whose program gives the workload its name.
    workload: Option<Workload<'a>>,
    /// The deployed version, until it is ready or the command gives up on it.
    starting: Option<Version<'a>>,
    /// The last version that became ready.
    serving: Option<Version<'a>>,
    /// The task that prints the pods' logs.
    logs: JoinSet<()>,
}

/// A version that the cluster has accepted.
#[derive(Clone)]
struct Version<'a> {
    /// Its port may differ from that of other versions.
    workload: Workload<'a>,
    image: String,
    /// When its build finished.
    built: Instant,
}

impl<'a> Session<'a> {
    /// Builds and deploys after every change. Returns only if the files cannot be watched.
    async fn repeat(&mut self, project: &Project, sources: &mut Sources) -> Result<()> {
        // What the last build has produced, unless it failed or a source has changed since.
        let mut built = None;
        loop {
            if built.is_none() {
                // The project's own roles come later and win, so that its sources stay sources.
                let mut scope =
                    Vec::from_iter(self.migrations.map(|it| Root::new(it, Role::Asset)));
                scope.extend(project.scope().await);
                sources.watch(scope)?;
                let outcome = project.build().await;
                built = outcome
                    .inspect_err(|error| terminal::error(&failure::indented(error)))
                    .ok();
                sources.accept_outputs()?;
            }
            if let Some(file) = &built {
                match self.deploy(file).await {
                    Ok(version) => self.starting = Some(version),
                    Err(error) => terminal::error(&failure::indented(&error)),
                }
            }
            let settling = async {
                if let Err(error) = self.settle().await {
                    terminal::error(&failure::indented(&error));
                }
                print_line("Waiting for changes. Press Ctrl-C to stop.");
                std::future::pending().await
            };
            let changed = tokio::select! {
                changed = sources.changed() => changed?,
                never = settling => never,
            };
            if changed.role != Role::Asset {
                built = None;
            }
            let line = format!("{} changed.", changed.path.display());
            print_line(&paint(Tone::Strong, &line));
        }
    }

    async fn deploy(&mut self, file: &Path) -> Result<Version<'a>> {
        let program = Program::read(file).await?;
        let built = Instant::now();
        program.check_mounts(self.options)?;
        let connection = &self.cluster.connection;
        let workload = match self.workload.take() {
            Some(workload) => workload,
            None => self.begin(&program)?,
        };
        let workload = self.workload.insert(workload);
        workload.scope = ImageScope::for_imports(connection, workload.namespace).await?;
        let image = workload.prepare(&program).await?;
        if let Some(directory) = self.migrations {
            migrate(connection, workload, directory).await?;
        }
        workload.deploy(connection, &image, Some(&program)).await?;
        Ok(Version {
            workload: workload.clone(),
            image,
            built,
        })
    }

    /// Names the workload after its first program, and starts to print its logs.
    fn begin(&mut self, program: &Program) -> Result<Workload<'a>> {
        // The suffix keeps the objects apart from those of `coracle run`.
        let name = format!("{}-dev", program.name);
        let namespace = self.options.namespace.on(&self.cluster.connection);
        let mut workload = Workload::new(self.options, namespace, Manager::Dev, name)?;
        workload.node_port = self.cluster.node_port();
        let pods = workload.identity().list_of("Pod")?;
        let connection = self.cluster.connection.clone();
        self.logs.spawn(logs::follow(connection, pods));
        Ok(workload)
    }

    /// Waits for the starting version to become ready. If it does not, the last one that did comes
    /// back.
    async fn settle(&mut self) -> Result<()> {
        let (Some(workload), Some(version)) = (&self.workload, &self.starting) else {
            return Ok(());
        };
        let connection = &self.cluster.connection;
        let mut failure = workload.until_ready(connection).await?;
        if let Some(explanation) = &mut failure {
            // The terminal already shows the log, and the earlier versions' failures.
            explanation.logs.clear();
            explanation.incidents.clear();
            explanation.timeline.clear();
            crate::explanation::print(explanation);
            crate::explanation::note_namespace(
                connection,
                workload.identity().namespace,
                explanation,
            );
        }
        if failure.is_none() {
            self.serving = Some(version.clone());
            let took = version.built.elapsed().as_millis();
            let line = format!("{} is ready, {took} ms after the build.", workload.name);
            print_line(&paint(Tone::Good, &line));
            workload
                .print_addresses(connection, self.cluster.host())
                .await?;
            if let Some(explanation) = workload.report_ingress(connection).await? {
                crate::explanation::print(&explanation);
            }
        } else if let Some(last) = self
            .serving
            .as_ref()
            .filter(|last| last.image != version.image)
        {
            note("This version does not start. Going back to the last one that did.");
            last.workload.deploy(connection, &last.image, None).await?;
        }
        self.starting = None;
        images::remove_unused(connection, &workload.scope, &workload.repository()).await
    }

    /// Removes the program from a cluster that outlives this command.
    async fn end(mut self) -> Result<()> {
        self.logs.abort_all();
        let Some(workload) = self.workload.filter(|_| !self.cluster.is_temporary()) else {
            return Ok(());
        };
        let connection = &self.cluster.connection;
        let existing = workload.existing(connection).await?;
        let program = workload.identity();
        program
            .delete(connection, &existing, ApplyOptions::new())
            .await?;
        program.remove_images(connection, &existing).await
    }
}

/// Migrates the database `default` of a program whose Deployment may not exist yet.
async fn migrate(connection: &Connection, workload: &Workload<'_>, directory: &Path) -> Result<()> {
    let name = &workload.name;
    let existing = workload.existing(connection).await?;
    let (resource, name) = if existing.get("Deployment").is_null() {
        ("pvc", format!("sqlite.default.deployment.{name}.default"))
    } else {
        workload.check_is_ours(&[existing.get("Deployment").clone()], &existing)?;
        ("deployment", name.clone())
    };
    let target = DatabaseParameters {
        namespace: workload.namespace.into(),
        resource: resource.into(),
        name,
        database: None,
    };
    let request = MigrationRequest {
        migrations: crate::migrations::read(directory)?,
        create: true,
        force: false,
    };
    let response = connection.call(MigrateDatabase, &target, &request).await?;
    for name in &response.applied {
        print_line(&format!("Applied {name}"));
    }
    Ok(())
}
