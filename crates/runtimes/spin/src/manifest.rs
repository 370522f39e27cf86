//! Builds an image from a `spin.toml`, as `spin registry push` does, or from a directory of static
//! files. It does not compile or compose anything.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use glob::Pattern;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::adapt::componentized;
use crate::application::{inside, with_slashes};
use crate::built_in::{FILE_SERVER, Release};
use crate::download::{Remote, digest};
use crate::error::PackError;
use crate::handler;
use crate::locked::{self, Locked};
use crate::private_file;
use crate::router::Routes;

/// The limit on the total size of the programs and files, in bytes. A node does not import a larger
/// archive.
const PACKED_BYTES_MAX: u64 = 256 << 20;
/// The program of an image whose components are all built in, because every image needs one.
const EMPTY_COMPONENT: &[u8] = b"\0asm\x0d\0\x01\0";

/// An application that has been packed into an image.
#[derive(Debug)]
#[non_exhaustive]
pub struct Packed {
    /// The application's name.
    pub name: String,
    /// A tar archive in the OCI image layout, ready to import. The same manifest and files always
    /// give the same bytes.
    pub archive: Vec<u8>,
    /// A message for each part of the application that has no effect.
    pub ignored: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    #[serde(rename = "spin_manifest_version")]
    _version: IgnoredAny,
    application: Value,
    #[serde(default)]
    variables: Value,
    trigger: BTreeMap<String, Vec<BTreeMap<String, Value>>>,
    #[serde(default)]
    component: BTreeMap<String, Component>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Component {
    source: Value,
    variables: BTreeMap<String, String>,
    environment: BTreeMap<String, String>,
    files: Vec<Files>,
    exclude_files: Vec<String>,
    allowed_outbound_hosts: Vec<String>,
    key_value_stores: Vec<String>,
    sqlite_databases: Vec<String>,
    ai_models: Vec<String>,
    dependencies: BTreeMap<String, Value>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// The component keys that matter only to Spin's tools, or only in combination with dependencies.
const FOR_TOOLS: [&str; 6] = [
    "build",
    "dependencies_inherit_configuration",
    "description",
    "profile",
    "targets",
    "tool",
];

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "a pattern, or a table with source and destination"
)]
pub(crate) enum Files {
    Pattern(String),
    Placed { source: String, destination: String },
}

/// Packs a version 2 manifest into an image, together with the built programs and the files that it
/// names. This blocks on disk I/O.
///
/// A source with a URL is downloaded into the directory `cache`, unless it is already there or has
/// a built-in equivalent.
///
/// # Errors
///
/// Fails if a file cannot be read or downloaded, the manifest is malformed, or Coracle cannot run
/// the application.
pub async fn pack(manifest: &Path, cache: &Path) -> Result<Packed, PackError> {
    let text = coracle_os::input::read_text(manifest)?;
    let table: toml::Table = text.parse()?;
    // Check the version first, so that an old manifest gets a helpful error rather than a schema
    // error.
    if table
        .get("spin_manifest_version")
        .and_then(toml::Value::as_integer)
        != Some(2)
    {
        return Err(PackError::ManifestVersion);
    }
    let Manifest {
        application,
        variables,
        trigger,
        mut component,
        ..
    } = toml::from_str(&text)?;
    let name = application["name"]
        .as_str()
        .ok_or(PackError::MissingName)?
        .to_owned();
    let mut triggers = Vec::new();
    for (kind, mut config) in trigger
        .into_iter()
        .flat_map(|(kind, all)| all.into_iter().map(move |one| (kind.clone(), one)))
    {
        let id = config.remove("id");
        let dependencies = config.remove("dependencies").unwrap_or_else(|| json!({}));
        // A locked application refers to components by ID, so give an inline component one.
        if let Some(inline) = config
            .get_mut("component")
            .filter(|component| component.is_object())
        {
            let id = id.as_ref().and_then(Value::as_str).map_or_else(
                || format!("{kind}-trigger{}", triggers.len() + 1),
                str::to_owned,
            );
            let id = format!("{id}-component");
            let read = Component::deserialize(std::mem::replace(inline, id.clone().into()));
            let read = read.map_err(|cause| PackError::InlineComponent {
                id: id.clone(),
                cause,
            })?;
            if component.insert(id.clone(), read).is_some() {
                return Err(PackError::DuplicateComponent(id));
            }
        }
        triggers.push(json!({"trigger_type": kind, "trigger_config": config, "trigger_dependencies": dependencies}));
    }
    let mut packer = Packer::new(path_of_directory(manifest)?);
    let mut components = Vec::new();
    for (id, one) in &component {
        let locked = packer.component(id, one, cache).await;
        components.push(locked.map_err(|cause| PackError::Component {
            id: id.clone(),
            cause: Box::new(cause),
        })?);
    }
    let description = json!({
        "spin_lock_version": 0,
        "metadata": {"name": name, "version": application["version"], "triggers": application["trigger"]},
        "variables": if variables.is_null() { json!({}) } else { variables },
        "triggers": triggers,
        "components": components,
    });
    let description = description.to_string().into_bytes();
    let mut ignored = Vec::new();
    // Load the description as a node would, to report problems now rather than when the pod starts.
    Routes::new(
        &Locked::parse(&description)?.served(None, &mut ignored)?,
        &mut ignored,
    )?;
    if packer.root.join(".env").exists() {
        ignored.push(
            "Coracle does not read .env; put its variables into the container's environment".into(),
        );
    }
    Ok(Packed {
        name,
        archive: packer.archive(&description)?,
        ignored,
    })
}

