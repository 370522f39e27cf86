//! Restores a cluster into a new data directory, or a claim or a namespace into a running cluster.
//!
//! A member completes the latter. The same client code serves the route, a host and the CLI, each
//! through its own [`Client`]. The CLI does not upload a backup, because that holds the keys of the
//! cluster which saved it, and may be far larger than the namespace.

mod claim;
pub(crate) mod cluster;
mod images;
mod namespace;
mod session;
mod undo;
mod upload;

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::ObjectKey;
use coracle_client::{JSON, encode};
pub use coracle_engine::recovery::namespace::current_node;
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use futures_util::future::BoxFuture;
use http::Method;
use serde_json::Value;
pub use tokio_util::sync::CancellationToken;

pub use self::claim::{
    Claim, Files, Import, Imported, SHORT_WAIT, Withdrawal, annotate, check_node, new_move_id,
    stays, until_volume,
};
pub use self::images::{ExportedImage, UploadedImage};
pub use self::namespace::{NamespaceRestore, check_is_complete};
pub use self::session::Session;
pub use self::undo::{KeptUndos, MemberUndo};

const MERGE: &str = "application/merge-patch+json";

/// Decides whether a wait is over, from the object or from its absence.
pub type IsOver<'a> = &'a mut (dyn FnMut(Option<&Value>) -> bool + Send);

/// A user's access to the cluster.
pub trait Client: Send + Sync {
    fn api(&self) -> coracle_client::Client;

    /// Follows an object of a built-in kind. Returns `false` if the timeout comes first.
    fn follow<'a>(
        &'a self,
        key: &'a ObjectKey,
        timeout: Duration,
        is_over: IsOver<'a>,
    ) -> BoxFuture<'a, ClusterResult<bool>>;

    /// Tells the user what takes its time.
    fn progress(&self, text: &str);
}

impl dyn Client + '_ {
    /// Sends a request with a JSON body unless that is null. `path` is not percent-encoded yet.
    async fn json(&self, method: Method, path: &str, body: &Value) -> ClusterResult<Value> {
        let media = if method == Method::PATCH { MERGE } else { JSON };
        self.api().json(method, &encode(path), media, body).await
    }

    async fn get(&self, path: &str) -> ClusterResult<Value> {
        self.api().get(&encode(path)).await
    }

    async fn find(&self, path: &str) -> ClusterResult<Option<Value>> {
        self.api().find(&encode(path)).await
    }

    async fn patch(&self, path: &str, patch: &Value) -> ClusterResult<()> {
        self.json(Method::PATCH, path, patch).await.map(drop)
    }
}

/// Returns whether the server has refused a request with this status code.
fn has_code(error: &Error, code: u16) -> bool {
    error.status().is_some_and(|status| status.code == code)
}

fn failed(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Failed, message)
}

/// Returns an error that says what could not be done, and keeps the kind and status of its cause.
fn because(cause: Error, message: impl Into<String>) -> Error {
    let status = cause.status().cloned();
    Error::new(cause.kind(), message)
        .about(status, None)
        .because(cause)
}

/// Reads up to `limit` bytes on another thread, and returns them with the reader.
pub async fn read_chunk(
    mut reader: Box<dyn Read + Send>,
    limit: u64,
) -> std::io::Result<(Bytes, Box<dyn Read + Send>)> {
    let reading = coracle_os::task::spawn_blocking(move || {
        let mut chunk = Vec::new();
        (&mut reader).take(limit).read_to_end(&mut chunk)?;
        Ok((chunk.into(), reader))
    });
    reading.await.map_err(std::io::Error::other)?
}
