//! The limits and usage of one container: CPU time, memory, instructions.
//!
//! All instances of a container draw on the same account, whether that is a command's single
//! instance or a service's one per request.

mod quota;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coracle_runtime::budget::{Bucket, Owner};
use coracle_runtime::{Gate, Limits, MemoryLimitError, Usage};
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use self::quota::Quota;
use crate::cpu::priority;
use crate::cpu::slices::Slicing;
use crate::cpu::virtual_core::{SLICE_FUEL_MAX, core_time};
use crate::cpu::virtual_pod::VirtualPod;
use crate::memory::{MemoryAccount, NodeMemory, PodMemory};

/// The period over which CPU and fuel quotas are enforced. It is short enough that a throttled
/// service responds evenly, and long enough that an epoch tick is a small part of it.
const PERIOD: Duration = Duration::from_millis(50);
/// The maximum number of instructions between updates of a guest's fuel count. A fuel rate can
/// require a shorter interval.
const FUEL_INTERVAL_MAX: u64 = 10_000_000;
/// The minimum number of instructions between updates. Below this, a guest would do little but
/// count.
const FUEL_INTERVAL_MIN: u64 = 10_000;
/// The nanoseconds of CPU time per second that one millicore allows.
const NANOS_PER_MILLI: u64 = 1_000_000;
/// The minimum time between two reports of a container's traps. This is the sustained rate at which
/// a node records a pod's Events, so more reports would crowd out the pod's other Events.
const TRAP_REPORT_INTERVAL: Duration = Duration::from_mins(5);

/// The limits that the containers of one pod share.
#[derive(Debug, Default)]
pub(crate) struct PodAccount {
    cpu: Arc<Quota>,
    memory: Arc<PodMemory>,
}

impl PodAccount {
    pub(crate) fn new(owner: Owner) -> Self {
        Self {
            cpu: Arc::default(),
            memory: Arc::new(PodMemory::new(owner)),
        }
    }

    pub(crate) fn owner(&self) -> &Owner {
        &self.memory.owner
    }
}

/// The account of one container.
#[derive(Debug)]
pub(crate) struct Account {
    cpu_nanos: AtomicU64,
    cpu: Quota,
    pod_cpu: Arc<Quota>,
    pub(crate) memory: Arc<MemoryAccount>,
    /// Whether the container asks for instructions to be counted.
    pub(crate) metered: bool,
    /// Whether its guests call functions of the host program that may block their thread.
    pub(crate) may_block: bool,
    /// The size in bytes beyond which no linear memory of an instance may grow.
    pub(crate) instance_memory_max: Option<u64>,
    /// How many of its instances may fill their table of tasks and streams before they are charged.
    pub(crate) full_tables: AtomicU64,
    /// Whether time slices are measured in instructions.
    pub(crate) by_fuel: bool,
    /// Holds back the container's guests between two slices while a backup has paused them.
    pub(crate) gate: Arc<Gate>,
    /// `None` unless time is virtual.
    pub(crate) virtual_pod: Option<Arc<VirtualPod>>,
    /// The number of instructions between updates of an instance's fuel count. With a fuel rate,
    /// this is a fraction of one period's allowance.
    pub(crate) fuel_interval: u64,
    fuel_used: AtomicU64,
    fuel_total: Option<u64>,
    fuel: Option<Mutex<Bucket>>,
    /// The niceness of the threads on which the container's instances spin.
    pub(crate) niceness: AtomicI32,
    /// The container's CPU request, in millicores.
    pub(crate) weight: AtomicU64,
    requests: AtomicU64,
    traps: AtomicU64,
    /// Has a token for each instance of an HTTP service that is not idle. An instance may go on
    /// working after its last response.
    pub(crate) busy_instances: TaskTracker,
    /// When the node was last told of a trap.
    trap_reported_at: Mutex<Option<Instant>>,
    /// Whether a trap in the guest's own code is among those counted.
    pub(crate) has_own_trap: AtomicBool,
    /// How far the guests' monotonic clocks are ahead of the system's time, in nanoseconds.
    pub(crate) clock_lead: AtomicU64,
}

