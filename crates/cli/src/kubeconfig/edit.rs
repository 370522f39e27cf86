//! Adds, updates and removes the context of a cluster.

use anyhow::{Context as _, Result, bail};
use serde_json::{Map, Value, json};

use super::owner::{Owner, Process, host};
use super::{
    CONTEXT, Entry, Files, OWNER, PROCESS, REPLACED, cluster_of, current_context, entry_in, files,
    name_of, names, namespace_of, owner_of, process_of, replaced_by, servers_extension,
};

/// How many names are tried for a context.
const NAMES_MAX: usize = 1_000;

/// The result of writing a kubeconfig.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Written {
    /// The name of the cluster's context.
    pub(crate) context: String,
    /// The current context, if it is a different one.
    pub(crate) current: Option<String>,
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

/// Replaces the named item in one of the kubeconfig's lists, or removes it if `value` is `None`.
pub(super) fn put(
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
