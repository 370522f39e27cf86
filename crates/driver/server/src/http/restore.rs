//! Restores a namespace inside a member: from the body of a request, or from a host's file. The
//! member is then the restore's client too.

pub(super) mod controller;
pub(super) mod record;

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use axum::body::Body;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_api::{ObjectKey, Status};
use coracle_backup::restore::{Client, IsOver, MemberUndo, NamespaceRestore};
use coracle_backup::{Backup, BackupKey, with_causes};
use coracle_credentials::tls::random_token;
use coracle_engine::recovery::namespace::Existing;
use coracle_manifest::caller::{Caller, Interrupted};
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_os::task::spawn_blocking;
use coracle_routes::table::RestoreNamespace;
use coracle_routes::types::{KeptListParameters, RestoreParameters, RestoredNamespace};
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Response, StatusCode};
use tokio_util::sync::CancellationToken;

use super::HttpServer;
use super::request_body::{RequestBody, content_length};
use super::routes::reply;

const PASSPHRASE_HEADER: &str = "coracle-backup-passphrase";
const KEY_HEADER: &str = "coracle-backup-key";
/// What an uploaded backup must leave free on its disk, for the log and for the pods.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// A user of this member, as the client of a restore.
struct Local(Caller);

impl Client for Local {
    fn api(&self) -> coracle_client::Client {
        self.0.client().failing_with()
    }

    /// It reads the member's state without authorization, because only administrators restore.
    fn follow<'a>(
        &'a self,
        key: &'a ObjectKey,
        timeout: Duration,
        is_over: IsOver<'a>,
    ) -> BoxFuture<'a, ClusterResult<bool>> {
        Box::pin(async move {
            let waiting = self.0.observer.until(timeout, |view| {
                let object = view.object(key).map(|object| object.value(None));
                is_over(object.as_ref()).then_some(())
            });
            match waiting.await {
                Ok(()) => Ok(true),
                Err(Interrupted::Timeout) => Ok(false),
                Err(Interrupted::Stopped) => {
                    Err(Error::new(ErrorKind::Stopped, "the member has stopped"))
                }
            }
        })
    }

    fn progress(&self, text: &str) {
        tracing::info!("restoring a namespace: {text}");
    }
}

impl HttpServer {
    /// Restores a namespace on a user's behalf. If the future is dropped, the restore is canceled.
    pub fn restore_namespace(
        &self,
        caller: Caller,
        backup: Backup,
        namespace: String,
        existing: Existing,
    ) -> BoxFuture<'_, ClusterResult<RestoredNamespace>> {
        Box::pin(async move {
            let canceled = CancellationToken::new();
            let _cancel = canceled.clone().drop_guard();
            let task = coracle_os::task::spawn(async move {
                let client = Local(caller);
                let mut restore =
                    NamespaceRestore::prepare(&client, backup, &namespace, existing).await?;
                let report = restore.run(&canceled).await?;
                if let Some(Err(error)) =
                    canceled.run_until_cancelled(restore.until_serving()).await
                {
                    let undo = report
                        .undo
                        .map_or_default(|it| format!("\nIts undo is {it}"));
                    return Err(Error::new(ErrorKind::Failed, format!("{error}{undo}")));
                }
                Ok(report)
            });
            let stopped =
                |error| Error::new(ErrorKind::Stopped, "the restore has ended").because(error);
            task.await.map_err(stopped)?
        })
    }

    /// Returns the backups of what this member's restores have replaced.
    pub fn undos(&self) -> ClusterResult<MemberUndo> {
        MemberUndo::new(self.saver(), &self.access.undos)
    }
}

