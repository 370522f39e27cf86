//! `coracle volume restore`: finds the files, gives the claim a volume if it has none, and asks a
//! node to fill it.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use coracle::api::storage::{DATABASE, DIRECTORY, Move, RESTORE_PENDING, SELECTED_NODE};
use coracle::api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_routes::table::{UPLOAD_PIECE_BYTES_MAX, UploadVolume};
use coracle_routes::types::UploadParameters;
use http::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    MERGE, POLL, SHORT_WAIT, annotation, check, claim_path, current_node, new_id, node_of,
    request_move, volume_of, wait,
};
use crate::args::{BackupKey, Claim};
use crate::command::snapshot::backup_key_on;
use crate::connection::{self, Connection, encode};
use crate::terminal::print_line;

/// A request to fill a claim.
pub(crate) struct Import {
    /// The claim as it was, from which a missing one is created.
    pub(crate) saved: Value,
    pub(crate) files: Files,
    /// The node that does the work. Defaults to the claim's own.
    pub(crate) to: Option<String>,
    /// Whether to delete pods that no controller would recreate.
    pub(crate) force: bool,
}

/// Where the files of an [`Import`] are.
pub(crate) enum Files {
    /// An archive to upload. Messages name `path`.
    Archive {
        path: PathBuf,
        reader: Box<dyn Read + Send>,
    },
}

pub(super) async fn run(
    claim: &Claim,
    file: &Path,
    key: &BackupKey,
    to: Option<String>,
    force: bool,
) -> Result<()> {
    let connection = connection::connect(&claim.selector).await?;
    let name = format!("{}/{}", claim.namespace.on(&connection), claim.name);
    let key = backup_key_on(&connection, key).await?;
    let (saved, archive) = coracle::cli::claim_in_backup(file, &key, &name)?;
    let files = Files::Archive {
        path: file.to_owned(),
        reader: Box::new(archive),
    };
    import(
        &connection,
        claim,
        Import {
            saved,
            files,
            to,
            force,
        },
    )
    .await
}

/// Fills a claim, and creates it first if necessary.
pub(crate) async fn import(connection: &Connection, claim: &Claim, import: Import) -> Result<()> {
    let Files::Archive { path, mut reader } = import.files;
    let name = format!("{}/{}", claim.namespace.on(connection), claim.name);
    let (code, body) = connection
        .send(
            Method::GET,
            &claim_path(connection, claim),
            None,
            Vec::new(),
        )
        .await?;
    let present = if code == 404 {
        None
    } else {
        Some(connection::parse_json(code, &body)?)
    };
    let is_bound = present
        .as_ref()
        .is_some_and(|present| present["status"]["phase"] == "Bound");
    let before = if is_bound {
        volume_of(connection, claim).await?
    } else {
        Value::Null
    };
    let to = import.to.or_else(|| current_node(&before));
    let to = to.with_context(|| format!("the claim {name} has no node; choose one with --to"))?;
    check(connection, &before, &to).await?;
    let transfer = Move {
        id: new_id(),
        to,
        restores: true,
        converts: false,
        force: import.force,
    };
    // Upload the archive first, so that a failed upload leaves the claim untouched.
    let mut offset = 0;
    loop {
        let mut chunk = Vec::new();
        let read = (&mut reader)
            .take(UPLOAD_PIECE_BYTES_MAX as u64)
            .read_to_end(&mut chunk);
        let length = read.with_context(|| format!("{} cannot be used", path.display()))?;
        if length == 0 {
            break;
        }
        let parameters = UploadParameters {
            node: transfer.to.clone(),
            upload: transfer.id.clone(),
            offset: Some(offset),
        };
        let response = connection
            .call_unchecked(UploadVolume, &parameters, &chunk.into())
            .await?;
        connection::check(&response)
            .with_context(|| format!("cannot upload the files to node {}", transfer.to))?;
        offset += length as u64;
    }
    if !is_bound {
        bind(
            connection,
            claim,
            &import.saved,
            present.is_some(),
            &transfer.to,
        )
        .await?;
    }
    // Check again, because the volume or the node may have changed during the upload.
    let volume = volume_of(connection, claim).await?;
    check(connection, &volume, &transfer.to).await?;
    request_move(connection, claim, &transfer).await?;
    let volume = wait(connection, claim, &transfer).await?;
    if PersistentVolume(&volume).replicated_handle().is_some() {
        print_line(&format!(
            "The claim {} is restored, and its files are verified.",
            claim.name
        ));
        if is_bound && !PersistentVolume(&before).awaits_restore() {
            print_line(&format!(
                "Any earlier files stay in volumes/{}.replaced-*.tar in the data directory of node {} until you delete them.",
                PersistentVolume(&volume).metadata().name(),
                transfer.to
            ));
        }
        return Ok(());
    }
    print_line(&format!(
        "The claim {} is restored on node {}, and its files are verified.",
        claim.name, transfer.to
    ));
    if let Some(directory) =
        annotation(&before, DIRECTORY).filter(|_| !PersistentVolume(&before).awaits_restore())
    {
        let suffix = if node_of(&before) == transfer.to {
            ".replaced-*"
        } else {
            ""
        };
        print_line(&format!(
            "Its earlier files stay in {directory}{suffix} on node {} until you delete them.",
            node_of(&before)
        ));
    }
    Ok(())
}

/// Binds a claim to an empty volume on a node, which no pod can use before the restore. A deleted
/// claim is recreated from the backup.
async fn bind(
    connection: &Connection,
    claim: &Claim,
    saved: &Value,
    exists: bool,
    node: &str,
) -> Result<()> {
    let mut object =
        json!({"metadata": {"annotations": {SELECTED_NODE: node, RESTORE_PENDING: "true"}}});
    if exists {
        connection
            .json(
                Method::PATCH,
                &claim_path(connection, claim),
                MERGE,
                &object,
            )
            .await?;
    } else {
        object["apiVersion"] = "v1".into();
        object["kind"] = "PersistentVolumeClaim".into();
        object["metadata"]["name"] = claim.name.as_str().into();
        object["metadata"]["labels"] = saved["metadata"]["labels"].clone();
        if PersistentVolumeClaim(saved).is_database() {
            object["metadata"]["annotations"][DATABASE] = "true".into();
        }
        for field in ["accessModes", "resources", "storageClassName"] {
            object["spec"][field] = saved["spec"][field].clone();
        }
        let path = format!(
            "/api/v1/namespaces/{}/persistentvolumeclaims",
            encode(claim.namespace.on(connection))
        );
        connection
            .json(Method::POST, &path, "application/json", &object)
            .await?;
    }
    let start_time = Instant::now();
    loop {
        match volume_of(connection, claim).await {
            // Wait until the node has finished its own writes to the new volume, which would
            // conflict with the restore request.
            Ok(volume)
                if (annotation(&volume, DIRECTORY).is_some()
                    || PersistentVolume(&volume).replicated_handle().is_some())
                    && volume["status"]["phase"] == "Bound" =>
            {
                // The volume has inherited the annotation. Remove it from the claim, so that a copy
                // of the claim's manifest does not wait for a restore.
                let patch = json!({"metadata": {"annotations": {RESTORE_PENDING: null}}});
                return connection
                    .json(Method::PATCH, &claim_path(connection, claim), MERGE, &patch)
                    .await
                    .map(drop);
            }
            _ if start_time.elapsed() < SHORT_WAIT => tokio::time::sleep(POLL).await,
            _ => bail!(
                "no volume was provisioned for the claim; see `coracle why pvc/{} -n {}`",
                claim.name,
                claim.namespace.on(connection)
            ),
        }
    }
}
