//! Edits the user's kubeconfig. Each Coracle cluster gets a cluster, a user and a context with the
//! same name. Everything else is left untouched.
//!
//! A context is owned by a data directory, or by a process for an in-memory cluster. A second
//! cluster therefore gets its own context, and never takes over that of the first.

mod disk;
mod edit;
mod files;
mod lock;
mod owner;
mod user;

use std::path::Path;

use anyhow::{Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::codec::yaml;
use coracle_base::OrderBy as _;
use coracle_os::process::is_running;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

pub(crate) use self::disk::write_private;
use self::disk::{read_file, save};
use self::edit::put;
pub(crate) use self::edit::{Written, remove, update, write};
use self::lock::Lock;
pub(crate) use self::owner::Owner;
use self::owner::{Process, host};
use crate::output::Destination;

pub(crate) use files::Files;
pub(crate) use user::{UserContext, user_context};

/// The default name of the cluster, user and context, unless another cluster already uses it.
pub(crate) const CONTEXT: &str = "coracle";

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

pub(crate) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

fn from_base64(text: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(text).ok()?).ok()
}

#[cfg(test)]
mod tests;
