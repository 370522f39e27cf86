//! Injects and heals the faults of a run's plan.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use coracle_api::Request;
use coracle_base::Rng;
use coracle_member_handle::Error;
use coracle_runtime::FaultId;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, maybe_done};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::{Injected, Run, Schedule, broke_down};
use crate::application::workload;
use crate::disruption::Disruption;
use crate::plan::{Plan, PlannedFault};
use crate::problem::Problem;
use crate::timeline::Change;

/// The pause before a request is sent again to a cluster that other faults have made unavailable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of pods, or pairs of them, that one fault of a plan applies to at a time.
const PODS_MAX: usize = 128;

/// A fault on particular pods that has not been healed.
struct Active {
    fault: Disruption,
    /// `None` for a change through the API.
    id: Option<FaultId>,
}

impl Run<'_> {
    /// Inflicts the faults that come after time zero.
    pub(super) async fn inflict_plan(
        &self,
        plan: &Plan,
        schedule: Schedule,
    ) -> Result<(), Problem> {
        let faults = &plan.faults()[plan.at_startup().len()..];
        let ended = timeout_at(schedule.deadline, self.inflict_all(faults, schedule.origin)).await;
        ended.unwrap_or_else(|_| Err(broke_down(&"a fault does not heal")))
    }

    /// Each fault has a future of its own, so that one that is slow to heal does not delay others.
    pub(super) async fn inflict_all(
        &self,
        faults: &[PlannedFault],
        origin: Instant,
    ) -> Result<(), Problem> {
        // Each poll visits all pending futures, so a fault gets its own only when its time has come.
        let pending = RefCell::new(Vec::<LocalBoxFuture<'_, Result<(), Error>>>::new());
        let begin_all = async {
            for planned in faults {
                if Instant::now() < origin + planned.at {
                    tokio::select! {
                        biased;
                        () = self.until_needless(planned) => break,
                        () = sleep_until(origin + planned.at) => {}
                    }
                }
                let fault = self.inflict(planned, origin).boxed_local();
                pending.borrow_mut().push(fault);
            }
        };
        let mut begin_all = pin!(maybe_done(begin_all));
        // `try_join_all` keeps to the order of the plan only for a few futures.
        let all = poll_fn(|cx| {
            let have_all_begun = begin_all.poll_unpin(cx).is_ready();
            for mut fault in pending.take() {
                if fault.poll_unpin(cx)?.is_pending() {
                    pending.borrow_mut().push(fault);
                }
            }
            if have_all_begun && pending.borrow().is_empty() {
                Poll::Ready(Ok::<(), Error>(()))
            } else {
                Poll::Pending
            }
        });
        all.await.map_err(|error| broke_down(&error))
    }

    /// Completes if a fault is part of a plan's extension, and the checks are over.
    async fn until_needless(&self, planned: &PlannedFault) {
        if self.scenario.options.allows_extension() && planned.at >= self.task.window {
            self.checks_over.cancelled().await;
        } else {
            std::future::pending::<()>().await;
        }
    }

    /// Records that a fault is healed at `end` already, which counts from time zero.
    fn cut_short(&self, planned: &PlannedFault, end: Duration) {
        for one in &mut self.shared.outcome.lock().injected {
            if one.planned == *planned {
                one.actual.duration = end.saturating_sub(one.actual.at);
            }
        }
    }

    async fn inflict(&self, planned: &PlannedFault, origin: Instant) -> Result<(), Error> {
        let picked = tokio::select! {
            biased;
            () = self.until_needless(planned) => None,
            picked = self.until_due(planned) => picked,
        };
        let Some(picked) = picked else {
            return Ok(());
        };
        let end = Instant::now() + planned.duration;
        // A fault on a workload follows its pods as they come and go.
        let follows = planned.fault.names_workload();
        let is_excessive = |fault: &Disruption| {
            follows
                && self
                    .watcher
                    .with_roster(|roster| roster.is_excessive(fault))
        };
        let mut active: Vec<Active> = Vec::new();
        loop {
            let pods_changed = self.watcher.next_start_or_exit();
            let mut due = self.watcher.with_roster(|roster| roster.expand(&picked));
            // A pod that has stopped may restart, so it keeps its fault while there is room.
            let is_full = active.len() == PODS_MAX;
            let is_over = |one: &mut Active| {
                is_excessive(&one.fault) || (is_full && !due.contains(&one.fault))
            };
            for over in active.extract_if(.., is_over) {
                self.heal(over).await?;
            }

            due.retain(|fault| {
                !is_excessive(fault) && active.iter().all(|one| one.fault != *fault)
            });
            due.truncate(PODS_MAX - active.len());
            for fault in due {
                let actual = PlannedFault {
                    fault,
                    at: if planned.is_at_startup {
                        Duration::ZERO
                    } else {
                        origin.elapsed()
                    },
                    trigger: None,
                    duration: end.saturating_duration_since(Instant::now()),
                    ..planned.clone()
                };
                active.push(
                    self.inject(Injected {
                        planned: planned.clone(),
                        actual,
                    })
                    .await?,
                );
            }
            if picked.is_momentary() {
                break;
            }
            tokio::select! {
                biased;
                () = sleep_until(end) => break,
                () = self.until_needless(planned) => {
                    self.cut_short(planned, origin.elapsed());
                    break;
                }
                () = pods_changed, if follows => {}
            }
        }
        for over in active {
            self.heal(over).await?;
        }
        Ok(())
    }

    /// Waits for a fault's calls, and picks its pods. Returns `None` if it is skipped.
    async fn until_due(&self, planned: &PlannedFault) -> Option<Disruption> {
        let watcher = &self.watcher;
        let mut preferred = None;
        if let Some(expected) = &planned.if_busiest {
            let busiest = watcher.busiest()?;
            if !watcher.with_roster(|roster| roster.covers(expected, &busiest)) {
                return None;
            }
            preferred = Some(busiest);
        }
        if let Some(trigger) = &planned.trigger {
            let fired = watcher.wait_for(match &preferred {
                Some(busiest) if planned.if_busiest.as_ref() == Some(&trigger.pod) => {
                    trigger.of_pod(busiest)
                }
                _ => trigger.clone(),
            });
            let caller = if planned.is_at_startup {
                fired.await
            } else {
                timeout(trigger.wait(planned.at, self.task.window), fired)
                    .await
                    .ok()?
            };
            preferred.get_or_insert(caller?);
        }
        // The faults of one incident have the same time, and so pick the same pod. The choice does
        // not depend on the rest of the plan, which shrinking removes.
        let rng = Rng::seeded(self.task.seed ^ planned.at.as_nanos() as u64);
        watcher.with_roster(|roster| roster.pick(&planned.fault, preferred.as_ref(), rng))
    }

    async fn inject(&self, injected: Injected) -> Result<Active, Error> {
        let fault = injected.actual.fault.clone();
        self.shared.outcome.lock().injected.push(injected);
        self.record(Change {
            moment: self.watcher.now(),
            fault: fault.clone(),
            is_healing: false,
        });
        let workloads = self.shared.outcome.lock().topology.workloads.clone();
        self.watcher
            .note(&fault, workload::changed(&fault, &workloads));
        for request in workload::requests(&fault, &workloads) {
            self.send(request).boxed_local().await?;
        }
        let id = match &fault {
            Disruption::Fault(fault) => Some(self.cluster.inject(fault.clone()).await?),
            _ => None,
        };
        Ok(Active { fault, id })
    }

    async fn heal(&self, Active { fault, id }: Active) -> Result<(), Error> {
        let request =
            workload::healing_request(&fault, &self.shared.outcome.lock().topology.workloads);
        if !fault.is_momentary() {
            self.record(Change {
                moment: self.watcher.now(),
                fault,
                is_healing: true,
            });
        }
        if let Some(id) = id {
            self.cluster.heal(id).await?;
        }
        if let Some(request) = request {
            self.send(request).boxed_local().await?;
        }
        Ok(())
    }

    async fn send(&self, request: Request) -> Result<(), Error> {
        loop {
            // Each attempt may go to another member.
            let server = self.cluster.server();
            let Some(status) = server.api.respond(request.clone()).await.failure() else {
                break;
            };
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
