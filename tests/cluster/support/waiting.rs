//! Polls for conditions that have no notification.

use std::time::Duration;

/// The deadline against hangs, which nothing should reach even on a busy machine. It is below the
/// five minutes after which Kubernetes would replace the pod of a lost node.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(3);

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `look` returns a value, and fails after `limit`.
pub(crate) async fn eventually<T>(
    what: &str,
    limit: Duration,
    mut look: impl AsyncFnMut() -> Option<T>,
) -> T {
    let seen = async {
        loop {
            if let Some(seen) = look().await {
                return seen;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let seen = tokio::time::timeout(limit, seen).await;
    seen.unwrap_or_else(|_| panic!("it takes longer than {limit:?} until {what}"))
}
