//! What the guests of a runtime share under real time: the thread that advances wasmtime's epoch,
//! and the permits for dedicated threads. `slices.rs` schedules a single guest with them.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use coracle_runtime::budget::{Budget, Resource, limit_with_share};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use wasmtime::{Engine, EngineWeak};

use crate::cpu::shares::{Shares, SpinGuard};
use crate::cpu::spinning::{Cancellation, Threads};

/// The length of an epoch tick, and of a time slice.
pub(crate) const TICK: Duration = Duration::from_millis(1);
/// The length of a tick while all running guests spin on their own threads, where they delay no
/// other guest.
const SPINNING_TICK: Duration = Duration::from_millis(4);
/// The number of ticks without a running service after which the ticker parks.
const IDLE_TICKS: u32 = 5;
/// The period of the CPU share adjustment. A shorter one would undercount a guest that has just
/// begun.
const ADJUST_INTERVAL: Duration = Duration::from_millis(500);
/// The number of a namespace's guests per CPU that may spin at once, each on its own thread. The
/// kernel shares the CPU among them according to their requests.
pub(super) const SPINNING_PER_CPU: usize = 8;
/// The maximum number of guests with files that run at once. Each has a thread that may block on a
/// disk, or forever on a pipe, so this limit exceeds a node's default number of pods.
pub(crate) const WITH_FILES_MAX: usize = 512;

const SPINNING: Resource = Resource::counted("threads of busy guests");
const WITH_FILES: Resource = Resource::counted("threads of guests with files");

/// Advances the epoch while guests run, and sleeps while none does.
pub(crate) struct Ticker {
    /// Counts turns on the shared threads. The upper 32 bits count all turns so far, and the lower
    /// 32 bits count those in progress.
    turns: AtomicU64,
    /// Whether the ticker is parked, either until it is woken or for longer than a slice.
    parked: AtomicBool,
    closed: AtomicBool,
    thread: OnceLock<Thread>,
    engines: Mutex<Vec<EngineWeak>>,
    /// When the epoch last advanced.
    pub(super) ticked_at: Mutex<Instant>,
    pub(super) threads: Threads,
    pub(super) shares: Shares,
    pub(super) cpus: usize,
    /// One permit per guest that may spin at a time.
    pub(super) spinning: Budget,
    /// Permits for throttled guests to sleep on their own thread, which is the cheapest way to
    /// pause.
    sleep_permits: Semaphore,
    /// Permits for guests with files. They are separate so that a guest that blocks forever can
    /// delay only its namespace's other guests with files.
    pub(super) with_files: Budget,
}

impl fmt::Debug for Ticker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticker")
            .field("turns", &self.turns)
            .finish_non_exhaustive()
    }
}

impl Ticker {
    /// Starts the ticker's thread, for guests running on this many CPUs.
    pub(crate) fn start(cpus: usize) -> std::io::Result<Arc<Self>> {
        let spinning = limit_with_share((cpus * SPINNING_PER_CPU) as u64) as usize;
        let ticker = Arc::new(Self {
            turns: AtomicU64::new(0),
            parked: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            thread: OnceLock::new(),
            engines: Mutex::default(),
            ticked_at: Mutex::new(Instant::now()),
            threads: Threads::new(2 * spinning + WITH_FILES_MAX),
            shares: Shares::default(),
            cpus,
            spinning: Budget::new(SPINNING, spinning as u64),
            sleep_permits: Semaphore::new(spinning),
            with_files: Budget::new(WITH_FILES, WITH_FILES_MAX as u64),
        });
        let shared = Arc::clone(&ticker);
        let thread = std::thread::Builder::new()
            .name("coracle-epoch".to_owned())
            .spawn(move || shared.tick())?;
        let _ = ticker.thread.set(thread.thread().clone());
        Ok(ticker)
    }

    /// Adds an engine whose epoch to advance.
    pub(crate) fn add(&self, engine: &Engine) {
        self.engines.lock().push(engine.weak());
    }

