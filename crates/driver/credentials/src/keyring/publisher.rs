//! The task that saves rotated keys and publishes this member's admin token to the other members.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::Status;
use coracle_engine::Published as _;
use coracle_engine::credentials::Keys as _;
use coracle_member_handle::replica::Replica;
use coracle_os::task::spawn_blocking;
use coracle_raft::MemberId;

use super::Keyring;

/// The delay before retrying after a failure to save the keys or publish the token.
const RETRY: Duration = Duration::from_secs(5);

/// Keeps a member's data directory and its published token up to date with its keyring.
#[derive(Debug)]
pub struct TokenPublisher {
    pub id: MemberId,
    pub keyring: Arc<Keyring>,
    pub replica: Arc<Replica>,
}

impl TokenPublisher {
    /// Runs until the member stops.
    pub async fn run(self) {
        let mut trust = self.keyring.subscribe();
        let mut has_failed = false;
        let keeping = async {
            loop {
                let failure = self.publish().await.err();
                // Warn only once per run of consecutive failures.
                if let Some(status) = failure.as_ref().filter(|_| !has_failed) {
                    tracing::warn!(
                        reason = status.message,
                        "this member's credentials are not saved or published yet"
                    );
                }
                has_failed = failure.is_some();
                tokio::select! {
                    biased;
                    _ = trust.changed() => {}
                    () = tokio::time::sleep(RETRY), if has_failed => {}
                }
            }
        };
        self.replica.shutdown.run_until_cancelled(keeping).await;
    }

    /// Saves rotated keys, then publishes this member's token to the other members.
    pub async fn publish(&self) -> Result<(), Status> {
        let trust = self.keyring.trust();
        if trust.identity.generation() > 0 {
            let keyring = Arc::clone(&self.keyring);
            let saved = spawn_blocking(move || keyring.save()).await;
            saved.map_err(Status::internal)?.map_err(Status::internal)?;
        }
        let publication = trust.token_publication(&self.replica.last_view(), self.id);
        let Some(transaction) = publication else {
            return Ok(());
        };
        self.replica
            .propose_with_retry(transaction)
            .await?
            .map(drop)
            .map_err(Status::internal)
    }
}
