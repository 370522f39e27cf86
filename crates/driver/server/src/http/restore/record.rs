//! The routes through which a client asks for a restore, and follows it.

use std::fs::File;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::{Reason, Status};
use coracle_apiserver::store_quota;
use coracle_credentials::keyring::Credential;
use coracle_engine::member_controller::describe_progress;
use coracle_engine::recovery::namespace::record::{Phase, Restore};
use coracle_engine::recovery::namespace::requests::{
    ChangeRestore, RestoreRequest, is_supported, superseded,
};
use coracle_engine::recovery::namespace::upload_id;
use coracle_peers::transfer::blocking;
use coracle_routes::types::{
    RestoreState, RestoreStateParameters, RestoredImageParameters, UndoParameters,
};
use coracle_store::View;

use super::controller::streamed;
use super::status_of;
use crate::http::HttpServer;

/// How long a request waits for the state to change.
const STATE_WAIT: Duration = Duration::from_secs(5);

pub(in crate::http) async fn change(
    server: &HttpServer,
    client: Option<&Credential>,
    namespace: String,
    request: RestoreRequest,
) -> Result<(), Status> {
    // A cluster raises its level a moment after its last member has started.
    until(server, is_supported).await;
    let change = ChangeRestore {
        namespace,
        request,
        member: server.api.data_plane.node.clone(),
        quota: store_quota::of(&server.api.options, &server.replica.view()),
    };
    server.api.update(client, change).await
}

pub(in crate::http) async fn state(
    server: &HttpServer,
    wanted: RestoreStateParameters,
) -> Result<RestoreState, Status> {
    let RestoreStateParameters {
        namespace,
        id,
        seen,
    } = &wanted;
    // The client may have asked another member before.
    server.replica.read().await?;
    if let Some(seen) = seen {
        let has_news = |view: &View| {
            find(view, namespace, id).ok().is_none_or(|restore| {
                matches!(restore.phase, Phase::Uploading | Phase::Ended)
                    || describe_progress(view, &restore).unwrap_or_default() != *seen
            })
        };
        until(server, has_news).await;
    }
    let view = server.replica.view();
    let restore = find(&view, namespace, id)?;
    Ok(RestoreState {
        plan: restore.plan(&view).spec.clone(),
        progress: describe_progress(&view, &restore).unwrap_or_default(),
        restore,
    })
}

/// Waits a few seconds for a condition.
async fn until(server: &HttpServer, holds: impl Fn(&View) -> bool) {
    let observer = crate::http::observer(server);
    let waiting = observer.until(STATE_WAIT, |view| holds(view).then_some(()));
    // The caller looks at the state in any case.
    let _ = waiting.await;
}

fn find(view: &View, namespace: &str, id: &str) -> Result<Restore, Status> {
    match Restore::find(view, namespace) {
        Some(restore) if id.is_empty() || restore.id == id => Ok(restore),
        Some(_) => Err(superseded(namespace)),
        None => {
            let message = format!("the namespace {namespace} has no restore");
            Err(Status::failure(404, Some(Reason::NotFound), message))
        }
    }
}

pub(in crate::http) async fn upload_image(
    server: &HttpServer,
    place: RestoredImageParameters,
    piece: Bytes,
) -> Result<(), Status> {
    let (Some(part), Some(offset)) = (place.part, place.offset) else {
        return Err(Status::bad_request(
            "the query must have a part and an offset",
        ));
    };
    let restore = find(&server.replica.view(), &place.namespace, &place.id)?;
    if restore.phase != Phase::Uploading || restore.member != server.api.data_plane.node {
        let message = "the restore has ended, or another member works on it";
        return Err(Status::failure(409, None, message));
    }
    let undos = server.undos().map_err(|error| status_of(&error))?;
    let upload = undos.uploaded_image(upload_id(&restore.id, part as usize));
    let written = blocking(move || upload.write(offset, &piece)).await;
    written.map_err(|error| Status::internal(format!("cannot store the image: {error}")))
}

pub(in crate::http) async fn undo(
    server: &HttpServer,
    wanted: UndoParameters,
) -> Result<Body, Status> {
    let path = server
        .undos()
        .and_then(|undos| undos.path(&wanted.namespace, &wanted.name));
    let path = path.map_err(|error| status_of(&error))?;
    let file = blocking(move || File::open(path)).await;
    Ok(streamed(Box::new(file.map_err(Status::internal)?)))
}
