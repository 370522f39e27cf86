//! `coracle volume restore`: finds the files, gives the claim a volume if it has none, and asks a
//! node to fill it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api::json::set;
use coracle_api::storage::{DATABASE, DIRECTORY, Move, RESTORE_PENDING, SELECTED_NODE};
use coracle_api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use coracle_routes::table::{GetSettings, UPLOAD_PIECE_BYTES_MAX, UploadVolume};
use coracle_routes::types::UploadParameters;
use http::Method;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::kept::{Inventory, Wanted};
use super::{
    MERGE, SHORT_WAIT, annotation, check, claim_path, current_node, find_claim, new_id, real_nodes,
    request_move, until_volume, volume_of, wait,
};
use crate::args::{Claim, VolumeRestore};
use crate::command::object::is_terminating;
use crate::command::snapshot::backup_key_on;
use crate::compose::{IMPORTED_FROM, VOLUME_NAME};
use crate::connection::{self, Connection, encode, list_of_one};
use crate::terminal::{note, print_line};

/// Where a tar archive has the word `ustar`.
const TAR_MAGIC: std::ops::Range<usize> = 257..262;
/// How often an upload reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A request to fill a claim.
pub(crate) struct Import {
    /// The claim as it was, from which a missing one is created.
    pub(crate) saved: Value,
    pub(crate) files: Files,
    /// The node that does the work. Defaults to the claim's own, or the cluster's only one.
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
    /// Files that the node has kept.
    Kept { id: String },
}

pub(super) async fn run(arguments: VolumeRestore) -> Result<()> {
    let connection = connection::connect(&arguments.claim.selector).await?;
    let mut request = match &arguments.from {
        Some(path) => from_path(&connection, &arguments, path).await?,
        None => from_kept(&connection, &arguments).await?,
    };
    let mut claim = arguments.claim;
    if let Some(name) = arguments.new_name {
        claim.name = name;
        // With the labels, whatever manages the original would take the new claim for its own.
        request.saved["metadata"]["labels"] = Value::Null;
    }
    import(&connection, &claim, request).await
}

fn full_name(connection: &Connection, claim: &Claim) -> String {
    format!("{}/{}", claim.namespace.on(connection), claim.name)
}

fn refuse_key(arguments: &VolumeRestore) -> Result<()> {
    let key = &arguments.key;
    ensure!(
        key.key_file.is_none() && key.passphrase_file.is_none(),
        "only a backup takes a key or a passphrase; name one with --from"
    );
    Ok(())
}

async fn from_kept(connection: &Connection, arguments: &VolumeRestore) -> Result<Import> {
    refuse_key(arguments)?;
    if arguments.new_name.is_none() {
        find_target(connection, &arguments.claim).await?;
    }
    let inventory = Inventory::read(connection).await?;
    let chosen = inventory.choose(&Wanted {
        claim: &full_name(connection, &arguments.claim),
        id: arguments.kept.as_deref(),
        node: arguments.to.as_deref(),
    })?;
    Ok(Import {
        saved: chosen.files.spec.to_claim(),
        files: Files::Kept {
            id: chosen.files.id.clone(),
        },
        to: Some(chosen.node.clone()),
        force: arguments.force,
    })
}

async fn from_path(
    connection: &Connection,
    arguments: &VolumeRestore,
    path: &Path,
) -> Result<Import> {
    let name = full_name(connection, &arguments.claim);
    let mut to = arguments.to.clone();
    if to.is_none() && arguments.new_name.is_some() {
        // The original need not exist.
        let original = volume_of(connection, &arguments.claim).await;
        to = original.ok().as_ref().and_then(current_node);
    }
    let request = |saved, reader| Import {
        saved,
        files: Files::Archive {
            path: path.to_owned(),
            reader,
        },
        to,
        force: arguments.force,
    };
    let Some(reader) = open_plain(path).with_context(|| unusable(path))? else {
        let key = backup_key_on(connection, &arguments.key).await?;
        let (saved, archive) = coracle::cli::claim_in_backup(path, &key, &name)?;
        return Ok(request(saved, Box::new(archive)));
    };
    refuse_key(arguments)?;
    let saved = find_claim(connection, &arguments.claim).await?.with_context(|| {
        format!("the claim {name} does not exist, and {} does not say its class and size; create the claim first", path.display())
    })?;
    Ok(request(saved, reader))
}

