//! Admits each step of a build once it has a slot and memory, and reports what it waits for.

use std::fmt::Write as _;
use std::time::Duration;

use coracle_images::Image;
use coracle_os::watch;
use coracle_runtime::budget::{Budget, Guard, Ledger as _, Owner, TakeError};

use super::program_cache::{Delay, Entry};
use super::{Compiler, LARGE, READING_SLOTS};
use crate::compiler::error::{CompileError, MemoryShortage};
use crate::memory::Reservation;

/// How long creating a container waits for memory before it fails and the node retries.
pub(super) const MEMORY_WAIT: Duration = Duration::from_secs(30);
/// How long a container waits for a slot before its status names the queue.
const QUEUE_REPORTED_AFTER: Duration = Duration::from_secs(2);

/// One step in building a program.
#[derive(Clone, Copy)]
pub(super) struct Step<'a> {
    pub(super) queue: &'a Budget,
    pub(super) owner: &'a Owner,
    /// Determines the step's rank in the queue.
    pub(super) cost: u64,
    /// The memory that the step needs, in bytes.
    pub(super) memory: u64,
    /// The delay to report to waiting containers once memory is available.
    pub(super) delay: Option<Delay>,
}

/// Permission to run a step: a slot and a memory reservation.
pub(super) struct Admission {
    _slot: Guard,
    pub(super) memory: Reservation,
}

impl Compiler {
    /// Builds the status message for a container that is waiting for an image of `size` bytes.
    pub(crate) fn waiting_message(&self, name: &str, size: u64, delay: Delay) -> String {
        if let Delay::Memory { needed, free } = delay {
            return format!(
                "Waiting for memory to compile image {name:?}: {}",
                MemoryShortage { needed, free }
            );
        }
        if let Delay::Queued { cost } = delay {
            let queue = self.queue_for(cost).report().describe_queue();
            return format!("Image {name:?} is waiting for {queue}");
        }
        let megabytes = |bytes: u64| format!("{:.1} MB", bytes as f64 / 1e6);
        let mut message = format!(
            "Compiling image {name:?} ({}) to machine code",
            megabytes(size)
        );
        if let Some((size, took)) = *self.last_large.lock() {
            let _ = write!(
                message,
                "; an image of {} took {:.1} s on this node",
                megabytes(size),
                took.as_secs_f64()
            );
        }
        message
    }

    /// Waits until a step has both its memory and a slot. It never holds one while waiting for the
    /// other.
    pub(super) async fn admit(
        &self,
        step: Step<'_>,
        delay: &watch::Sender<Option<Delay>>,
    ) -> Result<Admission, CompileError> {
        let memory = &self.memory.compilations;
        loop {
            let on_wait = |free| {
                delay.send_modify(|delay| {
                    *delay = Some(Delay::Memory {
                        needed: step.memory,
                        free,
                    });
                });
            };
            memory.wait_for(step.memory, on_wait).await?;
            delay.send_replace(step.delay);
            let slot = wait_for_slot(step, delay).await?;
            // The memory may have been taken while this step was queued. If so, give up the slot
            // and start over.
            if let Some(reservation) = memory.try_reserve(step.memory) {
                return Ok(Admission {
                    _slot: slot,
                    memory: reservation,
                });
            }
        }
    }

    /// Admits a step whose delays no container reports.
    pub(super) async fn admit_unobserved(&self, step: Step<'_>) -> Result<Admission, CompileError> {
        let unobserved = watch::Sender::new(None);
        self.admit(step, &unobserved).await
    }

    pub(super) fn reading_step<'a>(&'a self, image: &Image, owner: &'a Owner) -> Step<'a> {
        Step {
            queue: &self.reading,
            owner,
            cost: image.size,
            memory: image.size,
            delay: None,
        }
    }

    pub(super) fn queue_for(&self, cost: u64) -> &Budget {
        if cost >= LARGE {
            &self.large
        } else {
            &self.small
        }
    }
}

/// Waits for a step's slot, and reports a queue that does not move at once.
async fn wait_for_slot(
    step: Step<'_>,
    delay: &watch::Sender<Option<Delay>>,
) -> Result<Guard, TakeError> {
    let mut taking = step.queue.take_by_cost(step.owner, 1, step.cost);
    if !taking.is_waiting() {
        return taking.await;
    }
    if let Ok(slot) = tokio::time::timeout(QUEUE_REPORTED_AFTER, &mut taking).await {
        return slot;
    }
    // Reading is quick, so only a compiler's queue is worth a message.
    if step.queue.report().resource == READING_SLOTS {
        return taking.await;
    }
    delay.send_replace(Some(Delay::Queued { cost: step.cost }));
    let slot = taking.await?;
    delay.send_replace(Some(Delay::Compiling));
    Ok(slot)
}

/// Reports each kind of delay when it begins. Returns only if memory is still short after
/// [`MEMORY_WAIT`].
pub(super) async fn follow_delays(entry: &Entry, on_delay: impl Fn(Delay)) -> MemoryShortage {
    let mut delays = entry.delay.subscribe();
    let mut reported = None;
    let mut deadline = None;
    loop {
        let delay = *delays.borrow_and_update();
        if let Some(delay) = delay {
            // Compare only the kind, because the amount of free memory changes with every
            // measurement.
            let kind = Some(std::mem::discriminant(&delay));
            if std::mem::replace(&mut reported, kind) != kind {
                on_delay(delay);
            }
        }
        // The entry holds the sender, so the channel stays open.
        let changed = delays.changed();
        if let Some(Delay::Memory { needed, free }) = delay {
            let deadline =
                *deadline.get_or_insert_with(|| tokio::time::Instant::now() + MEMORY_WAIT);
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return MemoryShortage { needed, free };
            }
        } else {
            let _ = changed.await;
        }
    }
}