    /// Stops the ticker's thread once no guest remains that might need to be interrupted.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.wake();
    }

    /// A guest counts itself as running before it calls this. That way, either `shutdown.rs` sees
    /// the guest, or the guest does not begin a slice.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Returns whether any thread is running a guest.
    pub(super) fn runs_guests(&self) -> bool {
        self.shares.is_spinning() || self.turns.load(Ordering::SeqCst) as u32 != 0
    }

    fn tick(&self) {
        let mut idle = 0_u32;
        let mut last_turns = 0;
        let mut seen = Duration::ZERO;
        while self.advance() || !self.closed.load(Ordering::SeqCst) {
            if seen >= ADJUST_INTERVAL {
                self.shares.adjust(seen);
                seen = Duration::ZERO;
            }
            let turns = self.turns.load(Ordering::SeqCst);
            // Idle means that no turn has begun since the last tick, and none is in progress.
            let is_idle = turns == last_turns && turns as u32 == 0;
            idle = if is_idle { idle.saturating_add(1) } else { 0 };
            last_turns = turns;
            let began = Instant::now();
            if idle <= IDLE_TICKS || self.rest(last_turns) {
                std::thread::sleep(TICK);
            }
            // Time without a running guest does not count.
            seen += began.elapsed().min(SPINNING_TICK);
        }
    }

    /// Sleeps until a service runs, or for one slice of the spinning guests. Returns whether a
    /// service runs, which needs a full slice before the next tick.
    fn rest(&self, last_turns: u64) -> bool {
        // Set the flag, then check the counter again. A starting guest does the reverse, so one of
        // the two always sees the other and no wake-up is lost.
        self.parked.store(true, Ordering::SeqCst);
        let rest = match (
            self.shares.is_spinning(),
            self.closed.load(Ordering::SeqCst),
        ) {
            (true, _) => SPINNING_TICK,
            // A leftover handle to a dropped runtime can keep this thread alive, so wake up only
            // rarely.
            (false, true) => ADJUST_INTERVAL,
            (false, false) => Duration::MAX,
        };
        if self.turns.load(Ordering::SeqCst) == last_turns {
            std::thread::park_timeout(rest);
        }
        self.parked.store(false, Ordering::SeqCst);
        self.turns.load(Ordering::SeqCst) != last_turns
    }

    /// Advances every engine's epoch, and returns `false` if no engine is left. A guest keeps its
    /// engine alive, so it still gets ticks while threads that are shutting down poll it a few last
    /// times.
    fn advance(&self) -> bool {
        *self.ticked_at.lock() = Instant::now();
        let mut engines = self.engines.lock();
        engines.retain(|engine| engine.upgrade().inspect(Engine::increment_epoch).is_some());
        !engines.is_empty()
    }

    /// Sleeps on this thread for `pause`. Returns `false` if no permit is free, or if the caller
    /// stops waiting.
    pub(super) fn sleep_throttled(&self, pause: Duration, cancellation: &Cancellation) -> bool {
        self.sleep_permits
            .try_acquire()
            .is_ok_and(|_permit| cancellation.sleep(pause))
    }

    /// Marks a guest's turn on a shared thread.
    pub(super) fn begin_turn(&self) -> TurnGuard<'_> {
        self.turns.fetch_add((1 << u32::BITS) + 1, Ordering::SeqCst);
        self.wake_if_parked();
        TurnGuard(self)
    }

    /// Counts a guest as spinning until the guard is dropped.
    pub(super) fn spins(&self) -> SpinGuard<'_> {
        let spins = self.shares.spins();
        self.wake_if_parked();
        spins
    }

    fn wake_if_parked(&self) {
        if self.parked.load(Ordering::SeqCst) {
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}

/// A guard for a guest's turn on a shared thread.
pub(super) struct TurnGuard<'a>(&'a Ticker);

impl Drop for TurnGuard<'_> {
    fn drop(&mut self) {
        self.0.turns.fetch_sub(1, Ordering::SeqCst);
    }
}
