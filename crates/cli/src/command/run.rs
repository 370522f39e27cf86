//! `coracle run`: runs a file or an image without a manifest. `coracle dev` and `coracle delete`
//! share its submodules.

mod job;
mod one_off;

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, bail};
use clap::Args;
use coracle_api::well_known::NAMESPACE_IMAGE_HOST;
use coracle_compose::main_container;

use crate::args::{ClusterSelector, Output, Removals, WorkloadOptions};
use crate::background;
use crate::connection::{self, Connection, Selected};
use crate::docker::{self, LocalImage, digest};
use crate::image::{ImageScope, source_code};
use crate::program::images::{self, Program};
use crate::program::name_of;
use crate::program::volumes::ImageVolumes;
use crate::program::workload::{Existing, Manager, Workload};
use crate::terminal::{note, print_documents, print_line};

#[derive(Debug, Args)]
pub(crate) struct Run {
    /// A .wasm or .wat file, the spin.toml of a built application, a Dockerfile or its directory, a
    /// directory of static files such as ./site, or the name of an image
    #[arg(value_name = "FILE|IMAGE")]
    pub(crate) source: String,
    /// Run the program once as a Job, print its output, and exit with its exit code
    #[arg(long, conflicts_with_all = ["port", "no_service", "replicas", "host", "internal", "publish", "unset", "reset", "initialize", "instances"])]
    pub(crate) job: bool,
    /// Take the name as that of an applied Compose service, and run the command after `--` once,
    /// with that service's image, variables, volumes and networks
    #[arg(long, requires = "arguments", conflicts_with_all = ["unset", "reset"])]
    pub(crate) service: bool,
    #[command(flatten)]
    pub(crate) workload: WorkloadOptions,
    #[command(flatten)]
    pub(crate) removals: Removals,
    /// Print the manifest of a first run instead of applying it
    #[arg(short, long, value_name = "FORMAT", conflicts_with = "unset")]
    pub(crate) output: Option<Output>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

pub(crate) async fn run(mut run: Run) -> Result<()> {
    if run.service {
        return Box::pin(one_off::run(&run)).await;
    }
    run.workload.no_service |= run.job;
    let program = if is_path(&run.source) {
        Some(Program::read(Path::new(&run.source)).await?)
    } else {
        None
    };
    if let Some(program) = &program {
        if run.job {
            program.check_can_exit()?;
        }
        program.check_mounts(&run.workload)?;
    }
    let default_name = match &program {
        Some(program) => program.name.clone(),
        None => name_of(&run.source),
    };
    let namespace = run.workload.namespace.resolve(&run.selector)?;
    let mut workload = Workload::new(&run.workload, &namespace, Manager::Run, default_name)?;
    workload.is_job = run.job;
    if let Some(output) = run.output {
        let mut image = run.source.clone();
        if let Some(program) = &program {
            let scope = scope_if_running(&run.selector, &namespace).await;
            workload.scope = scope.unwrap_or(ImageScope::Cluster);
            image = workload.prepare(program).await?;
        } else if let Some(local) = LocalImage::find(&image).await {
            workload.adapt_to(&local).await?;
            if !local.is_built_here(&image).await {
                image = digest::record(&image, Some(&local), "").await;
            }
        }
        workload.check_claims(&Existing::default())?;
        let objects = if run.job {
            workload.job_objects(&image, &Existing::default())
        } else {
            workload.objects(&image, &Existing::default())
        };
        print_documents(output, &objects);
        if program.is_some_and(|program| program.container().is_none()) {
            note(&format!(
                "The cluster needs the image first: coracle image import {image} {}",
                run.source
            ));
        }
        return Ok(());
    }
    // A Job's standard output is only the program's own.
    let show = if run.job { note } else { print_line };
    let connection = running_cluster(&run.selector, show).await?;
    connection.check_is_current().await?;
    let options;
    if !run.job {
        let existing = workload.existing(&connection).await?;
        options = run.removals.complete(&run.workload, &existing)?;
        if let Some(program) = &program {
            program.check_mounts(&options)?;
        }
        workload = Workload::new(&options, &namespace, Manager::Run, workload.name)?;
        workload.keeps_mounts = run.removals.keep_mounts();
    }
    workload.scope = ImageScope::for_imports(&connection, &namespace).await?;
    let mut image = run.source.clone();
    let program = match program {
        Some(program) => Some(program),
        None => look_up(&connection, &mut image, &mut workload).await?,
    };
    if let Some(program) = &program {
        image = workload.prepare(program).await?;
    }
    if run.job {
        return job::run(&connection, &workload, &image, program.as_ref()).await;
    }
    workload
        .deploy(&connection, &image, program.as_ref())
        .await?;
    if !run.removals.unset.is_empty() {
        let applied = workload.existing(&connection).await?;
        run.removals.check_done(workload.options, &applied)?;
    }
    let failure = workload.until_ready(&connection).await?;
    if let Some(explanation) = &failure {
        crate::explanation::print(explanation);
        crate::explanation::note_namespace(&connection, &namespace, explanation);
    }
    let name = &workload.name;
    if program.is_some()
        && let Err(error) =
            images::remove_unused(&connection, &workload.scope, &workload.repository()).await
    {
        note(&format!(
            "Earlier images of {name} stay until you run this command again: {error}"
        ));
    }
    let scope = connection.namespace_flag(&namespace);
    let removal = format!("coracle delete {name}{scope}");
    if failure.is_some() {
        bail!(
            "{name} is not ready, and the cluster keeps trying; run the command again with other options, or: {removal}"
        );
    }
    let kind = "Deployment";
    let deployment = crate::unmounted::Workload { kind, name };
    crate::unmounted::warn(&connection, &namespace, &[deployment]).await?;
    if let Some(cause) = workload.closed_port(&connection).await? {
        bail!("{name} is running, but its port is not open; fix that, or: {removal}\n{cause}");
    }
    workload
        .print_addresses(&connection, connection.host())
        .await?;
    if let Some(explanation) = workload.report_ingress(&connection).await? {
        crate::explanation::print(&explanation);
        bail!("{name} is running, but its Ingress does not serve it; fix that, or: {removal}");
    }
    print_line(&format!("Remove it with: coracle delete {name}{scope}"));
    Ok(())
}

/// Asks where the user imports programs, for a manifest that can be printed without a cluster.
async fn scope_if_running(selector: &ClusterSelector, namespace: &str) -> Option<ImageScope> {
    let connection = connection::select_known(selector).await.ok()??.connection;
    if !connection.is_alive().await {
        return None;
    }
    ImageScope::for_imports(&connection, namespace).await.ok()
}

/// Adapts the workload to a named image. Returns a program if the image was built on this machine,
/// because its name will then mean something else after the next build. The name of a registry's
/// image gets its digest.
async fn look_up(
    connection: &Connection,
    name: &mut String,
    workload: &mut Workload<'_>,
) -> Result<Option<Program>> {
    // A user may be allowed to deploy, but not to list images.
    let record = images::find(connection, &workload.scope, name)
        .await
        .ok()
        .flatten();
    if record.is_some() {
        *name = workload.scope.full_name(name);
    }
    // Nodes look for WebAssembly first. A namespace's image is private only under its own name.
    let may_use_docker = record
        .as_ref()
        .is_none_or(|record| record.runtime == "docker")
        && !name.starts_with(NAMESPACE_IMAGE_HOST);
    let is_imported = record
        .as_ref()
        .is_some_and(|record| !record.nodes.is_empty());
    // A Job mounts the claims of the Deployment with its name, so its version matters as much.
    let existing = workload.existing(connection).await?;
    let deployed = main_container(existing.get("Deployment")).image();
    let mut local = None;
    if may_use_docker {
        digest::catch_up(name, deployed).await?;
        local = LocalImage::find(name).await;
        if let Some(built) = &local
            && built.is_built_here(name).await
        {
            return Ok(Some(Program::of_image(name, built.clone())));
        }
        if local.is_none() && !is_imported && !docker::is_in_no_registry(name) {
            note(&format!("Looking for the ports and volumes of {name}."));
            local = LocalImage::pull(name).await;
        }
        if let Some(image) = &local {
            workload.adapt_to(image).await?;
        }
    } else {
        workload.image_volumes = Some(ImageVolumes::default());
    }
    if !is_imported {
        if local.is_none()
            && let Some(current) = digest::of_wasm(name, deployed).await
        {
            workload.image_volumes = Some(ImageVolumes::default());
            *name = current;
        } else {
            *name = digest::record(name, local.as_ref(), deployed).await;
        }
    }
    let imported = record.filter(|record| !record.nodes.is_empty());
    workload.digest = imported.map(|record| record.digest);
    Ok(None)
}

/// Whether the source is a file or a directory, and not an image. A directory must be written as a
/// path, so that `nginx` means the same wherever the command runs.
fn is_path(source: &str) -> bool {
    let path = Path::new(source);
    // `team/three.js` and `app:1.c` are images, unless there is such a file.
    let is_source_file = !source.contains(['/', ':']) && source_code::advice_for(path).is_some();
    path.extension()
        .is_some_and(|end| end == "wasm" || end == "wat" || end == "toml" || path.is_file())
        || is_source_file && !path.is_dir()
        || docker::is_dockerfile(path)
        || path.is_absolute()
        || source.starts_with('.')
        || source.ends_with(std::path::is_separator)
}

/// Returns the running cluster, and starts one only if none is known. A known cluster that does not
/// respond is an error, not a reason to start a second one.
async fn running_cluster(selector: &ClusterSelector, show: fn(&str)) -> Result<Connection> {
    if let Some(Selected { entry, connection }) = connection::select_known(selector).await? {
        if !connection.is_alive().await {
            bail!(
                "the cluster at {} is not responding; start it with `coracle up -d`",
                entry.server
            );
        }
        return Ok(connection);
    }
    show("No cluster is running; starting one.");
    let data_dir = selector
        .data_dir
        .clone()
        .map_or_else(connection::default_data_dir, Ok)?;
    let mut arguments: Vec<OsString> = vec![
        "up".into(),
        "--detach".into(),
        "--data-dir".into(),
        data_dir.clone().into(),
    ];
    if let Some(file) = &selector.kubeconfig {
        arguments.extend(["--kubeconfig".into(), file.into()]);
    }
    background::start(arguments, &data_dir, Stdio::null(), show).await?;
    connection::connect(selector).await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        run: Run,
    }