impl Account {
    pub(crate) fn new(
        limits: &Limits,
        pod: &PodAccount,
        node: &Arc<NodeMemory>,
        slicing: &Slicing,
    ) -> Self {
        let now = slicing.now();
        let by_fuel = slicing.is_by_fuel();
        let bucket = |per_second| Mutex::new(Bucket::new(per_second, PERIOD, now));
        // Update the count after 1/200 of a second's fuel, which is ten times per period.
        let often = (limits.fuel_per_second.unwrap_or(u64::MAX) / 200)
            .clamp(FUEL_INTERVAL_MIN, FUEL_INTERVAL_MAX);
        let account = Self {
            cpu_nanos: AtomicU64::new(0),
            cpu: Quota::default(),
            pod_cpu: Arc::clone(&pod.cpu),
            memory: Arc::new(MemoryAccount::in_pod(
                limits,
                Arc::clone(&pod.memory),
                Arc::clone(node),
            )),
            metered: limits.fuel.is_some() || limits.fuel_per_second.is_some(),
            may_block: false,
            instance_memory_max: None,
            full_tables: AtomicU64::new(0),
            by_fuel,
            gate: Arc::default(),
            virtual_pod: None,
            fuel_interval: if by_fuel { SLICE_FUEL_MAX } else { often },
            fuel_used: AtomicU64::new(0),
            fuel_total: limits.fuel,
            fuel: limits
                .fuel_per_second
                .map(|per_second| bucket(per_second.max(1))),
            niceness: AtomicI32::default(),
            weight: AtomicU64::default(),
            requests: AtomicU64::default(),
            traps: AtomicU64::default(),
            busy_instances: TaskTracker::new(),
            trap_reported_at: Mutex::default(),
            has_own_trap: AtomicBool::new(false),
            clock_lead: AtomicU64::new(0),
        };
        account.set_cpu(limits, now);
        account
    }

    /// Subjects the container's guests to the faults and the shuffling of virtual time.
    pub(crate) fn run_in(&mut self, pod: VirtualPod) {
        self.fuel_interval = pod.fuel_interval();
        self.virtual_pod = Some(Arc::new(pod));
    }

    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an instance that failed in a request or a call. Returns whether the node should be
    /// told of this one.
    pub(crate) fn count_trap(&self, now: Instant) -> bool {
        self.traps.fetch_add(1, Ordering::Relaxed);
        let mut reported_at = self.trap_reported_at.lock();
        let is_due = !is_recent(*reported_at, now);
        if is_due {
            *reported_at = Some(now);
        }
        is_due
    }

