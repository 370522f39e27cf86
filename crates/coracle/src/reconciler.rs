//! The one loop of the controllers that need IO: the signer, volume folders, starts from zero, and the aggregator's checks and sweeps.
//!
//! They run on every member, with the watches and the queue of the leader's controllers. A key has one reconcile at a time.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::{GroupResource, Object, ObjectKey};
use coracle_base::Backoff;
use coracle_controllers::{Queue, Watch};
use coracle_network::Api;
use coracle_store::View;
use futures_util::stream::{FuturesUnordered, Stream};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::api_server::ApiServer;
use crate::metrics::Metrics;

/// How many keys of one controller are reconciled at one time.
const RUNNING_MAX: usize = 32;
/// The longest wait is short, because no watch tells when a disk works again.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), BACKOFF_MAX);
/// A key rests until its reconcile ends, which is sooner than this.
const WHILE_RUNNING: Duration = Duration::from_hours(24 * 365);

/// When a key is reconciled again, unless a watch asks for it earlier.
#[derive(Debug)]
pub(crate) enum Requeue {
    OnChange,
    After(Duration),
    /// After a back-off, because the reconcile failed.
    Retry,
}

/// The handles of a member that such a controller uses.
#[derive(Clone, Debug)]
pub(crate) struct Reconciler {
    pub(crate) views: watch::Receiver<View>,
    pub(crate) leads: watch::Receiver<bool>,
    pub(crate) api: Arc<dyn Api>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) shutdown: CancellationToken,
}

impl Reconciler {
    pub(crate) fn new(api: &ApiServer, metrics: &Arc<Metrics>) -> Self {
        let (views, leads, shutdown) =
            (api.replica.views.clone(), api.replica.leads.clone(), api.replica.shutdown.clone());
        Self { views, leads, api: Arc::clone(&api.data_plane.api), metrics: Arc::clone(metrics), shutdown }
    }

    /// The newest state of an object.
    pub(crate) fn object(&self, key: &ObjectKey) -> Option<Arc<Object>> {
        self.views.borrow().object(key).cloned()
    }

    /// Reconciles the keys of the watches and of `wanted` until the member stops. All keys come again when its leadership changes.
    pub(crate) async fn run<Reconciling: Future<Output = Requeue>>(
        &self,
        name: &'static str,
        watches: &[Watch],
        wanted: impl Stream<Item = ObjectKey>,
        reconcile: impl Fn(ObjectKey) -> Reconciling,
    ) {
        let (mut views, mut leads, mut wanted) = (self.views.clone(), self.leads.clone(), std::pin::pin!(wanted));
        let (mut queue, mut running, mut seen) = (Queue::default(), FuturesUnordered::new(), None);
        loop {
            let (view, now) = (views.borrow_and_update().clone(), self.api.now().mono);
            watches.iter().flat_map(|watch| watch.keys_after(&view, seen)).for_each(|key| queue.add((0, key)));
            let revision = *seen.insert(view.revision());
            drop(view);
            for slot in std::iter::from_fn(|| queue.pop(now)).take(RUNNING_MAX - running.len()).collect::<Vec<_>>() {
                queue.rest(slot.clone(), now + WHILE_RUNNING);
                let span = tracing::debug_span!("reconcile", controller = name, key = %slot.1);
                let reconciling = reconcile(slot.1.clone()).inspect(|requeue| tracing::debug!(?requeue, "reconciled"));
                running.push(reconciling.instrument(span).map(|requeue| (slot, requeue)));
            }
            self.metrics.queue(name, queue.statistics(0));
            let wait = queue.next_wakeup().filter(|_| running.len() < RUNNING_MAX).map(|at| at.saturating_since(now));
            let is_watched = |resource: &GroupResource| watches.iter().any(|watch| watch.on.includes(resource));
            let has_news = |view: &View| view.changed_after(revision).any(is_watched);
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                Some((slot, requeue)) = running.next() => {
                    let now = self.api.now().mono;
                    queue.rest(slot.clone(), now);
                    if !matches!(requeue, Requeue::Retry) {
                        queue.forget_failures(&slot);
                    }
                    match requeue {
                        Requeue::OnChange => {}
                        Requeue::After(time) => queue.add_at(slot, now + time),
                        Requeue::Retry => queue.add_after_failure(slot, BACKOFF, now),
                    }
                }
                Some(key) = wanted.next() => queue.add((0, key)),
                Ok(()) = leads.changed() => seen = None,
                true = async { views.wait_for(has_news).await.is_ok() }, if !watches.is_empty() => {}
                () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