/// Serves [`RestoreNamespace`].
pub(super) async fn respond(
    server: &HttpServer,
    caller: Caller,
    parts: &Parts,
    parameters: RestoreParameters,
    body: &mut RequestBody,
) -> Result<Response<Body>, Status> {
    let existing = match parameters.existing.as_deref() {
        None if parameters.undo.is_some() => Existing::Replace,
        None => Existing::Refuse,
        Some("keep") => Existing::Keep,
        Some("replace") => Existing::Replace,
        Some(other) => {
            let message = format!("`existing` must be `keep` or `replace`, not {other:?}");
            return Err(Status::bad_request(message));
        }
    };
    let namespace = parameters.namespace;
    let _turn = server.access.backup_upload.lock().await;
    let backup = if let Some(undo) = &parameters.undo {
        let opened = server.undos().and_then(|it| it.open(&namespace, undo));
        opened.map_err(|error| status_of(&error))?
    } else {
        let key = backup_key(server, parts)?;
        let file = receive(server, content_length(parts)?, body).await?;
        Backup::of_file("the backup".into(), file, key)
    };

    let report = server
        .restore_namespace(caller, backup, namespace, existing)
        .await;
    let report = report.map_err(|error| status_of(&error))?;
    let mut response = reply(RestoreNamespace, &report);
    if !report.missing.is_empty() {
        *response.status_mut() = StatusCode::UNPROCESSABLE_ENTITY;
    }
    Ok(response)
}

fn status_of(error: &Error) -> Status {
    let message = with_causes(error);
    if let Some(status) = error.status() {
        return Status::failure(status.code, status.reason, message);
    }
    let code = match error.kind() {
        ErrorKind::Invalid | ErrorKind::Corrupt => 400,
        ErrorKind::NotFound => 404,
        ErrorKind::Failed => 422,
        ErrorKind::Stopped => 503,
        ErrorKind::Timeout => 504,
        _ => 500,
    };
    Status::failure(code, None, message)
}

fn backup_key(server: &HttpServer, parts: &Parts) -> Result<BackupKey, Status> {
    let text = |name: &str| {
        let decode = |value| String::from_utf8(BASE64_STANDARD.decode(value).ok()?).ok();
        let malformed = || Status::bad_request(format!("the header {name} must be text in Base64"));
        let value = parts.headers.get(name);
        value
            .map(|value| decode(value).ok_or_else(malformed))
            .transpose()
    };
    match (text(PASSPHRASE_HEADER)?, text(KEY_HEADER)?) {
        (Some(_), Some(_)) => Err(Status::bad_request(
            "send a passphrase or a key, but not both",
        )),
        (Some(passphrase), None) => Ok(BackupKey::Passphrase(passphrase)),
        (None, Some(contents)) => Ok(BackupKey::Known(vec![contents])),
        (None, None) => {
            let own = server.api.keyring.identity().backup_key_file();
            Ok(BackupKey::Known(vec![own]))
        }
    }
}

/// Stores the body, which is read twice because nothing may be written before it is verified. The
/// file has no name, so not even a crash leaves it behind.
async fn receive(server: &HttpServer, length: u64, body: &mut RequestBody) -> Result<File, Status> {
    let directory = server
        .origin
        .data_dir
        .clone()
        .unwrap_or_else(std::env::temp_dir);
    check_room(server, directory.clone(), length).await?;
    let path = directory.join(format!(
        "upload-{}.tmp",
        random_token().map_err(Status::internal)?
    ));
    let mut file = on_disk(move || {
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)?;
        std::fs::remove_file(&path).map(|()| file)
    })
    .await?;
    let mut parts = body.parts(server)?;
    let mut left = length;
    while let Some(part) = parts.try_next().await? {
        let too_long = || Status::bad_request("the body is longer than its Content-Length");
        left = left.checked_sub(part.len() as u64).ok_or_else(too_long)?;
        file = on_disk(move || file.write_all(&part).map(|()| file)).await?;
    }
    on_disk(move || file.rewind().map(|()| file)).await
}

/// Refuses a backup that would fill the disk, or cost kept files their only copy.
async fn check_room(server: &HttpServer, directory: PathBuf, length: u64) -> Result<(), Status> {
    let space = on_disk(move || coracle_os::disk::space(&directory)).await?;
    let mut room = space.bytes.available.saturating_sub(FREE_BYTES_MIN);
    let node = server.api.data_plane.node.clone();
    // This fails for a member without a node, which keeps no files.
    if let Ok(for_work) = server.api.volumes().room(KeptListParameters { node }).await {
        room = room.min(for_work.bytes.unwrap_or(u64::MAX));
    }
    if length <= room {
        return Ok(());
    }
    let message = format!(
        "this member has room for a backup of {room} bytes, not of {length}; `coracle snapshot restore` needs no such room"
    );
    Err(Status::failure(507, None, message))
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = spawn_blocking(work).await.map_err(Status::internal)?;
    done.map_err(|error| Status::internal(format!("cannot store the backup: {error}")))
}
