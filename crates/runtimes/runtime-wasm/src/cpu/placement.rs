//! Where tasks run: either on the Wasm runtime's own threads, or inline on the caller's tokio
//! runtime and its clock.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{Rng, Timestamp};
use coracle_os::task::spawn_blocking_on;
use coracle_runtime::{FaultTarget, RuntimeHost, Sandbox};
use coracle_sandbox::attributes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;
use wasmtime_wasi::{HostMonotonicClock, HostWallClock, WasiCtxBuilder};

use crate::cpu::shuffle::Shuffle;
use crate::cpu::virtual_pod::VirtualPod;

/// The number of tasks at which the spawner first drops finished ones.
const PRUNE_THRESHOLD_MIN: usize = 256;

/// Spawns tasks on a tokio runtime. Tasks on the caller's runtime are tracked, because they must be
/// aborted while that runtime keeps running.
#[derive(Clone, Debug)]
pub(crate) struct Spawner {
    handle: Handle,
    spawned: Option<Arc<Mutex<Spawned>>>,
}

#[derive(Debug, Default)]
struct Spawned {
    tasks: Vec<AbortHandle>,
    prune_at: usize,
}

impl Spawner {
    /// Creates a spawner for a runtime whose shutdown cancels the tasks.
    pub(crate) fn on(handle: &Handle) -> Self {
        Self {
            handle: handle.clone(),
            spawned: None,
        }
    }

    /// Creates a spawner for a runtime that keeps running after [`Self::end`].
    pub(crate) fn beside(handle: Handle) -> Self {
        Self {
            handle,
            spawned: Some(Arc::default()),
        }
    }

    pub(crate) fn spawn<F>(&self, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        // tokio's task machinery is compiled once per future type, so box the future to share one
        // copy.
        self.spawn_boxed(Box::pin(task))
    }

    fn spawn_boxed<T: Send + 'static>(&self, task: BoxFuture<'static, T>) -> JoinHandle<T> {
        let task = self.handle.spawn(task);
        if let Some(spawned) = &self.spawned {
            let mut spawned = spawned.lock();
            // Prune only when the list has doubled, so that the amortized cost per spawn is
            // constant.
            if spawned.tasks.len() >= spawned.prune_at.max(PRUNE_THRESHOLD_MIN) {
                spawned.tasks.retain(|task| !task.is_finished());
                spawned.prune_at = spawned.tasks.len() * 2;
            }
            spawned.tasks.push(task.abort_handle());
        }
        task
    }

    /// Returns whether the calling task runs where this spawner's tasks do.
    pub(crate) fn is_current(&self) -> bool {
        Handle::try_current().is_ok_and(|current| current.id() == self.handle.id())
    }

    /// Runs `work` on this thread, but with this spawner's timers, sockets and tasks.
    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _entered = self.handle.enter();
        work()
    }

    pub(crate) fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        spawn_blocking_on(&self.handle, work);
    }

    /// Aborts the tasks that were spawned on the caller's runtime.
    pub(crate) fn end(&self) {
        let Some(spawned) = &self.spawned else { return };
        for task in spawned.lock().tasks.drain(..) {
            task.abort();
        }
    }
}

/// The clocks and the randomness of guests that run inline.
#[derive(Debug)]
pub(crate) struct Inline {
    origin: Instant,
    wall: Timestamp,
    rng: Mutex<Rng>,
    pub(crate) shuffles_guests: bool,
    pub(crate) cpu_speed: NonZeroU32,
}

impl Inline {
    pub(crate) fn new(wall: Timestamp, seed: u64) -> Self {
        Self {
            origin: Instant::now(),
            wall,
            rng: Mutex::new(Rng::seeded(seed)),
            shuffles_guests: false,
            cpu_speed: NonZeroU32::MIN,
        }
    }

    /// Creates the state for a new container of this pod.
    pub(crate) fn virtual_pod(&self, sandbox: &Sandbox, host: &Arc<dyn RuntimeHost>) -> VirtualPod {
        let target = FaultTarget::pod_in(&sandbox.namespace, &sandbox.name);
        let shuffle = self
            .shuffles_guests
            .then(|| Shuffle::new(self.rng.lock().fork()));
        VirtualPod::new(target, Arc::clone(host), shuffle, self.cpu_speed)
    }

