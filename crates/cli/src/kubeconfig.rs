//! Edits the user's kubeconfig. Each Coracle cluster gets a cluster, a user and a context with the
//! same name. Everything else is left untouched.
//!
//! A context is owned by a data directory, or by a process for an in-memory cluster. A second
//! cluster therefore gets its own context, and never takes over that of the first.

mod files;
mod user;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::codec::yaml;
use coracle_base::OrderBy as _;
use coracle_disk::NewFile;
use coracle_os::input;
use coracle_os::process::is_running;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::output::Destination;
use crate::server_file;

pub(crate) use files::Files;
pub(crate) use user::{UserContext, user_context};

/// The default name of the cluster, user and context, unless another cluster already uses it.
pub(crate) const CONTEXT: &str = "coracle";
/// How many times to try locking the file. The attempts take five seconds in total.
const LOCK_TRIES: u32 = 100;
const LOCK_INTERVAL: Duration = Duration::from_millis(50);
/// How many names are tried for a context.
const NAMES_MAX: usize = 1_000;

/// The owner of a context.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Owner {
    /// The cluster stored in this directory.
    DataDir(PathBuf),
    /// The in-memory cluster of the process with this PID.
    Process(u32),
}

impl Owner {
    /// The owner of a cluster that this process starts.
    pub(crate) fn new(data_dir: Option<&Path>) -> Self {
        match data_dir {
            // The directory exists by now. Resolve symlinks, so that every path to it gives the
            // same owner.
            Some(directory) => {
                Self::DataDir(fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned()))
            }
            None => Self::Process(std::process::id()),
        }
    }

    /// Returns whether the cluster is running or could run again. A data directory can be
    /// restarted, but an in-memory cluster cannot.
    fn exists(&self) -> bool {
        match self {
            // Assume that a directory exists if it cannot be checked, as when another user owns it.
            Self::DataDir(directory) => directory.try_exists().unwrap_or(true),
            Self::Process(pid) => is_running(*pid),
        }
    }

    /// Returns whether the cluster is running, or `None` for another user's directory.
    fn is_running(&self) -> Option<bool> {
        match self {
            Self::DataDir(directory) => server_file::is_held(directory).ok(),
            Self::Process(pid) => Some(is_running(*pid)),
        }
    }

    /// Returns the suffix that follows `coracle` in the context's name.
    fn label(&self) -> String {
        let Self::DataDir(directory) = self else {
            return "memory".into();
        };
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        let name: String = name
            .chars()
            .filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
            .collect();
        if name.is_empty() || name == CONTEXT {
            "data".into()
        } else {
            name
        }
    }
}

/// The process that wrote a context at startup.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Process {
    /// The process's [`host`]. It differs in a context that was copied from another machine.
    host: String,
    pid: u32,
    /// The URLs of the process's own members. The context's server may be any member of the
    /// cluster.
    servers: Vec<String>,
}

/// Identifies this boot of this machine, and the namespaces in which PIDs and loopback addresses
/// are meaningful.
fn host() -> String {
    let names = coracle_os::machine::names();
    if names.boot_id.is_empty() {
        // Other systems have no boot ID. Prefer the machine ID, because a laptop's host name may
        // change with its network.
        return format!(
            "machine={}",
            if names.machine_id.is_empty() {
                names.host
            } else {
                names.machine_id
            }
        );
    }
    let [network, processes] = ["net", "pid"]
        .map(|kind| fs::read_link(format!("/proc/self/ns/{kind}")).unwrap_or_default());
    format!(
        "boot={},{},{}",
        names.boot_id,
        network.display(),
        processes.display()
    )
}

/// A kubeconfig context that belongs to a Coracle cluster.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) name: String,
    pub(crate) entry: Entry,
    /// `None` unless a starting member wrote the context.
    pub(crate) owner: Option<Owner>,
    process: Option<Process>,
}

impl Context {
    /// Whether a process of this machine wrote the context, since the last boot.
    pub(crate) fn is_local(&self) -> bool {
        self.process
            .as_ref()
            .is_some_and(|process| process.host == host())
    }

    /// Returns how to reach the process that wrote the context, if it is still running here.
    pub(crate) fn local_entry(&self) -> Option<Entry> {
        let process = self
            .process
            .as_ref()
            .filter(|process| self.is_local() && is_running(process.pid))?;
        Some(Entry {
            server: process.servers.first()?.clone(),
            servers: process.servers.clone(),
            ..self.entry.clone()
        })
    }
}

