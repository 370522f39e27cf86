//! Finds Compose files, and has Docker Compose interpolate, merge and validate them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf, absolute};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api::codec::yaml::{self, Outline};
use coracle_api::json::{entries, items_mut, set, text};
use coracle_compose::{Plan, Refusals, Target, object_name};
use coracle_os::input::{self, TEXT_BYTES_MAX};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::args::ComposeOptions;
use crate::terminal::note;

/// The files that Docker Compose looks for in a directory, in its order of preference.
const DEFAULT_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// A project as Docker Compose understands it.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Project {
    /// The output of `docker compose config`, without its escapes.
    pub(super) model: Value,
    /// The same before the interpolation of variables, or null if Compose cannot print that.
    pub(super) written: Value,
    /// The values of the variables from which secrets and configs take their contents.
    pub(super) variables: BTreeMap<String, Option<String>>,
    /// The object names of the services in all profiles. `None` if an inactive one has an error.
    all_services: Option<BTreeSet<String>>,
    pub(crate) files: Vec<PathBuf>,
    /// Replaces the name in the model.
    other_name: Option<String>,
}

/// Whether a path is a Compose file, or a directory that has one.
pub(crate) fn is_compose(path: &Path) -> bool {
    // This also spares a pipe, which can be read only once.
    if !path.is_file() {
        return default_file(path).is_some();
    }
    let bytes = input::read(path, TEXT_BYTES_MAX).unwrap_or_default();
    let Ok(document) = yaml::parse_first_document(&bytes) else {
        let name = path.file_name().unwrap_or_default();
        return name.to_string_lossy().contains("compose");
    };
    coracle::cli::is_compose_document(&document)
}

fn default_file(directory: &Path) -> Option<PathBuf> {
    let mut files = DEFAULT_FILES.iter().map(|name| directory.join(name));
    files.find(|file| file.is_file())
}

fn override_of(file: &Path) -> Option<PathBuf> {
    let files = ["override.yml", "override.yaml"].map(|end| file.with_extension(end));
    files.into_iter().find(|file| file.is_file())
}

impl Project {
    /// Reads files as `docker compose -f` does, or a directory as `docker compose` does there.
    pub(crate) async fn load(paths: &[PathBuf], options: &ComposeOptions) -> Result<Self> {
        let mut tool = Tool::find(options).await?;
        let mut selection: Vec<OsString> = Vec::new();
        let mut files = Vec::new();
        for path in paths {
            if let Some(file) = default_file(path) {
                ensure!(
                    paths.len() == 1,
                    "{} is a whole Compose project; to merge files, name each of them",
                    path.display()
                );
                tool.directory.clone_from(path);
                files.push(file.clone());
                files.extend(override_of(&file));
            } else {
                selection.extend(["--file".into(), path.into()]);
                files.push(path.clone());
            }
        }
        if let [file] = files.as_slice()
            && let Some(unread) = override_of(file)
        {
            note(&format!(
                "As with `docker compose -f`, {} is not read. Name it too, or name the directory.",
                unread.display()
            ));
        }

        let mut project = Self {
            model: tool.model(&selection).await?,
            written: tool.written(&selection).await,
            all_services: tool.all_services(&selection).await,
            variables: BTreeMap::new(),
            files,
            other_name: None,
        };
        project.settle_host_paths(&tool).await?;
        project.read_included_secrets();
        project.variables = project.read_variables(&tool).await?;
        Ok(project)
    }

    pub(crate) fn translate(&self, target: &Target) -> Result<Plan, Refusals> {
        let project = coracle_compose::Project {
            model: &self.model,
            written: &self.written,
            variables: &self.variables,
            name: self.name(),
            is_renamed: self.is_renamed(),
            directory: coracle_compose::Files::real(self, &self.directory().unwrap_or_default()),
            files: self,
        };
        Plan::new(&project, target)
    }

    /// The name in labels, and the default namespace.
    pub(crate) fn name(&self) -> String {
        object_name(
            self.other_name
                .as_deref()
                .unwrap_or(text(&self.model, "name")),
        )
    }

    pub(crate) fn rename(&mut self, name: String) {
        self.other_name = Some(name);
    }

    /// Whether this is a second instance of the project, which gets none of its data.
    pub(crate) fn is_renamed(&self) -> bool {
        self.other_name.is_some()
    }