    /// Returns the clock that dates a pod's files. Its guests read the same time.
    pub(crate) fn file_clock(
        &self,
        sandbox: &Sandbox,
        host: &Arc<dyn RuntimeHost>,
    ) -> Arc<dyn attributes::WallClock> {
        let target = FaultTarget::pod_in(&sandbox.namespace, &sandbox.name);
        let pod = VirtualPod::new(target, Arc::clone(host), None, self.cpu_speed);
        Arc::new(VirtualClock {
            origin: self.origin,
            wall: self.wall,
            pod: Some(Arc::new(pod)),
        })
    }

    /// Configures an instance with virtual clocks and seeded randomness. Its wall clock follows the
    /// faults of `pod`.
    pub(crate) fn configure(&self, builder: &mut WasiCtxBuilder, pod: Option<Arc<VirtualPod>>) {
        let mut rng = self.rng.lock().fork();
        // Unlike `StdRng` and `SmallRng`, this generator gives the same numbers on every platform
        // and in every release of rand.
        let mut generator = || Xoshiro256PlusPlus::seed_from_u64(rng.next_u64());
        let clock = VirtualClock {
            origin: self.origin,
            wall: self.wall,
            pod,
        };
        builder
            .wall_clock(clock.clone())
            .monotonic_clock(clock)
            .secure_random(generator())
            .insecure_random(generator());
        builder.insecure_random_seed(u128::from(rng.next_u64()));
    }
}

/// Exposes tokio's clock to guests.
#[derive(Clone, Debug)]
struct VirtualClock {
    origin: Instant,
    wall: Timestamp,
    pod: Option<Arc<VirtualPod>>,
}

impl HostWallClock for VirtualClock {
    fn resolution(&self) -> Duration {
        Duration::from_millis(1)
    }

    fn now(&self) -> Duration {
        let skew_millis = self.pod.as_ref().map_or(0, |pod| pod.clock_skew_millis());
        // WASI 0.1 can express no time before 1970, and none beyond 64 bits of nanoseconds.
        let nanos = HostMonotonicClock::now(self)
            .saturating_add_signed(skew_millis.saturating_mul(1_000_000));
        Duration::from_nanos(nanos)
    }
}

impl attributes::WallClock for VirtualClock {
    fn now(&self) -> Duration {
        HostWallClock::now(self)
    }
}

impl HostMonotonicClock for VirtualClock {
    fn resolution(&self) -> u64 {
        1_000_000
    }

    /// Counts from 1970, for the same reason as `wasi/clock.rs`.
    fn now(&self) -> u64 {
        let first_reading = u64::try_from(self.wall.as_nanos()).unwrap_or_default();
        let elapsed = u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX);
        first_reading.saturating_add(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use wasmtime_wasi::random::WasiRandomCtx;
    use wasmtime_wasi::{p2, p3};

    use super::*;

    type Draw = fn(&mut WasiRandomCtx, u64) -> wasmtime::Result<Vec<u8>>;

    /// The secure and the insecure bytes of WASI 0.2 and 0.3. WASI 0.1 uses the first of them.
    const SOURCES: [Draw; 4] = [
        p2::bindings::random::random::Host::get_random_bytes,
        p2::bindings::random::insecure::Host::get_insecure_random_bytes,
        p3::bindings::random::random::Host::get_random_bytes,
        p3::bindings::random::insecure::Host::get_insecure_random_bytes,
    ];
    const UUID_BYTES: usize = 16;

    /// Returns the first bytes that a new instance draws.
    fn draw(inline: &Inline, source: Draw, count: usize) -> Vec<u8> {
        let mut builder = WasiCtxBuilder::new();
        inline.configure(&mut builder, None);
        source(builder.build().random(), count as u64).unwrap()
    }

    #[test]
    fn ten_thousand_uuids_of_an_instance_are_distinct() {
        let inline = Inline::new(Timestamp::EPOCH, 1);
        for source in SOURCES {
            let bytes = draw(&inline, source, 10_000 * UUID_BYTES);
            let uuids: BTreeSet<&[u8]> = bytes.chunks(UUID_BYTES).collect();
            assert_eq!(uuids.len(), 10_000);
        }
    }

    #[test]
    fn the_random_bytes_depend_on_the_seed_and_differ_between_instances() {
        for source in SOURCES {
            let seeded = |seed| Inline::new(Timestamp::EPOCH, seed);
            let inline = seeded(1);
            let first = draw(&inline, source, UUID_BYTES);
            assert_eq!(first, draw(&seeded(1), source, UUID_BYTES));
            assert_ne!(first, draw(&seeded(2), source, UUID_BYTES));
            assert_ne!(first, draw(&inline, source, UUID_BYTES));
        }
    }
}