/// How to reach a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The server URL, such as `https://127.0.0.1:6443`.
    pub(crate) server: String,
    /// The CA certificate, in PEM format.
    pub(crate) ca_certificate: String,
    /// The administrator token of one member. It is empty in the entry of a [`UserContext`].
    pub(crate) token: String,
    /// All servers of a multi-member cluster. The same credentials work for each.
    pub(crate) servers: Vec<String>,
}

impl Entry {
    /// Returns whether both entries lead to the same server as the same user.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.server == other.server
            && self.ca_certificate == other.ca_certificate
            && self.token == other.token
    }
}

/// The extension that lists all of a cluster's servers. kubectl only knows one server, but
/// preserves extensions.
const SERVERS: &str = "servers.coracle.dev";
/// The extensions that record a context's owner, its process, and the previously current context.
const OWNER: &str = "owner.coracle.dev";
const PROCESS: &str = "process.coracle.dev";
const REPLACED: &str = "replaced.coracle.dev";

/// The result of writing a kubeconfig.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Written {
    /// The name of the cluster's context.
    pub(crate) context: String,
    /// The current context, if it is a different one.
    pub(crate) current: Option<String>,
}

/// The fields of a `cluster` section that Coracle reads. The file is edited as a whole, so it keeps
/// all others.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct ClusterSection {
    server: String,
    certificate_authority_data: String,
    extensions: Option<Vec<Extension>>,
}

impl ClusterSection {
    fn extension<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let found = self
            .extensions
            .iter()
            .flatten()
            .find(|it| it.name == name)?;
        T::deserialize(&found.extension).ok()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Extension {
    name: String,
    extension: Value,
}

#[derive(Deserialize)]
struct ContextSection {
    cluster: Option<String>,
    namespace: Option<String>,
}

#[derive(Deserialize)]
struct UserSection {
    token: String,
}

/// The extension [`REPLACED`].
#[derive(Deserialize)]
struct Replaced {
    context: String,
}

/// An item of one of the kubeconfig's lists.
#[derive(Deserialize)]
struct Item<'a> {
    name: &'a str,
}

fn name_of(item: &Value) -> Option<&str> {
    Some(Item::deserialize(item).ok()?.name)
}

/// The extension that lists the servers, if there are several.
fn servers_extension(entry: &Entry) -> Option<Value> {
    (entry.servers.len() > 1).then(|| json!({"name": SERVERS, "extension": entry.servers}))
}

/// The `cluster` section for an entry.
fn cluster_of(entry: &Entry) -> Value {
    let ca = base64(entry.ca_certificate.as_bytes());
    let mut cluster = json!({"server": entry.server, "certificate-authority-data": ca});
    if is_loopback(&entry.server) {
        // Over loopback, compression costs more time than it saves.
        cluster["disable-compression"] = true.into();
    }
    if let Some(servers) = servers_extension(entry) {
        cluster["extensions"] = json!([servers]);
    }
    cluster
}

/// Returns a kubeconfig that contains only this cluster.
pub(crate) fn text_of(entry: &Entry) -> String {
    yaml::to_string(&standalone_config(
        entry,
        CONTEXT,
        &json!({"token": entry.token}),
    ))
}

fn standalone_config(entry: &Entry, name: &str, user: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Config", "current-context": CONTEXT,
        "clusters": [{"name": CONTEXT, "cluster": cluster_of(entry)}],
        "contexts": [{"name": CONTEXT, "context": {"cluster": CONTEXT, "user": name}}],
        "users": [{"name": name, "user": user}],
    })
}

/// The lock file next to the kubeconfig, which kubectl also takes while it edits. Without it, two
/// processes could lose each other's changes.
///
/// A killed process leaves the file behind. To detect that, Coracle marks its own lock file and
/// also locks the directory, which the OS unlocks when the process exits.
struct Lock {
    file: PathBuf,
    _directory: Option<fs::File>,
}

impl Lock {
    /// Coracle's lock file is a symlink with this target.
    const MARK: &str = "locked-by-coracle";

