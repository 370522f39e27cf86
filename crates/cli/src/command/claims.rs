//! Lists the affected claims before a command destroys their files or makes them unreachable.

use std::fmt::Display;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle::api::typed::PersistentVolume;
use serde_json::Value;

use crate::connection::Connection;
use crate::terminal::note;

/// How long a command waits for a list. It must be possible to stop a cluster that has lost quorum.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Prints a heading and its items to stderr, unless there are no items. Returns whether it printed
/// anything.
pub(super) fn warn(heading: &str, items: &[impl Display]) -> bool {
    if !items.is_empty() {
        note(heading);
    }
    for item in items {
        note(&format!("  {item}"));
    }
    !items.is_empty()
}

/// Fetches the items of a list. The list is only informational, so a failure just prints a note.
pub(super) async fn items(connection: &Connection, path: &str, what: &str) -> Vec<Value> {
    let list: Result<Value> = async {
        tokio::time::timeout(LIST_TIMEOUT, connection.get(path))
            .await
            .context("timed out")?
    }
    .await;
    match list {
        Ok(list) => list["items"].as_array().cloned().unwrap_or_default(),
        Err(error) => {
            note(&format!("Could not list the affected {what}: {error:#}."));
            Vec::new()
        }
    }
}

/// Returns `NAMESPACE/NAME` for each claim with a local volume, on one node or on all.
pub(super) async fn local(connection: &Connection, node: Option<&str>) -> Vec<String> {
    let volumes = items(connection, "/api/v1/persistentvolumes", "claims").await;
    let is_there = |volume: &&Value| {
        PersistentVolume(volume)
            .local_node()
            .is_some_and(|own| node.is_none_or(|node| node == own))
    };
    let claims = volumes
        .iter()
        .filter(is_there)
        .map(|volume| &volume["spec"]["claimRef"]);
    let mut claims: Vec<String> = claims.filter_map(name).collect();
    claims.sort();
    claims
}

/// Returns `NAMESPACE/NAME` for an object reference or an object's metadata.
pub(super) fn name(of: &Value) -> Option<String> {
    Some(format!(
        "{}/{}",
        of["namespace"].as_str()?,
        of["name"].as_str()?
    ))
}