fn unusable(path: &Path) -> String {
    format!("{} cannot be used", path.display())
}

/// Returns the archive of a directory or a tar file, or `None` for anything else.
fn open_plain(path: &Path) -> Result<Option<Box<dyn Read + Send>>> {
    if path.is_dir() {
        let directory = path.to_owned();
        let packed = Packed::start(move |out| coracle::cli::pack_directory(&directory, out))?;
        return Ok(Some(Box::new(packed)));
    }
    // A pipe can be read only once.
    if !path.is_file() {
        return Ok(None);
    }
    let mut start = Vec::new();
    File::open(path)?
        .take(TAR_MAGIC.end as u64)
        .read_to_end(&mut start)?;
    if start.get(TAR_MAGIC) != Some(b"ustar") {
        return Ok(None);
    }
    coracle::cli::check_archive(File::open(path)?).context(
        "it is no complete archive of a claim, so unpack it and pass the directory with the files",
    )?;
    Ok(Some(Box::new(File::open(path)?)))
}

/// An archive that a thread writes meanwhile. It ends with that thread's error.
pub(crate) struct Packed {
    pipe: io::PipeReader,
    packing: Option<JoinHandle<io::Result<()>>>,
}

impl Packed {
    pub(crate) fn start(
        pack: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let (pipe, mut out) = io::pipe()?;
        let pack = move || pack(&mut out);
        let packing = Some(std::thread::Builder::new().spawn(pack)?);
        Ok(Self { pipe, packing })
    }
}

impl Read for Packed {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.pipe.read(into)?;
        if let Some(packing) = self.packing.take_if(|_| length == 0 && !into.is_empty()) {
            packing
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(length)
    }
}

/// Returns the claim to fill, if it exists. Fails if it is being deleted.
async fn find_target(connection: &Connection, claim: &Claim) -> Result<Option<Value>> {
    let found = find_claim(connection, claim).await?;
    ensure!(
        !found.as_ref().is_some_and(is_terminating),
        "the claim {0} is being deleted, but still has its files; to keep them: coracle volume cancel {0} -n {1}",
        claim.name,
        claim.namespace.on(connection)
    );
    Ok(found)
}

/// Fills a claim, and creates it first if necessary.
pub(crate) async fn import(connection: &Connection, claim: &Claim, import: Import) -> Result<()> {
    let present = find_target(connection, claim).await?;
    let size = PersistentVolumeClaim(&import.saved).requested_size();
    ensure!(
        present.is_some() || size != Some(""),
        "the claim {} does not exist, and these files do not say its class and size; create the claim first",
        full_name(connection, claim)
    );
    let is_bound = present
        .as_ref()
        .is_some_and(|present| PersistentVolumeClaim(present).status().phase() == "Bound");
    let before = if is_bound {
        volume_of(connection, claim).await?
    } else {
        Value::Null
    };
    let to = match import.to.or_else(|| current_node(&before)) {
        Some(node) => node,
        None => match &real_nodes(connection).await?[..] {
            [only] => Node(only).metadata().name().to_owned(),
            _ => bail!(
                "the claim {} has no node; choose one with --to",
                full_name(connection, claim)
            ),
        },
    };
    check(connection, &before, &to).await?;
    let is_kept = matches!(import.files, Files::Kept { .. });
    let id = match import.files {
        Files::Kept { id } => id,
        // Upload the archive first, so that a failed upload leaves the claim untouched.
        Files::Archive { path, reader } => upload(connection, &to, &path, reader).await?,
    };
    let transfer = Move {
        id,
        to,
        restores: true,
        converts: false,
        force: import.force,
    };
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
    let retention = connection
        .call(GetSettings, &(), &())
        .await?
        .volume_retention();
    request_move(connection, claim, &transfer).await?;
    let volume = wait(connection, claim, &transfer).await?;

    let outcome = match PersistentVolume(&volume).local_node() {
        Some(node) if is_kept => format!(" on node {node}"),
        Some(node) => format!(" on node {node}, and its files are verified"),
        None => ", and its files are verified".to_owned(),
    };
    print_line(&format!("The claim {} is restored{outcome}.", claim.name));
    if !is_bound || PersistentVolume(&before).awaits_restore() {
        return Ok(());
    }
    print_line(if retention.is_zero() {
        "Its earlier files are not kept, because the volume retention is 0s."
    } else {
        "If it had other files, `coracle volume list` shows them as replaced."
    });
    Ok(())
}