    fn take(path: &Path) -> Result<Self> {
        let what = || format!("cannot lock {}", path.display());
        let directory = path
            .parent()
            .filter(|directory| !directory.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        make_directory(directory).with_context(what)?;
        let directory = fs::File::open(directory).ok();
        let file = path.with_added_extension("lock");
        for _ in 0..LOCK_TRIES {
            let has_directory = directory
                .as_ref()
                .is_some_and(|directory| directory.try_lock().is_ok());
            match Self::make(&file, has_directory) {
                Ok(()) => {
                    return Ok(Self {
                        file,
                        _directory: directory,
                    });
                }
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                    std::thread::sleep(LOCK_INTERVAL);
                }
                Err(error) => return Err(error).with_context(what),
            }
        }
        bail!(
            "{} is locked by another program; if none is running, delete {}",
            path.display(),
            file.display()
        )
    }

    /// Creates the lock file. Only the holder of the directory lock creates a marked file, so if
    /// the holder finds one, its creator is dead and the file can be taken over.
    fn make(file: &Path, has_directory: bool) -> std::io::Result<()> {
        if has_directory && fs::read_link(file).is_ok_and(|target| target == Path::new(Self::MARK))
        {
            return Ok(());
        }
        #[cfg(unix)]
        if has_directory && std::os::unix::fs::symlink(Self::MARK, file).is_ok() {
            return Ok(());
        }
        fs::File::create_new(file).map(drop)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.file);
    }
}

/// Writes the entry of a starting cluster under a name that no other cluster uses. It becomes the
/// current context if there is none, or if the current one belongs to a Coracle cluster that is not
/// running.
pub(crate) fn write(files: &Files, entry: &Entry, owner: &Owner) -> Result<Written> {
    files.edit(|config| add_context(config, entry, owner))
}

fn add_context(config: &mut Map<String, Value>, entry: &Entry, owner: &Owner) -> Result<Written> {
    let context = name_for(config, entry, owner)?;
    let current = current_context(config).to_owned();
    // Another user's cluster cannot be inspected, but it cannot be running if this one has its
    // address.
    let is_displaced = |name: &str| {
        entry_in(config, name)
            .is_some_and(|other| other.server == entry.server && !other.is_same(entry))
    };
    let is_idle = |name: &str| {
        owner_of(config, name)
            .is_some_and(|owner| !owner.is_running().unwrap_or_else(|| !is_displaced(name)))
    };
    let mut replaced = replaced_by(config, &context);
    if current != context && (current.is_empty() || is_idle(&current)) {
        replaced = Some(current.clone()).filter(|current| !current.is_empty());
        config.insert("current-context".into(), context.as_str().into());
    }
    // A new cluster does not have the namespace of the one whose name it takes over.
    if owner_of(config, &context).is_some_and(|former| former != *owner)
        && entry_in(config, &context)
            .is_none_or(|former| former.ca_certificate != entry.ca_certificate)
    {
        put(config, &context, "contexts", "context", None)?;
    }
    let servers = if entry.servers.is_empty() {
        vec![entry.server.clone()]
    } else {
        entry.servers.clone()
    };
    let process = Process {
        host: host(),
        pid: std::process::id(),
        servers,
    };
    put_entry(
        config,
        &context,
        entry,
        Some(owner),
        Some(&process),
        replaced.as_deref(),
    )?;
    let current = Some(current_context(config).to_owned()).filter(|current| *current != context);
    Ok(Written { context, current })
}

/// Updates the entry of a known context and keeps its owner.
pub(crate) fn update(files: &Files, context: &str, entry: &Entry) -> Result<()> {
    files.edit(|config| update_context(config, context, entry))
}

fn update_context(config: &mut Map<String, Value>, context: &str, entry: &Entry) -> Result<()> {
    let owner = owner_of(config, context);
    let replaced = replaced_by(config, context);
    let process = process_of(config, context);
    put_entry(
        config,
        context,
        entry,
        owner.as_ref(),
        process.as_ref(),
        replaced.as_deref(),
    )?;
    if current_context(config).is_empty() {
        config.insert("current-context".into(), context.into());
    }
    Ok(())
}