    /// Returns why the command refuses a source. With `-o`, it needs no cluster.
    async fn refusal(source: &Path, options: &str) -> String {
        let common = ["run", source.to_str().unwrap(), "--name=web", "-o=yaml"];
        let line = CommandLine::parse_from(common.into_iter().chain(options.split_whitespace()));
        Box::pin(run(line.run)).await.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn static_files_can_neither_be_a_job_nor_mount_anything() {
        let site = tempfile::tempdir().unwrap();
        std::fs::write(site.path().join("index.html"), "hello").unwrap();
        for (options, reason) in [
            ("--job", "never exits"),
            ("--volume /data", "only its own files"),
            ("--secret db:/secrets", "only its own files"),
        ] {
            let error = refusal(site.path(), options).await;
            assert!(error.contains(reason), "{error}");
        }
    }

    #[tokio::test]
    async fn source_code_is_not_served_as_static_files() {
        for files in [
            ["index.html", "package.json"],
            ["index.html", "app.py"],
            ["README", "api/go.mod"],
        ] {
            let project = tempfile::tempdir().unwrap();
            std::fs::create_dir(project.path().join("api")).unwrap();
            for file in files {
                std::fs::write(project.path().join(file), "").unwrap();
            }
            let error = refusal(project.path(), "").await;
            assert!(error.contains("looks like source code"), "{error}");
        }
    }

    #[test]
    fn the_name_comes_from_the_file_or_the_image() {
        for source in [
            "../out/My_App.wasm",
            "localhost:5000/team/my-app:1.2",
            "my-app@sha256:00",
        ] {
            assert_eq!(name_of(source), "my-app");
        }
    }

    #[tokio::test]
    async fn a_damaged_kubeconfig_is_an_error_and_starts_no_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let selector = ClusterSelector {
            data_dir: None,
            kubeconfig: Some(path.clone()),
        };
        assert_eq!(connection::known_entry(&selector).await.unwrap(), None);
        std::fs::write(path, "- a list").unwrap();
        let error = running_cluster(&selector, note)
            .await
            .err()
            .unwrap()
            .to_string();
        let expected = "config is not a kubeconfig: it is not a YAML mapping; \
            repair the file, or choose another with --kubeconfig";
        assert!(error.ends_with(expected), "{error}");
    }

    #[tokio::test]
    async fn a_cargo_manifest_is_refused_with_what_to_do_instead() {
        let project = tempfile::tempdir().unwrap();
        let manifest = project.path().join("Cargo.toml");
        std::fs::write(&manifest, "[package]").unwrap();
        let error = refusal(&manifest, "").await;
        assert!(error.contains("`coracle dev`"), "{error}");
    }
}
