//! `coracle volume`: requests the move, restore or conversion of a claim, and waits for the node
//! that performs it.

mod convert;
mod export;
pub(super) mod replicated;
mod restore;

use anyhow::{Context as _, Result, bail};
use coracle::cli::restore::{
    SHORT_WAIT, Session, Withdrawal, check_node, new_move_id, stays, until_volume,
};
use coracle_api::storage::{MOVED_FROM, Move};
use coracle_api::typed::{AnyObject, PersistentVolume};
use coracle_routes::table::CancelClaimDeletion;
use coracle_routes::types::ClaimParameters;
use serde_json::Value;

use crate::args::{Claim, Volume};
use crate::claim_import::claim_on;
use crate::connection::{self, Connection};
use crate::kept;
use crate::terminal::{note, print_line};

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
            let volume = claim_on(&connection, &claim).volume().await?;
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
                    check_node(&connection, &volume, &to).await?;
                    let transfer = Move {
                        id: new_move_id(),
                        to,
                        restores: false,
                        converts: false,
                        force,
                    };
                    claim_on(&connection, &claim).request(&transfer).await?;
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
    let found = claim_on(&connection, claim).find().await?.with_context(|| {
        format!("the claim {name} is not found; if it was deleted, `coracle volume restore` brings it back")
    })?;
    if AnyObject(&found).metadata().is_terminating()
        || AnyObject(&claim_on(&connection, claim).bound_volume().await?)
            .metadata()
            .is_terminating()
    {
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
    if let Some((restore, state)) =
        Session::running(&connection, claim.namespace.on(&connection)).await?
        && state.plan.claims.iter().any(|it| it.claim == *name)
    {
        restore.cancel().await?;
        print_line(&format!(
            "The restore is canceled, and the claim {name} has its files."
        ));
        return Ok(());
    }
    let volume = claim_on(&connection, claim).volume().await?;
    let request = PersistentVolume(&volume).pending_move();
    let request =
        request.with_context(|| format!("the claim {name} is not being moved or deleted"))?;
    let withdrawing = claim_on(&connection, claim).withdraw(&request.id, "a user cancelled it");
    match withdrawing.await? {
        Withdrawal::InTime(volume) => print_line(&format!("The claim {name} {}.", stays(&volume))),
        Withdrawal::TooLate => bail!(
            "it is too late, because node {} has finished with the claim {name}; `coracle volume list` shows any files that it has replaced",
            request.to
        ),
        Withdrawal::Unknown(node) => bail!(
            "the restore is canceled, but perhaps too late: node {node} had begun to replace the files of the claim {name}, and is not ready; when it is back, `coracle volume list` shows any that it has replaced"
        ),
    }
    Ok(())
}

async fn finish_move(connection: &Connection, claim: &Claim, transfer: &Move) -> Result<()> {
    let volume = claim_on(connection, claim).until_done(transfer).await?;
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
    until_volume(connection, &volume, SHORT_WAIT, &is_removed).await?;
    Ok(claim_on(connection, claim).volume().await?)
}

fn annotation<'a>(volume: &'a Value, key: &str) -> Option<&'a str> {
    PersistentVolume(volume).metadata().annotations().get(key)
}

#[cfg(test)]
mod tests {
    use coracle::cli::restore::annotate;
    use serde_json::json;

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
        claim_on(&server.connection, &claim)
            .volume()
            .await
            .unwrap_err();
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