    /// Whether somebody has named the project. By default, it has the name of its directory.
    pub(crate) fn has_chosen_name(&self) -> bool {
        let has_key = |file: &PathBuf| {
            let documents =
                yaml::parse_documents(&input::read(file, TEXT_BYTES_MAX).unwrap_or_default());
            documents.is_ok_and(|all| all.iter().any(|document| document["name"].is_string()))
        };
        let variables = self.files[0].with_file_name(".env");
        let variables = input::read_text(&variables).unwrap_or_default();
        self.files.iter().any(has_key)
            || std::env::var_os(NAME_VARIABLE).is_some_and(|name| !name.is_empty())
            || variables
                .lines()
                .any(|line| line.starts_with(NAME_VARIABLE))
    }

    /// The real path of the first file, or of its directory if that stands for the file.
    pub(crate) fn location(&self) -> PathBuf {
        let directory = self.directory().unwrap_or_default();
        let mut path = directory.canonicalize().unwrap_or(directory);
        if !DEFAULT_FILES
            .iter()
            .any(|name| self.files[0].ends_with(name))
        {
            path.extend(self.files[0].file_name());
        }
        path
    }

    /// The directory of the first file, where Compose looks for `.env`.
    pub(crate) fn directory(&self) -> Result<PathBuf> {
        let mut path = absolute(&self.files[0])?;
        path.pop();
        Ok(path)
    }

    /// Whether the files have a service with this object name, even if its profile is not active.
    pub(crate) fn may_define(&self, service: &str) -> bool {
        let all = self.all_services.as_ref();
        all.is_none_or(|all| all.contains(service))
    }

    /// The model leaves out these values, which may come from `.env`. Compose does resolve them in
    /// the environment of a service, so this makes one up.
    async fn read_variables(&self, tool: &Tool) -> Result<BTreeMap<String, Option<String>>> {
        let definitions = entries(&self.model, "secrets").chain(entries(&self.model, "configs"));
        let names: BTreeSet<&str> = definitions
            .filter_map(|(_, definition)| definition["environment"].as_str())
            .collect();
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }
        let service = json!({"image": "none", "environment": names});
        let mut service = tool.service(&self.directory()?, service).await?;
        Ok(serde_json::from_value(service["environment"].take())?)
    }

    /// An included project has its own `.env`. Only the raw model has the secrets from there. If
    /// that cannot be read, their variables are later reported as not set.
    fn read_included_secrets(&mut self) {
        for (name, secret) in entries(&self.written, "secrets") {
            if let Some(value) = secret["x-#value"].as_str()
                && let Some(secrets) = self.model.get_mut("secrets")
                && let Some(definition) = secrets.get_mut(name)
            {
                definition["content"] = value.into();
                set(definition, "environment", Value::Null);
            }
        }
    }

    /// Adds `create_host_path` where the model omits it: Compose 2 omits `false`, and Compose 5
    /// omits `true`. Some builds report no version, so this asks about a mount that has `true`.
    async fn settle_host_paths(&mut self, tool: &Tool) -> Result<()> {
        const FLAG: &str = "create_host_path";
        let directory = self.directory()?;
        let services = self
            .model
            .get_mut("services")
            .and_then(Value::as_object_mut);
        let mut omitted = Vec::new();
        for service in services.into_iter().flat_map(serde_json::Map::values_mut) {
            let mounts = items_mut(service, "volumes").iter_mut();
            // A named volume has `bind` too if it has the option `z`, but it has no host path.
            let binds = mounts.filter(|mount| mount["type"] == "bind");
            let binds = binds.filter_map(|mount| mount.get_mut("bind"));
            omitted.extend(binds.filter(|bind| bind[FLAG].is_null()));
        }
        if omitted.is_empty() {
            return Ok(());
        }
        let service = json!({"image": "none", "volumes": ["./data:/data"]});
        let service = tool.service(&directory, service).await?;
        let omits_true = service["volumes"][0]["bind"][FLAG].is_null();
        for bind in omitted {
            bind[FLAG] = omits_true.into();
        }
        Ok(())
    }

    /// Returns `FILE:LINE` for a path such as `services.db.volumes[0]`. A key that comes from an
    /// anchor, `extends` or `include` gets the line of its nearest ancestor.
    pub(super) fn line_of(&self, path: &str) -> String {
        let outlines = self.files.iter().filter_map(|file| {
            let documents = yaml::documents(&input::read(file, TEXT_BYTES_MAX).ok()?).ok()?;
            Some((file, documents.first()?.source.outline()))
        });
        // Among equals, the last file wins, as it does in the merge.
        match outlines.max_by_key(|(_, outline)| depth(outline, path)) {
            Some((file, outline)) => {
                format!("{}:{}", file.display(), outline.find(path).position.line)
            }
            None => self.files[0].display().to_string(),
        }
    }
}