    pub(crate) fn count_unreported_trap(&self) {
        self.traps.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns whether the node was told of a trap recently.
    pub(crate) fn has_reported_trap(&self, now: Instant) -> bool {
        is_recent(*self.trap_reported_at.lock(), now)
    }

    /// Changes the CPU and memory limits of the container and its pod. A memory limit below current
    /// usage is rejected, and then nothing changes.
    pub(crate) fn resize(&self, limits: &Limits, now: Instant) -> Result<(), MemoryLimitError> {
        self.memory.resize(limits)?;
        self.set_cpu(limits, now);
        Ok(())
    }

    fn set_cpu(&self, limits: &Limits, now: Instant) {
        self.cpu.set(limits.cpu_millis, now);
        self.pod_cpu.set(limits.shared.cpu_millis, now);
        self.niceness.store(
            priority::while_spinning(limits.cpu_weight),
            Ordering::Relaxed,
        );
        self.weight
            .store(priority::weight(limits.cpu_weight), Ordering::Relaxed);
    }

    fn buckets(&self) -> impl Iterator<Item = &Mutex<Bucket>> {
        [self.cpu.bucket(), self.pod_cpu.bucket(), self.fuel.as_ref()]
            .into_iter()
            .flatten()
    }

    /// Returns whether any CPU or fuel quota can throttle the container.
    pub(crate) fn has_quota(&self) -> bool {
        self.buckets().next().is_some()
    }

    /// Returns how long the container's instances must pause, or `None` if they may run now.
    pub(crate) fn pause(&self, now: Instant) -> Option<Duration> {
        self.buckets()
            .filter_map(|bucket| bucket.lock().pause(now))
            .max()
    }

    /// Charges CPU time to the container and its pod.
    pub(crate) fn charge_cpu(&self, nanos: u64) {
        self.cpu_nanos.fetch_add(nanos, Ordering::Relaxed);
        spend(self.cpu.bucket(), nanos);
        spend(self.pod_cpu.bucket(), nanos);
    }

    /// Returns whether the container's instances consume fuel.
    pub(crate) fn consumes_fuel(&self) -> bool {
        self.metered || self.by_fuel
    }

    /// Returns the virtual time that the container takes for `fuel` instructions.
    pub(crate) fn virtual_time(&self, fuel: u64) -> Duration {
        let pod = self.virtual_pod.as_ref();
        core_time(fuel) / pod.map_or(1, |pod| pod.cpu_speed.get())
    }

    /// Charges a full fuel interval, and returns the virtual time that it takes.
    pub(crate) fn charge_slice(&self) -> Duration {
        let took = self.virtual_time(self.fuel_interval);
        self.charge_cpu(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        spend(self.fuel.as_ref(), self.fuel_interval);
        took
    }

    /// Charges instructions, and returns how many the container has left.
    pub(crate) fn charge_fuel(&self, units: u64) -> Result<u64, FuelExhausted> {
        let used = self
            .fuel_used
            .fetch_add(units, Ordering::Relaxed)
            .saturating_add(units);
        // With fuel-based slices, `charge_slice` has already spent the full slices.
        spend(
            self.fuel.as_ref(),
            if self.by_fuel {
                units % self.fuel_interval
            } else {
                units
            },
        );
        match self.fuel_total {
            None => Ok(u64::MAX),
            Some(total) if used < total => Ok(total - used),
            Some(total) => Err(FuelExhausted { total }),
        }
    }

    /// The container's CPU time so far, in nanoseconds.
    pub(crate) fn cpu_nanos(&self) -> u64 {
        self.cpu_nanos.load(Ordering::Relaxed)
    }

    pub(crate) fn usage(&self) -> Usage {
        Usage {
            cpu_nanos: self.cpu_nanos(),
            memory_bytes: self.memory.used(),
            requests: Some(self.requests.load(Ordering::Relaxed)),
            traps: Some(self.traps.load(Ordering::Relaxed)),
            fuel: self.metered.then(|| self.fuel_used.load(Ordering::Relaxed)),
            ..Usage::default()
        }
    }
}

fn is_recent(trap_report: Option<Instant>, now: Instant) -> bool {
    trap_report.is_some_and(|at| now.saturating_duration_since(at) < TRAP_REPORT_INTERVAL)
}

fn spend(bucket: Option<&Mutex<Bucket>>, units: u64) {
    if let Some(bucket) = bucket {
        bucket.lock().spend(units);
    }
}

/// A container has used up its lifetime allowance of fuel.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("all {total} units of fuel are used")]
pub(crate) struct FuelExhausted {
    /// The allowance in units of fuel.
    pub(crate) total: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_throttled_for_cpu_that_its_sibling_used_in_their_resized_pod() {
        let pod = PodAccount::default();
        let node = Arc::new(NodeMemory::new(0));
        let now = Instant::now();
        let mut limits = Limits::default();
        let [first, second] = [(); 2].map(|()| Account::new(&limits, &pod, &node, &Slicing::Fuel));
        assert!(!second.has_quota());
        limits.shared.cpu_millis = Some(100);
        first.resize(&limits, now).unwrap();
        first.charge_cpu(15 * NANOS_PER_MILLI);
        assert_eq!(second.pause(now), Some(Duration::from_millis(125)));
        limits.shared.cpu_millis = Some(1_000);
        first.resize(&limits, now).unwrap();
        assert_eq!(second.pause(now), Some(Duration::from_millis(35)));
    }
}
