//! The driver for controllers that need I/O: the signer, volumes, image copies, scale from zero,
//! and the aggregator's checks and sweeps.
//!
//! A [`MemberManager`] makes the decisions for each controller. This loop feeds it views and the
//! time, and runs its jobs.

use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_engine::member_controller::{
    Context, Input, Job, MemberController, MemberManager, Output,
};
use coracle_network::Api;
use coracle_os::watch;
use coracle_store::View;
use futures_util::future::Either;
use futures_util::stream::{FuturesUnordered, Stream};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::metrics::Metrics;
use crate::replica::Replica;

/// The member's handles that a controller with I/O needs.
#[derive(Debug)]
pub struct Reconciler {
    views: watch::Receiver<View>,
    leads: watch::Receiver<bool>,
    api: Arc<dyn Api>,
    metrics: Arc<Metrics>,
    shutdown: CancellationToken,
}

impl Reconciler {
    pub fn new(replica: &Replica, api: Arc<dyn Api>, metrics: &Arc<Metrics>) -> Self {
        let views = replica.views.clone();
        let leads = replica.leads.clone();
        let shutdown = replica.shutdown.clone();
        Self {
            views,
            leads,
            api,
            metrics: Arc::clone(metrics),
            shutdown,
        }
    }

    /// Gives the controller the stored state while a starting member cannot find a majority. The
    /// controller must be safe with an outdated view.
    #[must_use]
    pub fn with_local_views(mut self, replica: &Replica) -> Self {
        self.views = replica.local_views.clone();
        self
    }

    /// Runs a controller until the member stops. `wanted` yields keys to reconcile that no watch
    /// provides, and `call` performs the controller's I/O.
    pub async fn run<C: MemberController, Calling: Future<Output = C::CallResult>>(
        self,
        controller: C,
        wanted: impl Stream<Item = ObjectKey>,
        call: impl Fn(C::Call) -> Calling,
    ) {
        let Self {
            mut views,
            mut leads,
            api,
            metrics,
            shutdown,
        } = self;
        let mut manager = MemberManager::new(controller);
        let mut jobs = FuturesUnordered::new();
        let mut wanted = std::pin::pin!(wanted);
        let mut input = Input::Wake;
        let is_watching = !C::watches().is_empty();
        loop {
            let view = views.borrow_and_update().clone();
            let now = api.now();
            let context = Context {
                view: &view,
                now,
                leads: *leads.borrow_and_update(),
            };
            for Output { key, job, span } in manager.step(context, input) {
                let doing = match job {
                    Job::Request(request) => {
                        Either::Left(api.respond(*request).map(|to| Input::Responded(key, to)))
                    }
                    Job::Call(arguments) => Either::Right(
                        call(arguments).map(|response| Input::CallFinished(key, response)),
                    ),
                };
                jobs.push(doing.instrument(span));
            }
            // Do not keep an old revision of the state alive while waiting.
            drop(view);
            metrics.queue(C::NAME, manager.statistics());
            let wait = manager
                .next_wakeup()
                .map(|at| at.saturating_since(now.mono));
            let has_changes = manager.change_filter();
            input = tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                Some(result) = jobs.next() => result,
                Some(key) = wanted.next() => Input::Wanted(key),
                Ok(()) = leads.changed() => Input::Wake,
                Ok(()) = views.wake_when(has_changes), if is_watching => Input::Wake,
                () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => Input::Wake,
            };
        }
    }
}
