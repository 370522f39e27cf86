//! Fetches images and volumes from the members on other machines.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::UserInfo;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;

use crate::Peers;
use crate::transfer::{self, Chunks, Remote, TransferError};

/// The maximum size of an error response to a transfer request.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// How long a responsive member may stall an image or volume transfer. It is long because Docker
/// prepares the whole archive before sending anything.
const TRANSFER_STALL: Duration = Duration::from_mins(10);

impl Remote for Peers {
    fn has(&self, node: &str) -> bool {
        self.remote_member(node).is_some()
    }

    fn is_unresponsive(&self, node: &str) -> bool {
        // This calls the inherent method, which takes precedence.
        self.is_unresponsive(node)
    }

    fn request(
        self: Arc<Self>,
        node: String,
        method: http::Method,
        path: String,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Chunks, TransferError>> {
        Box::pin(async move {
            let (network, member) = self
                .remote_member(&node)
                .ok_or(TransferError::UnknownNode)?;
            // Only a full member can tell whether a worker may have the files of another worker.
            let member = if network.is_worker() && !network.peer_table.is_full(member) {
                network.upstream().await?
            } else {
                member
            };
            let request = http::Request::builder().method(method).uri(path).body(());
            let (mut parts, ()) = request?.into_parts();
            let user = UserInfo::admin("system:coracle:transfers");
            let result = while_responsive(
                &self,
                &node,
                network.proxy_request(member, &user, &mut parts, body.into(), ()),
            )
            .await;
            let response = result?.map_err(TransferError::Proxy)?;
            let code = response.status();
            let chunks = stream::try_unfold(
                (response.into_body().into_data_stream(), self, node),
                |state| async move {
                    let (mut body, peers, node) = state;
                    let chunk = while_responsive(&peers, &node, body.try_next())
                        .await?
                        .map_err(std::io::Error::other)?;
                    Ok::<_, std::io::Error>(chunk.map(|chunk| (chunk, (body, peers, node))))
                },
            );
            if code.is_success() {
                return Ok(chunks.boxed());
            }
            let refusal = transfer::collect(chunks.boxed(), ERROR_BYTES_MAX).await?;
            let refusal: Value = serde_json::from_slice(&refusal).unwrap_or_default();
            Err(match refusal["message"].as_str() {
                Some(message) if code == http::StatusCode::NOT_FOUND => {
                    TransferError::NotFound(message.to_owned())
                }
                Some(message) => TransferError::Rejected(message.to_owned()),
                None => TransferError::UnexpectedStatus(code),
            })
        })
    }
}

/// Waits for one step of a transfer, failing if the peer goes silent. A sleeping machine does not
/// close its connections, so silence is the only sign of failure.
async fn while_responsive<T>(
    peers: &Peers,
    node: &str,
    step: impl Future<Output = T>,
) -> std::io::Result<T> {
    let mut step = std::pin::pin!(step);
    let began = tokio::time::Instant::now();
    while !peers.is_unresponsive(node) && began.elapsed() < TRANSFER_STALL {
        if let Ok(done) = tokio::time::timeout(Duration::from_secs(1), &mut step).await {
            return Ok(done);
        }
    }
    Err(std::io::Error::new(
        std::io::ErrorKind::TimedOut,
        "it does not answer",
    ))
}
