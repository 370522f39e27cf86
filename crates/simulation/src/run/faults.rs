//! Injects and heals the faults of a run's plan.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use coracle_api::Request;
use coracle_member_handle::Error;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{Injected, Run, Schedule, broke_down};
use crate::application::workload;
use crate::disruption::Disruption;
use crate::plan::{Plan, PlannedFault};
use crate::problem::Problem;
use crate::timeline::Change;

/// The pause before a request is sent again to a cluster that other faults have made unavailable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Run<'_> {
    /// Each fault has a future of its own, so that one that is slow to heal does not delay others.
    pub(super) async fn inflict_all(&self, plan: &Plan, schedule: Schedule) -> Result<(), Problem> {
        let inflict = |planned| self.inflict(planned, schedule.origin).boxed_local();
        let mut pending: Vec<_> = plan.faults().iter().map(inflict).collect();
        // `try_join_all` keeps to the order of the plan only for a few futures.
        let all = poll_fn(|cx| {
            for mut fault in std::mem::take(&mut pending) {
                if fault.poll_unpin(cx)?.is_pending() {
                    pending.push(fault);
                }
            }
            if pending.is_empty() {
                Poll::Ready(Ok::<(), Error>(()))
            } else {
                Poll::Pending
            }
        });
        match timeout_at(schedule.deadline, all).await {
            Ok(result) => result.map_err(|error| broke_down(&error)),
            Err(_) => Err(broke_down(&"a fault does not heal")),
        }
    }

    async fn inflict(&self, planned: &PlannedFault, origin: Instant) -> Result<(), Error> {
        sleep_until(origin + planned.at).await;
        if planned.if_busiest.is_some() && planned.if_busiest != self.watcher.busiest() {
            return Ok(());
        }
        if let Some(trigger) = &planned.trigger
            && !self.watcher.wait_for(trigger.clone()).await
        {
            return Ok(());
        }
        let injected = Injected {
            planned: planned.clone(),
            at: origin.elapsed(),
        };
        self.shared.outcome.lock().injected.push(injected);
        let fault = &planned.fault;
        let change = || Change {
            moment: self.watcher.now(),
            fault: fault.clone(),
            is_healing: false,
        };
        self.record(change());
        self.watcher.note(fault);
        let end = Instant::now() + planned.duration;
        let until_healed = async {
            if !fault.is_momentary() {
                sleep_until(end).await;
                self.record(Change {
                    is_healing: true,
                    ..change()
                });
            }
        };

        if let Disruption::Fault(fault) = fault {
            let id = self.cluster.inject(fault.clone()).await?;
            until_healed.await;
            return self.cluster.heal(id).await;
        }
        let workloads = self.shared.outcome.lock().topology.workloads.clone();
        for request in workload::requests(fault, &workloads) {
            self.send(request).boxed_local().await?;
        }
        until_healed.await;
        match workload::healing_request(fault, &workloads) {
            Some(request) => self.send(request).boxed_local().await,
            None => Ok(()),
        }
    }

    async fn send(&self, request: Request) -> Result<(), Error> {
        while let Some(status) = self.cluster.request(request.clone()).await.failure() {
            match status.code {
                // An earlier fault has removed the pod, or a disruption budget protects it.
                404 | 429 if request.path.ends_with("/eviction") => break,
                // A member that has just rebooted may not know the workload yet.
                404 | 409 | 429 | 500.. => sleep(RETRY_INTERVAL).await,
                _ => return Err(status.into()),
            }
        }
        Ok(())
    }

    fn record(&self, change: Change) {
        self.shared.outcome.lock().timeline.changes.push(change);
    }
}