fn put_entry(
    config: &mut Map<String, Value>,
    context: &str,
    entry: &Entry,
    owner: Option<&Owner>,
    process: Option<&Process>,
    replaced: Option<&str>,
) -> Result<()> {
    let mut cluster = cluster_of(entry);
    let mut extensions = Vec::from_iter(servers_extension(entry));
    let owner = owner
        .map(serde_json::to_value)
        .transpose()
        .context("cannot record the data directory in the kubeconfig")?;
    extensions.extend(owner.map(|owner| json!({"name": OWNER, "extension": owner})));
    extensions.extend(process.map(|process| json!({"name": PROCESS, "extension": process})));
    extensions.extend(
        replaced.map(|replaced| json!({"name": REPLACED, "extension": {"context": replaced}})),
    );
    if !extensions.is_empty() {
        cluster["extensions"] = extensions.into();
    }
    put(config, context, "clusters", "cluster", Some(cluster))?;
    put(
        config,
        context,
        "users",
        "user",
        Some(json!({"token": entry.token})),
    )?;
    let mut settings = json!({"cluster": context, "user": context});
    // A running member rewrites its entry, which must not send the user's next command elsewhere.
    if let Some(namespace) = namespace_of(config, context) {
        settings["namespace"] = namespace.into();
    }
    put(config, context, "contexts", "context", Some(settings))
}

/// Returns the cluster's existing context name, or else the first name that no other cluster uses.
fn name_for(config: &Map<String, Value>, entry: &Entry, owner: &Owner) -> Result<String> {
    let names = names(config, "contexts");
    if let Some(own) = names
        .iter()
        .find(|name| owner_of(config, name).as_ref() == Some(owner))
    {
        return Ok((*own).to_owned());
    }
    let label = owner.label();
    let candidates = [CONTEXT.to_owned(), format!("{CONTEXT}-{label}")].into_iter();
    let mut candidates =
        candidates.chain((2..NAMES_MAX).map(|number| format!("{CONTEXT}-{label}-{number}")));
    let is_free = |name: &String| {
        let Some(other) = entry_in(config, name) else {
            return !names.contains(&name.as_str());
        };
        // A name can be reused if its cluster is gone for good, or if it already leads to this one.
        owner_of(config, name).is_some_and(|owner| !owner.exists()) || other.is_same(entry)
    };
    candidates
        .find(is_free)
        .context("the kubeconfig has too many Coracle contexts; delete some")
}

/// Returns the owner recorded in a context's cluster.
fn owner_of(config: &Map<String, Value>, context: &str) -> Option<Owner> {
    cluster_in(config, context)?.extension(OWNER)
}

fn process_of(config: &Map<String, Value>, context: &str) -> Option<Process> {
    cluster_in(config, context)?.extension(PROCESS)
}

/// Returns the context that was current before this one.
fn replaced_by(config: &Map<String, Value>, context: &str) -> Option<String> {
    let replaced: Replaced = cluster_in(config, context)?.extension(REPLACED)?;
    Some(replaced.context)
}

fn cluster_in(config: &Map<String, Value>, name: &str) -> Option<ClusterSection> {
    ClusterSection::deserialize(named(config, "clusters", "cluster", name)?).ok()
}

fn context_in(config: &Map<String, Value>, name: &str) -> Option<ContextSection> {
    ContextSection::deserialize(named(config, "contexts", "context", name)?).ok()
}

fn names<'a>(config: &'a Map<String, Value>, list: &str) -> Vec<&'a str> {
    let items = config
        .get(list)
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    items.filter_map(name_of).collect()
}

fn named<'a>(
    config: &'a Map<String, Value>,
    list: &str,
    field: &str,
    name: &str,
) -> Option<&'a Value> {
    config
        .get(list)?
        .as_array()?
        .iter()
        .find(|item| name_of(item) == Some(name))?
        .get(field)
}

