//! Polls for conditions that have no notification.

use std::time::Duration;

/// The polling interval.
const LOOK: Duration = Duration::from_millis(20);

/// Polls until `look` returns a value, and fails after `patience`.
pub(crate) async fn at_last<T>(
    what: &str,
    patience: Duration,
    mut look: impl AsyncFnMut() -> Option<T>,
) -> T {
    let seen = async {
        loop {
            if let Some(seen) = look().await {
                return seen;
            }
            tokio::time::sleep(LOOK).await;
        }
    };
    let seen = tokio::time::timeout(patience, seen).await;
    seen.unwrap_or_else(|_| panic!("it takes longer than {patience:?} until {what}"))
}
