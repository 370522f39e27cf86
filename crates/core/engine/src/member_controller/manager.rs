//! The state machine that runs one [`MemberController`]: its watches, its queue, its backoff, and
//! the reconciles that are waiting for the driver.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::{ObjectKey, Request, Response, Revision};
use coracle_base::{Backoff, Instant, LookupMap};
use coracle_controllers::{Queue, QueueStatistics, Watch, Watched};
use coracle_store::View;
use tracing::Span;

use super::{Context, MemberController, Next, Requeue, Step, Then};

/// The maximum number of concurrent reconciles per controller.
pub(super) const RUNNING_MAX: usize = 32;
/// The maximum backoff is short, because no watch fires when a disk starts working again.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), BACKOFF_MAX);
/// How long a key is paused while its reconcile runs. This is effectively forever, and the end of
/// the reconcile lifts the pause.
const WHILE_RUNNING: Duration = Duration::from_hours(24 * 365);

/// The reason for a step.
#[derive(Debug)]
pub enum Input<CallResult> {
    /// The view or the member's leadership has changed, or a wakeup is due.
    Wake,
    /// Something other than a watch asks for a key.
    Wanted(ObjectKey),
    /// The result of a key's [`Job::Request`].
    Responded(ObjectKey, Response),
    /// The result of a key's [`Job::Call`].
    CallFinished(ObjectKey, CallResult),
}

/// Work for the driver.
#[derive(Debug)]
pub enum Job<Call> {
    /// A request to the member's own API server.
    Request(Box<Request>),
    /// The controller's own kind of IO.
    Call(Call),
}

/// A job for a key. The driver must return its result exactly once.
#[derive(Debug)]
pub struct Output<Call> {
    /// The key that is being reconciled. It gets no other job until this one has finished.
    pub key: ObjectKey,
    pub job: Job<Call>,
    /// The span of the reconcile.
    pub span: Span,
}

enum Waiting<C: MemberController> {
    Response(Then<C, Response>),
    CallResult(Then<C, C::CallResult>),
}

/// Runs a controller. All keys are reconciled again when the member's leadership changes.
pub struct MemberManager<C: MemberController> {
    controller: C,
    watches: Arc<[Watch]>,
    queue: Queue,
    /// The revision and the leadership of the last step.
    seen: Option<(Revision, bool)>,
    running: LookupMap<ObjectKey, (Span, Waiting<C>)>,
}

impl<C: MemberController> MemberManager<C> {
    /// A manager whose first step reconciles all watched objects.
    pub fn new(controller: C) -> Self {
        Self {
            controller,
            watches: C::watches().into(),
            queue: Queue::default(),
            seen: None,
            running: LookupMap::default(),
        }
    }

    /// Handles an input, and starts the reconciles that are due.
    ///
    /// # Panics
    ///
    /// Panics on a result that does not match a pending job of its key.
    pub fn step(
        &mut self,
        context: Context<'_>,
        input: Input<C::CallResult>,
    ) -> Vec<Output<C::Call>> {
        let mut outputs = Vec::new();
        match input {
            Input::Wake => {}
            Input::Wanted(key) => self.queue.add((0, key)),
            Input::Responded(key, response) => {
                let Some((span, Waiting::Response(then))) = self.running.remove(&key) else {
                    panic!("no request")
                };
                outputs.extend(self.advance(context, key, span, |controller, _| {
                    then(controller, context, response)
                }));
            }
            Input::CallFinished(key, result) => {
                let Some((span, Waiting::CallResult(then))) = self.running.remove(&key) else {
                    panic!("no call")
                };
                outputs.extend(self.advance(context, key, span, |controller, _| {
                    then(controller, context, result)
                }));
            }
        }
        let seen = self.seen.replace((context.view.revision(), context.leads));
        // After a change of leadership, drop the last revision so that the watches list every key.
        let seen = seen
            .filter(|(_, led)| *led == context.leads)
            .map(|(revision, _)| revision);
        for key in self
            .watches
            .iter()
            .flat_map(|watch| watch.keys_after(context.view, seen))
        {
            self.queue.add((0, key));
        }
        for _ in self.running.len()..RUNNING_MAX {
            let Some((_, key)) = self.queue.pop(context.now.mono) else {
                break;
            };
            // Pause the key so that it never has two reconciles at once.
            self.queue
                .rest((0, key.clone()), context.now.mono + WHILE_RUNNING);
            let span = tracing::debug_span!("reconcile", controller = C::NAME, %key);
            outputs.extend(self.advance(context, key, span, |controller, key| {
                controller.reconcile(context, key)
            }));
        }
        outputs
    }

    fn advance(
        &mut self,
        context: Context<'_>,
        key: ObjectKey,
        span: Span,
        step: impl FnOnce(&mut C, &ObjectKey) -> Step<C>,
    ) -> Option<Output<C::Call>> {
        let _entered = span.enter();
        let (job, waiting) = match step(&mut self.controller, &key).0 {
            Next::Request(request, then) => (Job::Request(request), Waiting::Response(then)),
            Next::Call(call, then) => (Job::Call(call), Waiting::CallResult(then)),
            Next::End(requeue) => {
                self.requeue(key, requeue, context.now.mono);
                return None;
            }
        };
        self.running.insert(key.clone(), (span.clone(), waiting));
        Some(Output {
            key,
            job,
            span: span.clone(),
        })
    }

    fn requeue(&mut self, key: ObjectKey, requeue: Requeue, now: Instant) {
        tracing::debug!(?requeue, "reconciled");
        let slot = (0, key);
        self.queue.rest(
            slot.clone(),
            if let Requeue::Paced { rest, .. } = requeue {
                now + rest
            } else {
                now
            },
        );
        if requeue != Requeue::Retry {
            self.queue.forget_failures(&slot);
        }
        match requeue {
            Requeue::OnChange => {}
            Requeue::After(after) | Requeue::Paced { after, .. } => {
                self.queue.add_at(slot, now + after);
            }
            Requeue::Retry => self.queue.add_after_failure(slot, BACKOFF, now),
        }
    }

    /// Returns the deadline for the next [`Input::Wake`].
    pub fn next_wakeup(&self) -> Option<Instant> {
        self.queue
            .next_wakeup()
            .filter(|_| self.running.len() < RUNNING_MAX)
    }

    /// Returns a predicate for views in which a watched resource has changed since the last step.
    pub fn change_filter(&self) -> impl Fn(&View) -> bool + Send + Sync + use<C> {
        let watches = Arc::clone(&self.watches);
        let (seen, _) = self.seen.unwrap_or_default();
        move |view| {
            watches.iter().any(|watch| match &watch.on {
                Watched::Resource(resource) => view.last_change(resource) > seen,
                Watched::Every => view.revision() > seen,
            })
        }
    }

    /// Returns the queue's metrics.
    pub fn statistics(&self) -> QueueStatistics {
        self.queue.statistics(0)
    }
}

impl<C: MemberController> fmt::Debug for MemberManager<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberManager")
            .field("name", &C::NAME)
            .field("queue", &self.queue)
            .finish_non_exhaustive()
    }
}