/// Packs the files of a directory into an application that serves them with the built-in file
/// server. This blocks on disk I/O.
///
/// Names that start with a dot are left out, apart from `.well-known`. The container's variables
/// `CACHE_CONTROL`, `FALLBACK_PATH` and `CUSTOM_404_PATH` configure the server.
///
/// # Errors
///
/// Fails if there is no file, a file cannot be read, or a link leads out of the directory. Also
/// fails if a file looks like a private key, a kubeconfig, environment variables, a database or PHP.
pub fn pack_directory(directory: &Path) -> Result<Packed, PackError> {
    let root = directory.canonicalize()?;
    let name = root.file_name().unwrap_or_default().to_string_lossy();
    let mut packer = Packer::new(root.clone());
    let mut files = BTreeMap::new();
    let mut ignored = Vec::new();
    let mut unvisited = vec![PathBuf::new()];
    while let Some(parent) = unvisited.pop() {
        for entry in fs::read_dir(root.join(&parent))? {
            let entry = entry?;
            let own_name = entry.file_name();
            // This also limits the depth, which a link to a parent would make endless.
            let path = inside(&with_slashes(&parent.join(&own_name)))?;
            if own_name.as_encoded_bytes().starts_with(b".") && own_name != ".well-known" {
                ignored.push(format!("{} is hidden, and is not served", path.display()));
                continue;
            }
            let target = entry
                .path()
                .canonicalize()
                .map_err(|cause| PackError::Read {
                    path: entry.path(),
                    cause,
                })?;
            if !target.starts_with(&root) {
                return Err(PackError::LinkOutside(path));
            }
            if target.is_dir() {
                unvisited.push(path);
            } else if target.is_file() {
                let packed = packer.file(&target)?;
                if let Some(kind) = private_file::kind_of(&target)? {
                    return Err(PackError::PrivateFile { path, kind });
                }
                files.insert(with_slashes(&path), packed);
            }
        }
    }
    if files.is_empty() {
        return Err(PackError::EmptyDirectory);
    }
    ignored.sort();
    let description = json!({
        "spin_lock_version": 0,
        "metadata": {"name": name},
        // A browser must ask again each time, or it would not show an edit.
        "variables": {"cache_control": {"default": "no-cache"}, "fallback_path": {"default": ""}, "custom_404_path": {"default": ""}},
        "triggers": [{"trigger_type": "http", "trigger_config": {"route": "/...", "component": "files"}}],
        "components": [{
            "id": "files",
            "source": {"content_type": "application/wasm", "digest": FILE_SERVER},
            "config": {"cache_control": "{{ cache_control }}", "fallback_path": "{{ fallback_path }}", "custom_404_path": "{{ custom_404_path }}"},
            "files": listed(&files),
        }],
    });
    Ok(Packed {
        name: name.into_owned(),
        archive: packer.archive(description.to_string().as_bytes())?,
        ignored,
    })
}

