//! The driver of [`Restores`].

use std::io::{self, Read};
use std::sync::Arc;

use axum::body::Body;
use coracle_api::{Reason, Status};
use coracle_backup::restore::{ExportedImage, read_chunk};
use coracle_engine::Requester;
use coracle_engine::member_controller::{RestoreCall, RestoreIo, Restores};
use coracle_member_handle::reconciler::Reconciler;
use coracle_node_driver::images::IMAGE_BYTES_MAX;
use coracle_peers::transfer::{self, blocking};
use coracle_routes::table::UPLOAD_PIECE_BYTES_MAX;
use coracle_routes::types::SnapshotRequest;
use coracle_store::Precondition;
use futures_util::future::BoxFuture;
use futures_util::stream;

use super::status_of;
use crate::http::{HttpServer, images};

/// The warnings of a call, or its failure.
type Outcome = Result<Vec<String>, Status>;

/// Completes restores until the member stops.
pub fn run(server: Arc<HttpServer>, reconciler: Reconciler) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let controller = Restores::new(server.api.data_plane.node.clone());
        let call = |call| Box::pin(carry_out(&server, call));
        reconciler.run(controller, stream::empty(), call).await;
    })
}

async fn carry_out(server: &HttpServer, call: RestoreCall) -> Outcome {
    match call {
        RestoreCall::Commit(transaction) => {
            let applied = server.replica.propose_with_retry(transaction).await?;
            applied.map_err(|refused| conflict(refused.to_string()))?;
            Ok(Vec::new())
        }
        RestoreCall::Request(request, along) => {
            let api = &*server.api;
            let reply = api.answer_from(api, *request, Requester::With(along), None, None, None);
            let failure = reply.await.into_response().failure();
            failure.map_or_else(|| Ok(Vec::new()), Err)
        }
        RestoreCall::RemoveUploads(ids) => {
            let removed = server.api.volumes().remove_uploads(ids).await;
            removed.map(|()| Vec::new()).map_err(Status::internal)
        }
        RestoreCall::Io(io, during) => {
            server.replica.read().await?;
            tokio::select! {
                biased;
                () = until_broken(server, &during) => Err(conflict("the restore has moved on")),
                outcome = Box::pin(do_io(server, io)) => outcome,
            }
        }
    }
}

async fn until_broken(server: &HttpServer, precondition: &Precondition) {
    let mut views = server.replica.views.clone();
    // This fails only if the member stops.
    let _ = views.wait_for(|view| !precondition.holds_in(view)).await;
}

async fn do_io(server: &HttpServer, io: RestoreIo) -> Outcome {
    tracing::debug!(?io, "restoring");
    let undos = server.undos().map_err(|error| status_of(&error))?;
    match io {
        RestoreIo::SaveUndo {
            namespace,
            name,
            images,
        } => {
            let request = SnapshotRequest {
                claims_of: Some(namespace),
                images: Some(images),
                ..SnapshotRequest::default()
            };
            let missing = undos.save(&name, request).await;
            let missing = missing.map_err(|error| status_of(&error))?;
            // A lost claim is often the reason for the restore, so it must not prevent it.
            let warning = |missing| format!("{name} lacks the {missing}");
            Ok(missing.iter().map(warning).collect())
        }
        RestoreIo::ImportImage { upload, name } => {
            let upload = undos.uploaded_image(upload);
            let opened = blocking(move || {
                let file = upload.open()?;
                Ok((file.metadata()?.len(), file))
            });
            let (length, file) = opened.await.map_err(Status::internal)?;
            let body = image_body(Box::new(file), length).await;
            import(server, &name, body.map_err(Status::internal)?).await
        }
        RestoreIo::CopyImage { from, to } => {
            let exported = server.saver().export_image(from).await;
            let body = match exported.map_err(Status::internal)? {
                None => return Ok(Vec::new()),
                Some(ExportedImage {
                    chunks,
                    is_container: true,
                }) => Body::from_stream(chunks),
                Some(ExportedImage { chunks, .. }) => {
                    let whole = transfer::collect(chunks, IMAGE_BYTES_MAX).await;
                    whole.map_err(Status::internal)?.into()
                }
            };
            import(server, &to, body).await.map(|_| Vec::new())
        }
        RestoreIo::Discard { upload, copy } => {
            let upload = undos.uploaded_image(upload);
            let removed = blocking(move || upload.remove()).await;
            removed.map_err(Status::internal)?;
            if let Some(copy) = copy
                && let Err(status) = server.image_remover(None).remove(&copy, None).await
                && status.code != 404
            {
                return Err(status);
            }
            Ok(Vec::new())
        }
    }
}

async fn import(server: &HttpServer, name: &str, body: Body) -> Outcome {
    let imported = images::import(server, name, body, None).await?;
    Ok(Vec::from_iter(imported.warning))
}

/// The import takes an archive of unknown size for a container image, so only those are streamed
/// that are too large for WebAssembly.
async fn image_body(bytes: Box<dyn Read + Send>, length: u64) -> io::Result<Body> {
    if length <= IMAGE_BYTES_MAX as u64 {
        let (whole, _) = read_chunk(bytes, length).await?;
        return Ok(whole.into());
    }
    Ok(streamed(bytes))
}

pub(super) fn streamed(bytes: Box<dyn Read + Send>) -> Body {
    let chunks = stream::try_unfold(bytes, |bytes| async move {
        let (chunk, rest) = read_chunk(bytes, UPLOAD_PIECE_BYTES_MAX as u64).await?;
        io::Result::Ok((!chunk.is_empty()).then_some((chunk, rest)))
    });
    Body::from_stream(chunks)
}

fn conflict(message: impl Into<String>) -> Status {
    Status::failure(409, Some(Reason::Conflict), message)
}
