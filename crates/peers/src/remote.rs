//! Fetches images and volumes from the members on other machines.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::UserInfo;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;

use crate::Peers;
use crate::transfer::{self, Chunks, Remote};

/// The maximum size of an error response to a transfer request.
const REFUSAL_BYTES_MAX: usize = 64 << 10;
/// How long a responsive member may stall an image or volume transfer. It is long because Docker
/// prepares the whole archive before sending anything.
const TRANSFER_STALL: Duration = Duration::from_mins(10);

impl Remote for Peers {
    fn has(&self, node: &str) -> bool {
        self.elsewhere(node).is_some()
    }

    fn is_away(&self, node: &str) -> bool {
        self.is_silent(node)
    }

    fn ask(
        self: Arc<Self>,
        node: String,
        (method, path, body): (http::Method, String, Bytes),
    ) -> BoxFuture<'static, Result<Chunks, String>> {
        Box::pin(async move {
            let (network, member) = self
                .elsewhere(&node)
                .ok_or("it is no member of the cluster")?;
            // Only a full member can tell whether a worker may have the files of another worker.
            let member = if network.is_worker() && !network.roster.is_full(member) {
                network.upstream().await?
            } else {
                member
            };
            let request = http::Request::builder().method(method).uri(path).body(());
            let (mut parts, ()) = request.map_err(|error| error.to_string())?.into_parts();
            let user = UserInfo::admin("system:coracle:transfers");
            let asked = while_heard(
                &self,
                &node,
                network.pass_on(member, &user, &mut parts, body.into(), ()),
            )
            .await;
            let response = asked
                .map_err(|error| error.to_string())?
                .map_err(|status| status.message)?;
            let code = response.status();
            let chunks = stream::try_unfold(
                (response.into_body().into_data_stream(), self, node),
                |state| async move {
                    let (mut body, peers, node) = state;
                    let chunk = while_heard(&peers, &node, body.try_next())
                        .await?
                        .map_err(std::io::Error::other)?;
                    Ok::<_, std::io::Error>(chunk.map(|chunk| (chunk, (body, peers, node))))
                },
            );
            if code.is_success() {
                return Ok(chunks.boxed());
            }
            let refusal = transfer::whole(chunks.boxed(), REFUSAL_BYTES_MAX).await?;
            let refusal: Value = serde_json::from_slice(&refusal).unwrap_or_default();
            Err(refusal["message"]
                .as_str()
                .map_or_else(|| format!("it answers {code}"), str::to_owned))
        })
    }
}

/// Waits for one step of a transfer, failing if the peer goes silent. A sleeping machine does not
/// close its connections, so silence is the only sign of failure.
async fn while_heard<T>(
    peers: &Peers,
    node: &str,
    step: impl Future<Output = T>,
) -> std::io::Result<T> {
    let mut step = std::pin::pin!(step);
    let began = tokio::time::Instant::now();
    while !peers.is_silent(node) && began.elapsed() < TRANSFER_STALL {
        if let Ok(done) = tokio::time::timeout(Duration::from_secs(1), &mut step).await {
            return Ok(done);
        }
    }
    Err(std::io::Error::new(
        std::io::ErrorKind::TimedOut,
        "it does not answer",
    ))
}