/// Converts digests by path to a component's `files`.
fn listed(files: &BTreeMap<String, String>) -> Value {
    files
        .iter()
        .map(|(path, digest)| json!({"path": path, "digest": digest}))
        .collect()
}

fn path_of_directory(manifest: &Path) -> io::Result<PathBuf> {
    let mut path = std::path::absolute(manifest)?;
    path.pop();
    Ok(path)
}

/// Collects the image's contents, by digest.
struct Packer {
    root: PathBuf,
    programs: BTreeMap<String, Vec<u8>>,
    files: BTreeMap<String, Vec<u8>>,
    remaining_bytes: u64,
}

impl Packer {
    fn new(root: PathBuf) -> Self {
        Self {
            root,
            programs: BTreeMap::new(),
            files: BTreeMap::new(),
            remaining_bytes: PACKED_BYTES_MAX,
        }
    }

    /// Converts a component to its form in a locked application.
    async fn component(
        &mut self,
        id: &str,
        component: &Component,
        cache: &Path,
    ) -> Result<Value, PackError> {
        let is_unknown = |(key, value): &(&String, &Value)| {
            !FOR_TOOLS.contains(&key.as_str()) && **value != json!([])
        };
        if let Some((key, _)) = component.others.iter().find(is_unknown) {
            return Err(PackError::UnsupportedKey(key.clone()));
        }
        let program = self.program(&component.source, cache).await?;
        let pattern = |text: &String| {
            Pattern::new(text).map_err(|cause| PackError::Pattern {
                key: "exclude_files",
                pattern: text.clone(),
                cause,
            })
        };
        let excluded = component
            .exclude_files
            .iter()
            .map(pattern)
            .collect::<Result<Vec<_>, _>>()?;
        let mut files = BTreeMap::new();
        for entry in &component.files {
            for (from, to) in self.matches(entry, &excluded)? {
                let to = inside(&to.to_string_lossy()).map_err(|cause| PackError::Destination {
                    path: to.clone(),
                    cause,
                })?;
                files.insert(with_slashes(&to), self.file(&from)?);
            }
        }
        Ok(json!({
            "id": id,
            "source": {"content_type": "application/wasm", "digest": program},
            "metadata": {
                "allowed_outbound_hosts": component.allowed_outbound_hosts,
                "key_value_stores": component.key_value_stores,
                "databases": component.sqlite_databases,
                "ai_models": component.ai_models,
            },
            "env": component.environment,
            "config": component.variables,
            "files": listed(&files),
            "dependencies": component.dependencies,
        }))
    }

    /// Expands one `files` entry into source paths, each with its destination relative to the
    /// component's root.
    fn matches(
        &self,
        entry: &Files,
        excluded: &[Pattern],
    ) -> Result<Vec<(PathBuf, PathBuf)>, PackError> {
        let (source, destination) = match entry {
            Files::Pattern(pattern) => (pattern, pattern.as_str()),
            Files::Placed {
                source,
                destination,
            } => (source, destination.trim_start_matches('/')),
        };
        let path = self.root.join(source);
        let (directory, pattern, destination) = match entry {
            _ if path.is_file() => return Ok(vec![(path, destination.into())]),
            _ if path.is_dir() => (path.components().collect(), "**/*", Path::new(destination)),
            Files::Pattern(pattern) if Pattern::escape(pattern) != *pattern => {
                (self.root.clone(), pattern.as_str(), Path::new(""))
            }
            _ => return Err(PackError::MissingFiles(source.clone())),
        };
        let found = glob::glob(&format!(
            "{}/{pattern}",
            Pattern::escape(&directory.to_string_lossy())
        ));
        let found = found.map_err(|cause| PackError::Pattern {
            key: "files",
            pattern: source.clone(),
            cause,
        })?;
        let mut files = Vec::new();
        for file in found {
            let file = file?;
            let below = |directory| file.strip_prefix(directory).unwrap_or(&file);
            if file.is_file()
                && !excluded
                    .iter()
                    .any(|pattern| pattern.matches_path(below(&self.root)))
            {
                files.push((file.clone(), destination.join(below(&directory))));
            }
        }
        Ok(files)
    }