fn current_context(config: &Map<String, Value>) -> &str {
    config
        .get("current-context")
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Whether a server is on this machine.
pub(crate) fn is_loopback(server: &str) -> bool {
    let address = server
        .strip_prefix("https://")
        .and_then(|address| address.parse::<std::net::SocketAddr>().ok());
    address.is_some_and(|address| address.ip().is_loopback())
}

/// Writes a separate kubeconfig for another user, with the entry's cluster and that user's
/// credentials.
pub(crate) fn write_new(
    output: Destination<'_>,
    entry: &Entry,
    name: &str,
    user: &Value,
    namespace: Option<&str>,
) -> Result<()> {
    let mut config = standalone_config(entry, name, user);
    if let Some(namespace) = namespace {
        config["contexts"][0]["context"]["namespace"] = namespace.into();
    }
    let text = yaml::to_string(&config);
    match output {
        // Under sudo, this gives the file to the directory's owner.
        Destination::File(path) => write_private(path, &text),
        Destination::Stdout => output.write_text(&text),
    }
}

/// Removes a context. If it was current, the previously current context is restored, provided that
/// it still exists.
pub(crate) fn remove(files: &Files, context: &str) -> Result<()> {
    files.edit(|config| remove_context(config, context))
}

fn remove_context(config: &mut Map<String, Value>, context: &str) -> Result<()> {
    let replaced = replaced_by(config, context);
    for (list, field) in files::LISTS {
        put(config, context, list, field, None)?;
    }
    if current_context(config) == context {
        let before =
            replaced.filter(|replaced| names(config, "contexts").contains(&replaced.as_str()));
        config.insert("current-context".into(), before.unwrap_or_default().into());
    }
    Ok(())
}

/// Returns the contexts of Coracle clusters. The current context comes first, then `coracle`, then
/// the rest.
pub(crate) fn contexts(files: &Files) -> Result<Vec<Context>> {
    let config = files.read()?;
    let current = current_context(&config);
    let is_ours = |name: &&str| *name == CONTEXT || owner_of(&config, name).is_some();
    let mut ours: Vec<&str> = names(&config, "contexts")
        .into_iter()
        .filter(is_ours)
        .collect();
    ours.order_by_key(|name| (*name != current, *name != CONTEXT));
    let context = |name: &str| {
        let owner = owner_of(&config, name);
        let process = process_of(&config, name);
        Some(Context {
            name: name.to_owned(),
            entry: entry_in(&config, name)?,
            owner,
            process,
        })
    };
    Ok(ours.into_iter().filter_map(context).collect())
}

/// The names and entries of [`contexts`].
pub(crate) fn find(files: &Files) -> Result<Vec<(String, Entry)>> {
    Ok(contexts(files)?
        .into_iter()
        .map(|context| (context.name, context.entry))
        .collect())
}

/// Returns the namespace for the cluster that commands use, if its context names one.
pub(crate) fn namespace(files: &Files) -> Result<Option<String>> {
    let config = files.read()?;
    let found = find(files)?;
    let context = match found.first() {
        Some((name, _)) if !user::is_selected(&config) => name.as_str(),
        _ => CONTEXT,
    };
    Ok(namespace_in_cluster(&config, context))
}

/// Like [`namespace`], but for the cluster of an owner. Such a cluster is reached without the file,
/// so one that cannot be read names no namespace.
pub(crate) fn namespace_for(file: Option<&Path>, owner: &Owner) -> Option<String> {
    let config = Files::select(file).ok()?.read().ok()?;
    let mut contexts = names(&config, "contexts").into_iter();
    let context = contexts.find(|name| owner_of(&config, name).as_ref() == Some(owner))?;
    namespace_in_cluster(&config, context)
}

fn namespace_in_cluster(config: &Map<String, Value>, context: &str) -> Option<String> {
    let current = current_context(config);
    let cluster = |name| context_in(config, name)?.cluster;
    // People keep a context for each namespace of a cluster, and switch between them.
    let is_same_cluster = cluster(context).is_some() && cluster(context) == cluster(current);
    let context = if is_same_cluster { current } else { context };
    namespace_of(config, context)
}

/// Returns whether the user has given a context a namespace.
pub(crate) fn has_namespace(files: &Files, context: &str) -> bool {
    files
        .read()
        .is_ok_and(|config| namespace_of(&config, context).is_some())
}

fn namespace_of(config: &Map<String, Value>, context: &str) -> Option<String> {
    let namespace = context_in(config, context)?.namespace;
    namespace.filter(|name| !name.is_empty())
}

/// Returns the name of the context that leads to the entry's cluster through any member, or
/// `coracle` if there is none yet.
pub(crate) fn context_of(files: &Files, entry: &Entry) -> Result<String> {
    let is_same =
        |other: &Entry| other.ca_certificate == entry.ca_certificate && other.token == entry.token;
    let contexts = find(files)?;
    if let Some((name, _)) = contexts.iter().find(|(_, other)| is_same(other)) {
        return Ok(name.clone());
    }
    if contexts.iter().any(|(name, _)| name == CONTEXT) {
        bail!(
            "the context {CONTEXT:?} in {files} belongs to another cluster; choose another file with --kubeconfig"
        );
    }
    Ok(CONTEXT.into())
}

/// Returns the entry of a context as `coracle up` writes it, with a token and a user of its name.
fn entry_in(config: &Map<String, Value>, context: &str) -> Option<Entry> {
    let cluster = cluster_in(config, context)?;
    let user = UserSection::deserialize(named(config, "users", "user", context)?).ok()?;
    Some(Entry {
        ca_certificate: from_base64(&cluster.certificate_authority_data).unwrap_or_default(),
        token: user.token,
        servers: cluster.extension(SERVERS).unwrap_or_default(),
        server: cluster.server,
    })
}

/// Returns the servers that the extension of a `cluster` section lists.
fn servers_of(cluster: &Value) -> Vec<String> {
    let cluster = ClusterSection::deserialize(cluster).unwrap_or_default();
    cluster.extension(SERVERS).unwrap_or_default()
}

fn read_file(path: &Path) -> Result<Map<String, Value>> {
    let bytes = match input::read(path, input::TEXT_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let malformed = |cause: &str| {
        anyhow!(
            "{} is not a kubeconfig: {cause}; repair the file, or choose another with --kubeconfig",
            path.display()
        )
    };
    let mut documents =
        yaml::parse_documents(&bytes).map_err(|error| malformed(&error.to_string()))?;
    match if documents.is_empty() {
        Value::Null
    } else {
        documents.swap_remove(0)
    } {
        Value::Null => {
            let empty = json!({"apiVersion": "v1", "kind": "Config", "clusters": [], "contexts": [], "users": [], "preferences": {}});
            Ok(empty.as_object().cloned().unwrap_or_default())
        }
        Value::Object(config) => Ok(config),
        _ => Err(malformed("it is not a YAML mapping")),
    }
}

/// Replaces the named item in one of the kubeconfig's lists, or removes it if `value` is `None`.
fn put(
    config: &mut Map<String, Value>,
    name: &str,
    list: &str,
    field: &str,
    value: Option<Value>,
) -> Result<()> {
    let entry = config.entry(list).or_insert_with(|| json!([]));
    if entry.is_null() {
        *entry = json!([]);
    }
    let Some(items) = entry.as_array_mut() else {
        bail!("the kubeconfig's {list} is not a list")
    };
    items.retain(|item| name_of(item) != Some(name));
    if let Some(value) = value {
        let mut item = Map::new();
        item.insert("name".into(), name.into());
        item.insert(field.into(), value);
        items.push(Value::Object(item));
    }
    Ok(())
}

/// Replaces the kubeconfig. The file is private because it contains a token.
fn save(path: &Path, config: &Map<String, Value>) -> Result<()> {
    write_private(path, &yaml::to_string(&Value::Object(config.clone())))
}

/// Returns the owner and group of a path if this process is root. Files that root creates in a
/// user's home are handed over to that user.
#[cfg(unix)]
fn inherited_owner(of: &Path) -> Option<(Option<u32>, Option<u32>)> {
    use std::os::unix::fs::MetadataExt as _;

    let of = if of.as_os_str().is_empty() {
        Path::new(".")
    } else {
        of
    };
    let found = fs::metadata(of)
        .ok()
        .filter(|_| rustix::process::geteuid().is_root())?;
    Some((Some(found.uid()), Some(found.gid())))
}

/// Creates a directory and its parents. Each new directory gets the owner of its parent.
fn make_directory(directory: &Path) -> std::io::Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let missing: Vec<&Path> = directory.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(directory)?;
    #[cfg(unix)]
    for created in missing.into_iter().rev() {
        if let Some((user, group)) = created.parent().and_then(inherited_owner) {
            std::os::unix::fs::lchown(created, user, group)?;
        }
    }
    #[cfg(not(unix))]
    drop(missing);
    Ok(())
}

/// Durably replaces a file that only its owner may read. An existing file keeps its owner, and a
/// new one gets its directory's owner.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<()> {
    let what = || format!("cannot write {}", path.display());
    if let Some(directory) = path
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty())
    {
        make_directory(directory).with_context(what)?;
    }
    // Preserve a symlink by replacing its target.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let mut new = NewFile::begin(&target).with_context(what)?;
    #[cfg(unix)]
    if let Some((user, group)) =
        inherited_owner(&target).or_else(|| inherited_owner(target.parent()?))
    {
        std::os::unix::fs::fchown(new.file(), user, group).with_context(what)?;
    }
    new.file()
        .write_all(text.as_bytes())
        .and_then(|()| new.finish())
        .with_context(what)
}

pub(crate) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

fn from_base64(text: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(text).ok()?).ok()
}

#[cfg(test)]
mod tests;
