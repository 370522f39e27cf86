//! Sends the files of a restore in pieces, each of which fits into one request.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use coracle_member_handle::ClusterResult;
use coracle_routes::table::{UPLOAD_PIECE_BYTES_MAX, UploadVolume};
use coracle_routes::types::UploadParameters;
use coracle_routes::{Operation, Payload};
use tokio::time::Instant;

use super::{Client, because, failed, read_chunk};

/// How often an upload reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Sends the archive of a claim to a node. Messages name `path` as its source.
pub(super) async fn upload_archive(
    client: &dyn Client,
    node: &str,
    id: &str,
    path: &Path,
    archive: Box<dyn Read + Send>,
) -> ClusterResult<()> {
    let place = |offset| UploadParameters {
        node: node.to_owned(),
        upload: id.to_owned(),
        offset: Some(offset),
    };
    let receiver = format!("node {node}");
    upload_pieces(client, UploadVolume, place, &receiver, path, archive).await
}

/// `place` returns the parameters of the piece at an offset.
pub(super) async fn upload_pieces<O: Operation<Request: Payload<Value = Bytes>>>(
    client: &dyn Client,
    operation: O,
    place: impl Fn(u64) -> O::Parameters,
    receiver: &str,
    path: &Path,
    mut bytes: Box<dyn Read + Send>,
) -> ClusterResult<()> {
    let mut offset = 0;
    let mut reported = Instant::now();
    loop {
        let read = read_chunk(bytes, UPLOAD_PIECE_BYTES_MAX as u64).await;
        let unusable = |error| failed(format!("{} cannot be used", path.display())).because(error);
        let (piece, rest) = read.map_err(unusable)?;
        if piece.is_empty() {
            return Ok(());
        }
        bytes = rest;
        let parameters = place(offset);
        if let Err(error) = client.api().call(operation, &parameters, &piece).await {
            return Err(because(
                error,
                format!("cannot upload the files to {receiver}"),
            ));
        }
        offset += piece.len() as u64;
        if reported.elapsed() >= PROGRESS_INTERVAL {
            client.progress(&format!("Sent {} MiB to {receiver}.", offset >> 20));
            reported = Instant::now();
        }
    }
}