    /// Adds a component's source to the image, and returns its digest. A release with a built-in
    /// equivalent is only named.
    async fn program(&mut self, source: &Value, cache: &Path) -> Result<String, PackError> {
        let bytes = if let Some(path) = source.as_str() {
            read(&self.root.join(path))
                .map_err(|cause| PackError::UnusableSource(Box::new(cause)))?
        } else {
            let remote = Remote::deserialize(source).map_err(|_| PackError::UnsupportedSource)?;
            if Release::with_digest(&remote.digest).is_some() {
                return Ok(remote.digest);
            }
            remote.fetch(cache).await?
        };
        // Some projects keep a copy of a release.
        let original = digest(&bytes);
        if Release::with_digest(&original).is_some() {
            return Ok(original);
        }
        handler::check(io::Cursor::new(&bytes))?;
        let bytes = componentized(bytes)?;
        add(&mut self.programs, bytes, &mut self.remaining_bytes)
    }

    /// Adds a file's contents to the image, and returns their digest.
    fn file(&mut self, path: &Path) -> Result<String, PackError> {
        let bytes = read(path)?;
        add(&mut self.files, bytes, &mut self.remaining_bytes)
    }

    /// Builds the archive. All files share one layer, so that their number does not matter.
    fn archive(mut self, description: &[u8]) -> io::Result<Vec<u8>> {
        if self.programs.is_empty() {
            self.programs
                .insert(digest(EMPTY_COMPONENT), EMPTY_COMPONENT.to_vec());
        }
        let mut files = tar::Builder::new(Vec::new());
        self.files.into_iter().try_for_each(|(digest, bytes)| {
            append(&mut files, &digest.replace(':', "-"), &bytes)
        })?;
        let mut archive = tar::Builder::new(Vec::new());
        append(
            &mut archive,
            "oci-layout",
            br#"{"imageLayoutVersion":"1.0.0"}"#,
        )?;
        let mut blob = |media_type: &str, bytes: &[u8]| {
            let digest = digest(bytes);
            append(
                &mut archive,
                &format!("blobs/{}", digest.replace(':', "/")),
                bytes,
            )?;
            io::Result::Ok(json!({"mediaType": media_type, "digest": digest, "size": bytes.len()}))
        };
        let programs = self
            .programs
            .values()
            .map(|bytes| blob("application/vnd.wasm.content.layer.v1+wasm", bytes));
        let mut layers = programs.collect::<io::Result<Vec<_>>>()?;
        layers.push(blob(
            "application/vnd.oci.image.layer.v1.tar",
            &files.into_inner()?,
        )?);
        layers.push(blob(locked::MEDIA_TYPE, description)?);
        let config = blob(
            "application/vnd.oci.image.config.v1+json",
            br#"{"architecture":"wasm","os":"wasip1"}"#,
        )?;
        let media_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = json!({"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": layers});
        let manifest = blob(media_type, manifest.to_string().as_bytes())?;
        append(
            &mut archive,
            "index.json",
            json!({"schemaVersion": 2, "manifests": [manifest]})
                .to_string()
                .as_bytes(),
        )?;
        archive.into_inner()
    }
}

fn read(path: &Path) -> Result<Vec<u8>, PackError> {
    let failed = |cause: io::Error| PackError::Read {
        path: path.to_owned(),
        cause,
    };
    if path.metadata().map_err(failed)?.len() > PACKED_BYTES_MAX {
        return Err(PackError::TooLarge {
            limit: PACKED_BYTES_MAX,
        });
    }
    fs::read(path).map_err(failed)
}

/// Adds contents under their digest, and returns it.
fn add(
    blobs: &mut BTreeMap<String, Vec<u8>>,
    bytes: Vec<u8>,
    remaining_bytes: &mut u64,
) -> Result<String, PackError> {
    let digest = digest(&bytes);
    let size = bytes.len() as u64;
    // Identical contents are stored once, so they count toward the limit only once.
    if blobs.insert(digest.clone(), bytes).is_none() {
        *remaining_bytes = remaining_bytes
            .checked_sub(size)
            .ok_or(PackError::TooLarge {
                limit: PACKED_BYTES_MAX,
            })?;
    }
    Ok(digest)
}