/// Returns how many steps of a path a file has.
fn depth(outline: &Outline, path: &str) -> usize {
    let ends = path.match_indices(['.', '[']).map(|(end, _)| end);
    let prefixes = ends.map(|end| &path[..end]).chain(["", path]);
    let found = prefixes.map(|prefix| std::ptr::from_ref(outline.find(prefix)));
    found.collect::<BTreeSet<_>>().len()
}

/// Docker Compose, as a plugin of `docker` or as a program of its own.
struct Tool {
    /// The program and its first arguments.
    words: Vec<OsString>,
    directory: PathBuf,
}

impl Tool {
    async fn find(options: &ComposeOptions) -> Result<Self> {
        for name in ["docker compose", "docker-compose"] {
            let mut tool = Self {
                words: name.split(' ').map(OsString::from).collect(),
                directory: ".".into(),
            };
            let version = tool
                .command(&[])
                .args(["version", "--short"])
                .output()
                .await;
            // Version 1 prints no JSON.
            if !version.is_ok_and(|ran| ran.status.success() && !ran.stdout.starts_with(b"1.")) {
                continue;
            }
            for profile in &options.profile {
                tool.words.extend(["--profile".into(), profile.into()]);
            }
            for file in &options.env_file {
                tool.words
                    .extend(["--env-file".into(), absolute(file)?.into()]);
            }
            return Ok(tool);
        }
        bail!(
            "reading a Compose file needs Docker Compose 2 or later, as `docker compose` or `docker-compose`; see https://docs.docker.com/compose/install/"
        )
    }

    fn command(&self, selection: &[OsString]) -> Command {
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]).args(selection);
        command.current_dir(&self.directory);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    async fn model(&self, selection: &[OsString]) -> Result<Value> {
        let mut command = self.command(selection);
        command.args(["config", "--format", "json"]);
        let ran = command
            .output()
            .await
            .context("cannot run Docker Compose")?;
        let messages = String::from_utf8_lossy(&ran.stderr);
        ensure!(
            ran.status.success(),
            "Docker Compose rejects the project: {}",
            messages.trim()
        );
        // These are warnings, such as that a variable is not set.
        messages.lines().for_each(note);
        // The output is itself a Compose file, so it has every dollar sign doubled.
        let text = String::from_utf8_lossy(&ran.stdout).replace("$$", "$");
        serde_json::from_str(&text).context("Docker Compose printed no JSON; upgrade it")
    }

    /// Returns the model before the interpolation of variables, or null.
    async fn written(&self, selection: &[OsString]) -> Value {
        let mut command = self.command(selection);
        command.args(["config", "--no-interpolate", "--format", "json"]);
        let output = command.output().await.map(|ran| ran.stdout);
        serde_json::from_slice(&output.unwrap_or_default()).unwrap_or_default()
    }

    /// Returns the model of a made-up service in a project's directory.
    async fn service(&self, directory: &Path, service: Value) -> Result<Value> {
        let query = json!({"name": "query", "services": {"query": service}});
        let file = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
        fs::write(&file, query.to_string()).context("cannot write a temporary file")?;
        let selection = [
            "--project-directory".into(),
            directory.into(),
            "--file".into(),
            file.path().into(),
        ];
        Ok(self.model(&selection).await?["services"]["query"].take())
    }

    async fn all_services(&self, selection: &[OsString]) -> Option<BTreeSet<String>> {
        let mut command = self.command(selection);
        command.args(["--profile", "*", "config", "--services"]);
        let ran = command
            .output()
            .await
            .ok()
            .filter(|ran| ran.status.success())?;
        Some(
            String::from_utf8_lossy(&ran.stdout)
                .lines()
                .map(object_name)
                .collect(),
        )
    }
}
