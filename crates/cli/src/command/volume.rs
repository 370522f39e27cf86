//! `coracle volume`: requests the move, restore or conversion of a claim, and waits for the node
//! that performs it.

mod convert;
mod export;
pub(super) mod kept;
pub(super) mod replicated;
pub(super) mod restore;

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api::storage::{FEATURE_REPLICATED_VOLUMES, MOVE, MOVE_FAILED, MOVED_FROM, Move};
use coracle_api::typed::{Node, ObjectList, PersistentVolume, PersistentVolumeClaim};
use coracle_routes::table::CancelClaimDeletion;
use coracle_routes::types::ClaimParameters;
use coracle_volume::ReplicatedVolume;
use http::Method;
use serde_json::{Value, json};

use super::object::is_terminating;
use crate::args::{Claim, Volume};
use crate::connection::{self, Connection, encode, list_of_one};
use crate::terminal::{note, print_line};

const MERGE: &str = "application/merge-patch+json";
/// How long to wait for a new claim's volume, and for the old node to remove its directory.
const SHORT_WAIT: Duration = Duration::from_secs(30);
/// How often a request is tried while nodes keep changing the volume.
const ATTEMPTS_MAX: usize = 20;

pub(crate) async fn run(command: Volume) -> Result<()> {
    match command {
        Volume::List { selector } => {
            let connection = connection::connect(&selector).await?;
            replicated::list(&connection).await?;
            kept::list(&connection).await;
            Ok(())
        }
        Volume::Revive { claim, from, yes } => {
            let revival = replicated::Revival {
                from,
                is_confirmed: yes,
            };
            replicated::revive(&claim, revival).await
        }
        Volume::Move { claim, to, force } => {
            let connection = connection::connect(&claim.selector).await?;
            let volume = volume_of(&connection, &claim).await?;
            replicated::refuse_move(&volume, &claim, &to)?;
            let transfer = match PersistentVolume(&volume).pending_move() {
                // The same move is already in progress, so just wait for it.
                Some(transfer) if transfer.to == to && !transfer.restores && !transfer.converts => {
                    transfer
                }
                None if PersistentVolume(&volume).local_node() == Some(to.as_str()) => {
                    print_line(&format!(
                        "The claim {} is already on node {to}.",
                        claim.name
                    ));
                    return Ok(());
                }
                _ => {
                    check(&connection, &volume, &to).await?;
                    let transfer = Move {
                        id: new_id(),
                        to,
                        restores: false,
                        converts: false,
                        force,
                    };
                    request_move(&connection, &claim, &transfer).await?;
                    transfer
                }
            };
            finish_move(&connection, &claim, &transfer).await
        }
        Volume::Restore(arguments) => restore::run(arguments).await,
        Volume::Purge(arguments) => kept::purge(&arguments).await,
        Volume::Export(arguments) => export::run(&arguments),
        Volume::Convert { claim, force } => {
            convert::run(&claim, convert::Conversion { force }).await
        }
        Volume::Cancel { claim } => cancel(&claim).await,
    }
}

async fn cancel(claim: &Claim) -> Result<()> {
    let connection = connection::connect(&claim.selector).await?;
    let name = &claim.name;
    let found = find_claim(&connection, claim).await?.with_context(|| {
        format!("the claim {name} is not found; if it was deleted, `coracle volume restore` brings it back")
    })?;
    if is_terminating(&found) || is_terminating(&bound_volume(&connection, claim).await?) {
        let parameters = ClaimParameters {
            namespace: claim.namespace.on(&connection).to_owned(),
            name: name.clone(),
        };
        connection
            .call(CancelClaimDeletion, &parameters, &())
            .await?;
        print_line(&format!("The claim {name} is no longer being deleted."));
        return Ok(());
    }
    let volume = volume_of(&connection, claim).await?;
    ensure!(
        annotation(&volume, MOVE).is_some(),
        "the claim {name} is not being moved or deleted"
    );
    let annotations = json!({MOVE: null, MOVE_FAILED: "a user cancelled it"});
    annotate(&connection, &volume, annotations).await?;
    print_line(&format!("The claim {name} {}.", stays(&volume)));
    Ok(())
}

async fn find_claim(connection: &Connection, claim: &Claim) -> Result<Option<Value>> {
    let path = claim_path(connection, claim);
    let (code, body) = connection
        .send(Method::GET, &path, None, Vec::new())
        .await?;
    (code != 404)
        .then(|| connection::parse_json(code, &body))
        .transpose()
}