fn append(archive: &mut tar::Builder<Vec<u8>>, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o644);
    archive.append_data(&mut header, name, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packs an application with the component `a` behind one route. `more` is appended to the
    /// component's table.
    fn packed(more: &str) -> Result<Packed, PackError> {
        let directory = tempfile::tempdir().unwrap();
        for file in ["a.wasm", "web/index.html", "web/css/a.css", "web/css/a.map"] {
            let path = directory.path().join(file);
            fs::create_dir_all(path.parent().unwrap())
                .and_then(|()| fs::write(path, file))
                .unwrap();
        }
        let manifest = format!(
            "spin_manifest_version = 2\napplication.name = 'shop'\n\
             [[trigger.http]]\nroute = '/...'\ncomponent = 'a'\n[component.a]\nsource = 'a.wasm'\n{more}"
        );
        fs::write(directory.path().join("spin.toml"), manifest).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let cache = directory.path().join("cache");
        runtime.block_on(pack(&directory.path().join("spin.toml"), &cache))
    }

    #[test]
    fn files_come_from_patterns_and_placed_directories_without_the_excluded_ones() {
        let files = "exclude_files = ['**/*.map']\n\
            files = ['web/css/*', {source = './web/', destination = '/'}, {source = 'web/index.html', destination = '/x/y'}]";
        let archive = packed(files).unwrap().archive;
        let text = String::from_utf8_lossy(&archive);
        let paths: Vec<_> = text
            .split(r#""path":""#)
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
            .collect();
        assert_eq!(paths, ["css/a.css", "index.html", "web/css/a.css", "x/y"]);
        assert!(
            archive == packed(files).unwrap().archive,
            "the same application in another directory is the same image"
        );
    }

    #[cfg(unix)]
    #[test]
    fn a_directory_is_packed_without_its_hidden_files_and_never_with_a_file_outside_it() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("index.html"), "page").unwrap();
        fs::write(directory.path().join(".env"), "hush").unwrap();
        let packed = pack_directory(directory.path()).unwrap();
        assert_eq!(packed.ignored, [".env is hidden, and is not served"]);
        assert!(!String::from_utf8_lossy(&packed.archive).contains("hush"));
        std::os::unix::fs::symlink("..", directory.path().join("up")).unwrap();
        let refused = pack_directory(directory.path());
        assert!(matches!(refused, Err(PackError::LinkOutside(_))));
    }

    #[test]
    fn what_cannot_run_is_refused_and_what_has_no_effect_is_named() {
        for (more, wanted) in [
            ("files = ['absent']", "do not exist"),
            (
                "files = [{source = 'web', destination = '../up'}]",
                "without \"..\"",
            ),
            (
                "allowed_http_hosts = ['a']",
                "key allowed_http_hosts is not supported",
            ),
            ("dependencies = {'a:b/c' = '1.0'}", "has dependencies"),
            (
                "[component.b]\nsource = {url = 'https://example.com/b.wasm'}",
                "a URL with its digest",
            ),
            (
                "[component.b]\nsource = {url = 'https://example.com/b.wasm', digest = '../b'}",
                "64 hex digits",
            ),
            ("[component.b]\nsource = 'unbuilt.wasm'", "`spin build`"),
            (
                "[[trigger.http]]\nroute = '/b'\ncomponent = 'b'",
                "no component \"b\"",
            ),
            (
                "[[trigger.http]]\nroute = '/b'\ncomponent = {source = 'a.wasm'}\nexecutor.type = 'wagi'",
                "WAGI",
            ),
        ] {
            let reason = packed(more).unwrap_err().to_string();
            assert!(reason.contains(wanted), "{more}: {reason}");
        }
        let ignored = packed("sqlite_databases = ['default']\nai_models = ['llama']\n[[trigger.cron]]\ncomponent = 'a'")
            .unwrap()
            .ignored;
        assert!(
            ignored.len() == 2 && ignored[0].ends_with("cron") && ignored[1].contains("ai_models"),
            "{ignored:?}"
        );
    }
}
