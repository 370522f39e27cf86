//! `coracle volume convert`: asks a local claim's node to make the claim replicated, and waits.

use anyhow::{Result, bail};
use coracle::cli::restore::{check_node, new_move_id};
use coracle_api::storage::{MOVE_FAILED, MOVED_FROM, Move};
use coracle_api::typed::PersistentVolume;

use super::{annotation, claim_on, until_removed};
use crate::args::Claim;
use crate::connection;
use crate::terminal::{note, print_line};

/// The options of the command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conversion {
    /// Whether to delete pods that no controller would recreate.
    pub(super) force: bool,
}

pub(super) async fn run(claim: &Claim, conversion: Conversion) -> Result<()> {
    let connection = connection::connect(&claim.selector).await?;
    let name = &claim.name;
    let namespace = claim.namespace.on(&connection);
    let before = claim_on(&connection, claim).volume().await?;
    let typed = PersistentVolume(&before);
    let request = match (typed.pending_move(), typed.local_node()) {
        // The conversion is already in progress, so just wait for it.
        (Some(request), _) if request.converts => request,
        (_, Some(node)) => {
            let request = Move {
                id: new_move_id(),
                to: node.to_owned(),
                restores: false,
                converts: true,
                force: conversion.force,
            };
            check_node(&connection, &before, node).await?;
            claim_on(&connection, claim).request(&request).await?;
            request
        }
        (_, None) => {
            if let Some(reason) = typed.unavailable_reason() {
                bail!("the claim {name} {reason}");
            }
            print_line(&format!("The claim {name} is already replicated."));
            return Ok(());
        }
    };
    note(&format!(
        "Node {} is converting the claim. To cancel: coracle volume cancel {name} -n {namespace}",
        request.to
    ));
    let after = claim_on(&connection, claim).until_ended(&request).await?;
    let typed = PersistentVolume(&after);
    if typed.local_node().is_some() || typed.converting_from().is_some() {
        bail!(
            "the claim {name} stays on node {} with its files: {}",
            request.to,
            annotation(&after, MOVE_FAILED).unwrap_or("it was cancelled")
        );
    }
    let after = until_removed(&connection, claim, after).await?;
    print_line(&format!(
        "The claim {name} is replicated, and its files are verified."
    ));
    if let Some(node) = annotation(&after, MOVED_FROM) {
        note(&format!(
            "Node {node} still has the old files, and removes them when it can."
        ));
    }
    Ok(())
}