/// Sends an archive to a node, and returns the ID of the upload.
async fn upload(
    connection: &Connection,
    node: &str,
    path: &Path,
    mut archive: Box<dyn Read + Send>,
) -> Result<String> {
    let id = new_id();
    let mut offset = 0;
    let mut reported = Instant::now();
    loop {
        let mut chunk = Vec::new();
        let read = (&mut archive)
            .take(UPLOAD_PIECE_BYTES_MAX as u64)
            .read_to_end(&mut chunk);
        let length = read.with_context(|| unusable(path))?;
        if length == 0 {
            return Ok(id);
        }
        let parameters = UploadParameters {
            node: node.to_owned(),
            upload: id.clone(),
            offset: Some(offset),
        };
        let response = connection
            .call_unchecked(UploadVolume, &parameters, &chunk.into())
            .await?;
        connection::check(&response)
            .with_context(|| format!("cannot upload the files to node {node}"))?;
        offset += length as u64;
        if reported.elapsed() >= PROGRESS_INTERVAL {
            note(&format!("Sent {} to node {node}.", HumanBytes(offset)));
            reported = Instant::now();
        }
    }
}

/// Binds a claim to an empty volume on a node, which no pod can use before the restore. A deleted
/// claim is recreated from `saved`.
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
        let saved = PersistentVolumeClaim(saved);
        object["metadata"]["labels"] = saved.metadata().labels().json().clone();
        // These say what the claim is to the Compose project that its labels name.
        if !saved.metadata().labels().json().is_null() {
            for key in [VOLUME_NAME, IMPORTED_FROM] {
                let value = saved.metadata().annotations().get(key);
                set(&mut object["metadata"]["annotations"], key, value);
            }
        }
        if saved.is_database() {
            object["metadata"]["annotations"][DATABASE] = "true".into();
        }
        object["spec"]["accessModes"] = saved.spec().access_modes().json().into();
        object["spec"]["resources"] = saved.spec().resources().json().clone();
        object["spec"]["storageClassName"] = saved.spec().storage_class_name().into();
        let path = format!(
            "/api/v1/namespaces/{}/persistentvolumeclaims",
            encode(claim.namespace.on(connection))
        );
        connection
            .json(Method::POST, &path, "application/json", &object)
            .await?;
    }
    ensure!(
        becomes_provisioned(connection, claim).await?,
        "no volume was provisioned for the claim; see `coracle why pvc/{} -n {}`",
        claim.name,
        claim.namespace.on(connection)
    );
    // The volume has inherited the annotation. Remove it from the claim, so that a copy of the
    // claim's manifest does not wait for a restore.
    let patch = json!({"metadata": {"annotations": {RESTORE_PENDING: null}}});
    connection
        .json(Method::PATCH, &claim_path(connection, claim), MERGE, &patch)
        .await
        .map(drop)
}

/// Waits until the node has finished its own writes to a claim's new volume, which would conflict
/// with the restore request.
async fn becomes_provisioned(connection: &Connection, claim: &Claim) -> Result<bool> {
    let list = list_of_one(&claim_path(connection, claim));
    let has_volume = |found: &[Value]| {
        let mut claims = found.iter().map(PersistentVolumeClaim);
        claims.any(|claim| claim.status().phase() == "Bound")
    };
    if !connection.until(&list, SHORT_WAIT, has_volume).await? {
        return Ok(false);
    }
    let is_provisioned = |volume: &Value| {
        let typed = PersistentVolume(volume);
        let has_place =
            annotation(volume, DIRECTORY).is_some() || typed.replicated_handle().is_some();
        has_place && typed.status().phase() == "Bound"
    };
    let volume = volume_of(connection, claim).await?;
    until_volume(connection, &volume, SHORT_WAIT, is_provisioned).await
}