/// Returns the Nodes that can store files, which fake ones cannot.
async fn real_nodes(connection: &Connection) -> Result<Vec<Value>> {
    let list = connection.get("/api/v1/nodes").await?;
    let nodes = ObjectList(&list).items().iter();
    Ok(nodes.filter(|node| is_real(node)).cloned().collect())
}

fn is_real(node: &Value) -> bool {
    Node(node).runtime_handlers().is_some()
}

async fn finish_move(connection: &Connection, claim: &Claim, transfer: &Move) -> Result<()> {
    let volume = wait(connection, claim, transfer).await?;
    let volume = until_removed(connection, claim, volume).await?;
    print_line(&format!(
        "The claim {} is on node {}, and its files are verified.",
        claim.name, transfer.to
    ));
    if let Some(node) = annotation(&volume, MOVED_FROM) {
        note(&format!(
            "Node {node} still has the old files, and removes them when it can."
        ));
    }
    Ok(())
}

/// Waits briefly for the former node to remove its directory, and returns the volume.
async fn until_removed(connection: &Connection, claim: &Claim, volume: Value) -> Result<Value> {
    let is_removed = |volume: &Value| annotation(volume, MOVED_FROM).is_none();
    until_volume(connection, &volume, SHORT_WAIT, is_removed).await?;
    volume_of(connection, claim).await
}

/// Waits until a volume meets a condition. Returns `false` on timeout, or if it is deleted.
async fn until_volume(
    connection: &Connection,
    volume: &Value,
    timeout: Duration,
    condition: impl Fn(&Value) -> bool,
) -> Result<bool> {
    let name = PersistentVolume(volume).metadata().name();
    let list = list_of_one(&format!("/api/v1/persistentvolumes/{}", encode(name)));
    let mut exists = true;
    let is_over = |found: &[Value]| {
        exists = !found.is_empty();
        found.iter().all(&condition)
    };
    let is_met = connection.until(&list, timeout, is_over).await?;
    Ok(is_met && exists)
}

/// Rejects a node that would never perform a move, and a volume that already has one pending.
pub(super) async fn check(connection: &Connection, volume: &Value, to: &str) -> Result<()> {
    if let Some(transfer) = PersistentVolume(volume).pending_move() {
        bail!(
            "the claim is being moved to node {}; wait, or run `coracle volume cancel`",
            transfer.to
        );
    }
    let node = connection
        .get(&format!("/api/v1/nodes/{}", encode(to)))
        .await?;
    ensure!(Node(&node).is_ready(), "node {to} is not ready");
    ensure!(
        is_real(&node),
        "node {to} is a fake node, or its Coracle is too old"
    );
    ensure!(
        !Node(&node).spec().unschedulable(),
        "node {to} is cordoned, so the claim's pods could not start there"
    );
    let mut features = Node(&node).status().declared_features();
    ensure!(
        PersistentVolume(volume).replicated_handle().is_none()
            || features.any(|feature| feature == FEATURE_REPLICATED_VOLUMES),
        "node {to} cannot hold a copy of a replicated volume; choose a full member with --to"
    );
    Ok(())
}

/// Stores a request in a claim's volume, unless it has another.
async fn request_move(connection: &Connection, claim: &Claim, transfer: &Move) -> Result<()> {
    let annotations = json!({MOVE: json!(transfer).to_string(), MOVE_FAILED: null});
    let mut volume = volume_of(connection, claim).await?;
    let mut attempts = 1;
    loop {
        ensure!(
            annotation(&volume, MOVE).is_none(),
            "the claim has another request; wait, or run `coracle volume cancel`"
        );
        let Err(error) = annotate(connection, &volume, annotations.clone()).await else {
            return Ok(());
        };
        // The reports of a new replicated volume's nodes conflict with the request.
        let latest = volume_of(connection, claim).await?;
        if latest == volume || attempts == ATTEMPTS_MAX {
            return Err(error);
        }
        volume = latest;
        attempts += 1;
    }
}

/// Waits until the move or restore has succeeded, and returns the volume.
async fn wait(connection: &Connection, claim: &Claim, transfer: &Move) -> Result<Value> {
    let name = &claim.name;
    let namespace = claim.namespace.on(connection);
    note(&format!(
        "Node {} is taking over the claim. To cancel: coracle volume cancel {name} -n {namespace}",
        transfer.to
    ));
    let volume = until_ended(connection, claim, transfer).await?;
    let typed = PersistentVolume(&volume);
    let is_unfinished = match typed.local_node() {
        Some(node) => node != transfer.to,
        None => typed.awaits_restore(),
    };
    let reason = annotation(&volume, MOVE_FAILED).or(is_unfinished.then_some("it was cancelled"));
    if let Some(reason) = reason {
        ensure!(
            !typed.awaits_restore(),
            "the claim {name} is still empty, and its pods wait until a restore succeeds: {reason}"
        );
        bail!(
            "the claim {name} {} with its files: {reason}",
            stays(&volume)
        );
    }
    Ok(volume)
}

