//! Gathers the kept files of all nodes. [`KeptInventory`] judges them.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::Status;
use coracle_api::resources::NODES;
use coracle_api::typed::Node;
use coracle_api::well_known::WORKER_ROLE;
use coracle_routes::types::{HeldFiles, KeptInventory, KeptListParameters};
use futures_util::future::join_all;
use serde_json::Value;

use crate::api_server::ApiServer;

/// How long a node has to list its kept files.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node's kept files are unknown.
#[derive(Debug, thiserror::Error)]
enum ListError {
    #[error("it is unreachable")]
    Unreachable,
    #[error("timed out")]
    TimedOut,
    #[error("{0}")]
    Failed(String),
}

pub(super) async fn inventory(api: &ApiServer) -> Result<KeptInventory, Status> {
    api.replica.read().await?;
    let nodes: Vec<Value> = {
        let view = api.replica.view();
        let all = view.list(&NODES, None).map(|node| node.value(None));
        // Fake nodes report no runtime handlers, and have no files.
        all.filter(|node| node["status"]["runtimeHandlers"].is_array())
            .collect()
    };
    let asking: Vec<_> = nodes.iter().map(|node| held_by(api, node)).collect();
    let mut all = Vec::new();
    let mut unknown = BTreeMap::new();
    for (node, held) in nodes.iter().zip(join_all(asking).await) {
        match held {
            Ok(held) => all.extend(held),
            Err(error) => {
                let name = Node(node).metadata().name().to_owned();
                unknown.insert(name, coracle_why::line(&error.to_string()));
            }
        }
    }
    Ok(KeptInventory::new(all, unknown))
}

async fn held_by(api: &ApiServer, node: &Value) -> Result<Vec<HeldFiles>, ListError> {
    if Node(node).ready().status() == "Unknown" {
        return Err(ListError::Unreachable);
    }
    let name = Node(node).metadata().name();
    let is_worker = Node(node).metadata().labels().get(WORKER_ROLE).is_some();
    let parameters = KeptListParameters {
        node: name.to_owned(),
    };
    let volumes = api.volumes();
    let list = tokio::time::timeout(NODE_TIMEOUT, volumes.list_kept(parameters))
        .await
        .map_err(|_| ListError::TimedOut)?
        .map_err(|error| ListError::Failed(error.to_string()))?;
    let held = |files, is_orphaned| HeldFiles {
        node: name.to_owned(),
        is_worker,
        is_orphaned,
        files,
    };
    let kept = list.kept.into_iter().map(|files| held(files, false));
    let orphaned = list.orphaned.into_iter().map(|files| held(files, true));
    Ok(kept.chain(orphaned).collect())
}
