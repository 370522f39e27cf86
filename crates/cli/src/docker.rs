//! Builds and names the images of this machine's Docker Engine.
//!
//! It runs the `docker` command, so that contexts, logins, BuildKit and `.dockerignore` work as the
//! user knows them. Nothing is printed to stdout, which may carry a manifest.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use coracle::api::json::items;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::manifest::fingerprint;
use crate::terminal::note;

const NO_COMMAND: &str = "cannot run `docker`, which container images need";

/// The inputs of `docker build`. Relative paths start at the current directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Build {
    pub(crate) context: PathBuf,
    /// Defaults to the context's `Dockerfile`.
    pub(crate) file: Option<PathBuf>,
    /// The values of `ARG` instructions.
    pub(crate) args: BTreeMap<String, String>,
    /// The stage to build. Defaults to the last one.
    pub(crate) target: Option<String>,
}

impl Build {
    /// Builds an image, which has no name until it is pinned. Dropping the future kills `docker`.
    pub(crate) async fn run(&self) -> Result<LocalImage> {
        let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
        let id_file = directory.path().join("id");
        let mut build = docker(&["build", "--force-rm", "--iidfile"]);
        build.arg(&id_file);
        if let Some(file) = &self.file {
            build.arg("--file").arg(file);
        }
        for (name, value) in &self.args {
            build.arg(format!("--build-arg={name}={value}"));
        }
        if let Some(target) = &self.target {
            build.arg(format!("--target={target}"));
        }
        build.arg("--").arg(&self.context).stdout(std::io::stderr());

        let context = self.context.display();
        note(&format!("Building: docker build {context}"));
        let status = build.status().await.context(NO_COMMAND)?;
        ensure!(
            status.success(),
            "the build failed ({status}); nothing was deployed"
        );
        let id = std::fs::read_to_string(id_file).context("the build produced no image")?;
        LocalImage::inspect(id.trim())
            .await
            .context("the builder did not load its image into Docker Engine")
    }
}

/// An image in the Engine, as `docker image inspect` describes it.
#[derive(Clone, Debug)]
pub(crate) struct LocalImage(Value);

impl LocalImage {
    /// Returns `None` if the Engine lacks the image, or if this machine has no usable Docker.
    pub(crate) async fn find(name: &str) -> Option<Self> {
        // Without a tag, Docker would also take a name such as `db` for the start of an ID.
        let has_tag = name.rsplit('/').next()?.contains(':');
        let tag = if has_tag { "" } else { ":latest" };
        Self::inspect(&format!("{name}{tag}")).await.ok()
    }

    async fn inspect(reference: &str) -> Result<Self> {
        let text = output(&["image", "inspect", "--", reference]).await?;
        let [description]: [Value; 1] = serde_json::from_slice(&text)?;
        Ok(Self(description))
    }

    /// Whether the image is known to be in no registry. Any other should keep its name, so that
    /// each node pulls it for its own architecture.
    pub(crate) fn is_built_here(&self) -> bool {
        // The containerd store gives every image a digest, and reports its origin separately.
        let origin = &self.0["Identity"];
        let was_built = !items(origin, "Build").is_empty() && items(origin, "Pull").is_empty();
        was_built || items(&self.0, "RepoDigests").is_empty()
    }

    /// Tags the image as `REPOSITORY:HASH`, and returns that reference. It changes with the
    /// contents, so a rebuilt image rolls out, and a rollback finds the earlier one. No registry
    /// has it, so pods should use it with `imagePullPolicy: Never`.
    pub(crate) async fn pin(&self, repository: &str) -> Result<String> {
        let image = &self.0;
        // The ID may cover an attestation, which has the time of even a fully cached build.
        let contents = json!([image["Architecture"], image["RootFS"], image["Config"]]);
        let hash = fingerprint(contents.to_string().as_bytes());
        let reference = format!("{repository}:{hash}");
        self.tag(&reference).await?;
        Ok(reference)
    }

    pub(crate) async fn tag(&self, name: &str) -> Result<()> {
        let id = self.0["Id"].as_str().context("the image has no ID")?;
        output(&["tag", "--", id, name]).await.map(drop)
    }

    /// Returns the image's `HEALTHCHECK`, or null.
    pub(crate) fn health_check(&self) -> &Value {
        &self.0["Config"]["Healthcheck"]
    }
}

fn docker(arguments: &[&str]) -> Command {
    let mut docker = Command::new("docker");
    docker.args(arguments);
    docker.stdin(Stdio::null()).kill_on_drop(true);
    docker
}

/// Runs `docker`, and returns its stdout.
pub(crate) async fn output(arguments: &[&str]) -> Result<Vec<u8>> {
    let output = docker(arguments).output().await.context(NO_COMMAND)?;
    ensure!(
        output.status.success(),
        "`docker {}` failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(output.stdout)
}