/// Waits until a request has succeeded or failed, and returns the volume.
async fn until_ended(connection: &Connection, claim: &Claim, transfer: &Move) -> Result<Value> {
    let has_ended =
        |volume: &Value| PersistentVolume(volume).pending_move().as_ref() != Some(transfer);
    let waiting = async {
        let mut volume = volume_of(connection, claim).await?;
        while !has_ended(&volume) {
            until_volume(connection, &volume, Duration::MAX, has_ended).await?;
            volume = volume_of(connection, claim).await?;
        }
        anyhow::Ok(volume)
    };
    waiting
        .await
        .context("the operation continues without this command")
}

fn claim_path(connection: &Connection, claim: &Claim) -> String {
    format!(
        "/api/v1/namespaces/{}/persistentvolumeclaims/{}",
        encode(claim.namespace.on(connection)),
        encode(&claim.name)
    )
}

/// The volume of a claim, whatever its driver.
async fn bound_volume(connection: &Connection, claim: &Claim) -> Result<Value> {
    let found = connection.get(&claim_path(connection, claim)).await?;
    let name = PersistentVolumeClaim(&found).spec().volume_name();
    ensure!(
        !name.is_empty(),
        "the claim {} has no volume yet",
        claim.name
    );
    connection
        .get(&format!("/api/v1/persistentvolumes/{}", encode(name)))
        .await
}

/// The local or replicated volume of a claim.
async fn volume_of(connection: &Connection, claim: &Claim) -> Result<Value> {
    let volume = bound_volume(connection, claim).await?;
    let name = PersistentVolume(&volume).metadata().name();
    ensure!(
        PersistentVolume(&volume).is_managed(),
        "Coracle did not create the volume {name}, and will not touch its files"
    );
    Ok(volume)
}

/// Patches annotations. Fails if the volume has changed since it was read.
async fn annotate(connection: &Connection, volume: &Value, annotations: Value) -> Result<()> {
    let path = format!(
        "/api/v1/persistentvolumes/{}",
        encode(PersistentVolume(volume).metadata().name())
    );
    let version = PersistentVolume(volume).metadata().resource_version();
    let patch = json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
    connection
        .json(Method::PATCH, &path, MERGE, &patch)
        .await
        .map(drop)
}

fn annotation<'a>(volume: &'a Value, key: &str) -> Option<&'a str> {
    PersistentVolume(volume).metadata().annotations().get(key)
}

/// Returns the node of a local volume, or a node with a copy of a replicated one.
pub(super) fn current_node(volume: &Value) -> Option<String> {
    let volume = PersistentVolume(volume);
    let Some(ReplicatedVolume { placement, .. }) = ReplicatedVolume::of(volume) else {
        return volume.local_node().map(str::to_owned);
    };
    let first = placement.staying().next().map(|copy| copy.node.as_str());
    placement.writer_node().or(first).map(str::to_owned)
}

/// Says where a volume is after a request has failed. Its claim is the sentence's subject.
fn stays(volume: &Value) -> String {
    let volume = PersistentVolume(volume);
    match volume.local_node().or_else(|| volume.converting_from()) {
        Some(node) => format!("stays on node {node}"),
        None if volume.awaits_restore() => "waits until a restore succeeds".to_owned(),
        None => "stays as it is".to_owned(),
    }
}

fn new_id() -> String {
    format!(
        "{:x}p{}",
        SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_nanos(),
        std::process::id()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::ClusterSelector;
    use crate::connection::testing::Recorder;

    #[tokio::test]
    async fn the_name_of_a_claims_volume_is_percent_encoded() {
        // The response serves as both the claim and its volume.
        let object = json!({"metadata": {"name": "v?1"}, "spec": {"volumeName": "v?1"}});
        let server = Recorder::start(object.clone()).await;
        let claim = Claim {
            name: "data".into(),
            namespace: crate::args::NamespaceOption::default(),
            selector: ClusterSelector::default(),
        };
        // The volume is not Coracle's, which the command only learns from the response.
        volume_of(&server.connection, &claim).await.unwrap_err();
        annotate(&server.connection, &object, json!({}))
            .await
            .unwrap();
        assert_eq!(
            server.targets(),
            [
                "/api/v1/namespaces/default/persistentvolumeclaims/data",
                "/api/v1/persistentvolumes/v%3F1",
                "/api/v1/persistentvolumes/v%3F1",
            ]
        );
    }
}
