//! Makes the changes to one plugin take turns within this process.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use coracle_api::ObjectKey;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A lock for each plugin that is being changed, by its Deployment.
#[derive(Debug, Default)]
pub(crate) struct Locks(Mutex<BTreeMap<ObjectKey, Weak<tokio::sync::Mutex<()>>>>);

impl Locks {
    /// Waits for the earlier changes to a plugin, in the order of their arrival.
    pub(super) async fn lock(&self, deployment: ObjectKey) -> OwnedMutexGuard<()> {
        self.of(deployment).lock_owned().await
    }

    fn of(&self, deployment: ObjectKey) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&deployment).and_then(Weak::upgrade);
        let lock = lock.unwrap_or_default();
        locks.insert(deployment, Arc::downgrade(&lock));
        lock
    }
}
