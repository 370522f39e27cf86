//! The CPU scheduler for guests. It enforces `limits.cpu`, and keeps CPU-bound guests from delaying
//! guests that handle requests.
//!
//! 1. A guest is a future, wrapped in [`Sliced`]. The [`Ticker`] advances wasmtime's epoch every
//!    millisecond, which makes running guests yield. A *slice* is the time that a guest runs until
//!    that yield. The ticker sleeps while no guest runs.
//! 2. `Sliced` charges each poll to the container (`account.rs`), and a container that is over its
//!    quota sleeps. `thread_time.rs` measures the poll.
//! 3. A guest that waits before its slice ends is *interactive*. It runs on tokio's worker threads,
//!    alongside its connections.
//! 4. A guest that uses up its slice is *spinning*. It moves to a dedicated thread (`spinning.rs`)
//!    until it waits again. `wakes.rs` distinguishes a yield from a wait: a future that yields
//!    wakes itself.
//! 5. The kernel schedules the threads. Spinning threads have a low priority (a high *niceness*),
//!    and a larger `requests.cpu` raises their priority (`priority.rs`).
//! 6. Busy services would starve those threads, so `shares.rs` lowers the niceness until spinning
//!    guests get half as much CPU time as the services, with both weighted by their requests.
//! 7. So would the machine's other programs. A guest is therefore *favored*, with nearly the
//!    priority of the process, early in a request and while `shares.rs` finds the guests starved.
//!
//! The remaining rules refine these steps:
//!
//! - The first tick after a wait does not end a slice that has only just begun ([`is_over`]).
//! - Ticks cannot interrupt host code, so a long write of output checks the clock itself
//!   ([`poll_yield`]).
//! - Ticks are less frequent while only spinning guests run.
//! - A spinning guest over its quota sleeps on its own thread, so the pause wakes no other thread.
//! - The number of spinning threads is limited. Beyond the limit, namespaces and guests take turns.
//! - Services and commands run on separate threads.
//! - A call runs its first slice on the caller's task, and has a higher priority while it spins.
//!   An instance that gets a large memory does not stay there ([`leave_caller_if_large`]).
//! - So does a request's new instance, if its connection is on the services' threads.
//! - A reused instance that wakes itself continues immediately, because tokio would otherwise wake
//!   another thread (`wakes.rs`, `reuse.rs`).
//! - A reused instance with several requests lets its connections read more, and then responds to
//!   them together.
//! - A reused instance counts as spinning only after several consecutive full slices. Its queued
//!   requests then go to another instance.
//! - A component with files may block its thread, so tokio first moves its other tasks off that
//!   thread. The same applies to a component that imports a blocking interface of the host, and
//!   until their next wait to one that queries a database of this node and to a module that has
//!   made a file call.
//!
//! Under virtual time there are no threads and no ticker, and a slice is a number of instructions.
//! `virtual_pod.rs` then holds back the guests that are paused or shuffled.
//! `admission.rs` only limits the number of instances.
//!
//! The `wasm-cpu` benchmark measures steps 1, 2 and 5, `wasm-http` step 3, `wasm-hostile` steps 4
//! and 5, and `wasm-shares` steps 6 and 7.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use coracle_runtime::budget::{Budget, Budgets, Guard};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::block_in_place;
use tokio::time::Sleep;
use wasmtime::Engine;

use crate::cpu::account::Account;
use crate::cpu::placement::Spawner;
use crate::cpu::priority;
use crate::cpu::spinning::{Cancellation, ThreadTask};
use crate::cpu::thread_time::{ThreadClock, Turn};
use crate::cpu::ticker::{TICK, Ticker};
use crate::cpu::virtual_pod::SliceGate;
use crate::cpu::wakes::WakeTracker;
use crate::meter::Meter;

/// How long a spinning guest may run while others are waiting for a turn.
const TURN: Duration = Duration::from_millis(10);
/// The most memory that a new or growing instance may have on its caller's task. For reused
/// instances, see `calls/stalls.rs`.
pub(crate) const ON_CALLER_BYTES_MAX: u64 = 4 << 20;

thread_local! {
    /// The slice state of the guest that runs on this thread.
    static SLICE: Cell<Slice> = const { Cell::new(Slice::Running) };
    /// When that guest's current slice began.
    static SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// Whether that guest has files.
    static HAS_FILES: Cell<bool> = const { Cell::new(false) };
    /// Whether nothing else needs this thread while that guest runs.
    static HAS_OWN_THREAD: Cell<bool> = const { Cell::new(false) };
    /// Whether that guest has asked for such a thread in this slice.
    static WANTS_THREAD: Cell<bool> = const { Cell::new(false) };
    /// Whether that guest has begun a request in this slice.
    static HAS_NEW_REQUEST: Cell<bool> = const { Cell::new(false) };
    /// Whether that guest runs on its caller's task.
    static IS_ON_CALLER: Cell<bool> = const { Cell::new(false) };
    /// The nanoseconds for which calls have borrowed this thread since a caller last yielded.
    static BORROWED_NANOS: Cell<u64> = const { Cell::new(0) };
    /// When a call last used up a whole slice on this thread.
    static OVERRUN_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slice {
    /// The guest has just resumed after a wait, and has not seen a tick yet.
    Begins,
    /// The next tick ends the slice.
    Running,
    /// The guest was busy when it had to yield.
    Ended,
}

/// Handles a tick for this thread's guest, and returns whether the guest must yield.
///
/// The first tick may date from when the guest was waiting. Counting it would make a service yield
/// on every other request.
pub(crate) fn is_over() -> bool {
    let is_over = match SLICE.get() {
        // A host call may have used up the whole slice already.
        Slice::Begins => SINCE.get().is_none_or(|since| since.elapsed() >= TICK),
        Slice::Running | Slice::Ended => true,
    };
    SLICE.set(if is_over {
        Slice::Ended
    } else {
        Slice::Running
    });
    is_over
}

/// Returns whether this thread's guest was still busy when it had to yield.
pub(crate) fn is_interrupted() -> bool {
    SLICE.get() == Slice::Ended
}

/// Whether this thread's guest may continue, because its slice is not over.
pub(crate) fn can_continue() -> bool {
    let Some(since) = SINCE.get() else {
        return false;
    };
    if SLICE.get() != Slice::Ended && since.elapsed() < TICK {
        return true;
    }
    SLICE.set(Slice::Ended);
    false
}

/// Keeps this thread's guest on the shared threads although its slice is over. On a busy machine,
/// an expired slice does not prove spinning.
pub(crate) fn keep_on_shared_thread() {
    SLICE.set(Slice::Running);
}

/// Yields if this thread's guest has run for a whole tick. Long host calls use this, because ticks
/// cannot interrupt them.
pub(crate) fn poll_yield(cx: &Context<'_>) -> Poll<()> {
    if SINCE.get().is_none_or(|since| since.elapsed() < TICK) {
        return Poll::Ready(());
    }
    SLICE.set(Slice::Ended);
    cx.waker().wake_by_ref();
    Poll::Pending
}

/// Records that a client now waits for this thread's guest.
pub(crate) fn begin_request() {
    HAS_NEW_REQUEST.set(true);
}

/// Returns whether this thread is running a guest.
pub(crate) fn is_in_slice() -> bool {
    SINCE.get().is_some()
}

/// Identifies the slice of this thread's guest.
pub(crate) fn current() -> Option<Instant> {
    SINCE.get()
}

/// Returns whether this thread's guest is allowed to block the thread.
pub(crate) fn may_block() -> bool {
    SINCE.get().is_some() && HAS_FILES.get()
}

/// Returns whether this thread has been set aside for its guest. Unlike [`may_block`], that is never
/// so on a caller's task, or in the poll in which the guest first asks for it.
pub(crate) fn has_own_thread() -> bool {
    is_in_slice() && HAS_OWN_THREAD.get()
}

/// Returns whether a tick will soon end the slice of this thread's guest, whatever the guest does.
pub(crate) fn is_interruptible() -> bool {
    is_in_slice() && !HAS_FILES.get() && !HAS_OWN_THREAD.get()
}

/// Returns whether this thread's guest must end its slice, to continue where it may block.
pub(crate) fn awaits_own_thread() -> bool {
    is_in_slice() && (HAS_FILES.get() || WANTS_THREAD.get()) && !HAS_OWN_THREAD.get()
}

/// Continues on a thread that is set aside for this guest, unless it has to stay on its caller's
/// task. Unlike [`has_files`], that lasts only until the guest waits.
pub(crate) async fn borrow_thread() {
    // An inline runtime has no other thread.
    let Some(asked_in) = SINCE.get() else { return };
    poll_fn(|cx| {
        WANTS_THREAD.set(true);
        // wasmtime may poll a host function several times in one slice.
        if HAS_OWN_THREAD.get() || SINCE.get() != Some(asked_in) {
            return Poll::Ready(());
        }
        keep_on_shared_thread();
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Marks this thread's guest as having files. Call this before its first file access.
///
/// File calls block the thread directly, because most do not have to wait and a handoff to another
/// thread costs ten times as much as the call. From now on, the guest therefore runs on a thread
/// that may block.
pub(crate) async fn has_files() {
    poll_fn(|cx| {
        // An inline runtime has no other thread.
        if SINCE.get().is_none() || HAS_FILES.replace(true) {
            return Poll::Ready(());
        }
        // Yield once without counting as spinning, so that the next poll happens where blocking is
        // allowed.
        keep_on_shared_thread();
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Undoes [`has_files`]. This is only for a guest that calls it before every file access.
pub(crate) fn leave_files() {
    HAS_FILES.set(false);
}

/// Moves this thread's guest off its caller's task if its instance has a large memory. Ticks cannot
/// interrupt an instruction, and one instruction can write the whole memory.
pub(crate) async fn leave_caller_if_large(memory_bytes: u64) {
    poll_fn(|cx| {
        if memory_bytes <= ON_CALLER_BYTES_MAX || !IS_ON_CALLER.get() {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Yields once calls have borrowed this thread for a whole slice. A caller in a loop of short calls
/// would otherwise never let its runtime's other tasks run.
pub(crate) async fn yield_after_a_slice() {
    if Duration::from_nanos(BORROWED_NANOS.get()) >= TICK {
        BORROWED_NANOS.set(0);
        tokio::task::yield_now().await;
    }
}

/// A guard that marks this thread as no longer running a guest when dropped.
struct Running;

impl Drop for Running {
    fn drop(&mut self) {
        SINCE.set(None);
    }
}

/// The trigger that ends a time slice.
#[derive(Clone, Debug)]
pub(crate) enum Slicing {
    /// An epoch tick ends the slice, and real CPU time is measured.
    Ticks(Arc<Ticker>),
    /// A slice is a number of instructions, timed as if they ran on a virtual core. An inline
    /// runtime uses this because it has no thread that could tick.
    Fuel,
}

impl Slicing {
    /// Returns the current time for quotas. This is tokio's clock, which is real time unless a test
    /// pauses it.
    #[expect(
        clippy::unused_self,
        reason = "the clock belongs to the slices that it measures"
    )]
    pub(crate) fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    pub(crate) fn is_by_fuel(&self) -> bool {
        matches!(self, Self::Fuel)
    }

    /// Returns the metering for guests that have no fuel limit.
    pub(crate) fn metering(&self) -> Metering {
        if self.is_by_fuel() {
            Metering::Virtual
        } else {
            Metering::Off
        }
    }

    /// Lists the budgets of the guests' threads.
    pub(crate) fn list_in(&self, budgets: &Budgets) {
        if let Self::Ticks(ticker) = self {
            budgets.add_part(&ticker.spinning);
            budgets.add_part(&ticker.with_files);
        }
    }

    /// Adds an engine whose guests are to be sliced.
    pub(crate) fn add(&self, engine: &Engine) {
        if let Self::Ticks(ticker) = self {
            ticker.add(engine);
        }
    }

    /// Returns whether the last tick came while this thread's guest was running, rather than while
    /// it was waiting.
    #[cfg(feature = "diagnostics")]
    pub(crate) fn has_ticked_in_slice(&self) -> bool {
        let Self::Ticks(ticker) = self else {
            return false;
        };
        let ticked_at = *ticker.ticked_at.lock();
        SINCE.get().is_some_and(|since| since <= ticked_at)
    }

    /// Returns whether any thread is running a guest.
    pub(crate) fn runs_guests(&self) -> bool {
        let Self::Ticks(ticker) = self else {
            return false;
        };
        ticker.runs_guests()
    }

    /// Stops the ticker's thread, if there is one.
    pub(crate) fn close(&self) {
        if let Self::Ticks(ticker) = self {
            ticker.close();
        }
    }
}

/// A guest's future, scheduled within its container's quotas.
///
/// The guest starts on the runtime's shared threads. If it is still busy when its slice ends, it
/// moves to a spinning thread until it waits.
pub(crate) struct Sliced<F: Future> {
    account: Arc<Account>,
    slicing: Slicing,
    pause: Option<Pin<Box<Sleep>>>,
    /// The pending acquisition of a turn.
    acquire: Option<BoxFuture<'static, Guard>>,
    /// `None` while the guest runs on another thread.
    guest: Option<Guest<F>>,
    thread_task: Option<ThreadTask<TurnResult<F>>>,
    /// `None` unless time is virtual.
    gate: Option<Box<SliceGate>>,
}

/// A guest after its turn, with the poll's result.
type TurnResult<F> = (Guest<F>, Poll<<F as Future>::Output>);

struct Guest<F> {
    future: Pin<Box<F>>,
    wakes: WakeTracker,
    /// The guest was busy when its last slice ended.
    spins: bool,
    has_files: bool,
    /// Whether it has called [`borrow_thread`], and has not waited since.
    wants_thread: bool,
    /// Whether its current turn is one for guests with files.
    has_own_thread: bool,
    /// The meter of the call that the guest handles, if any.
    call: Option<Arc<Meter>>,
    /// The CPU time for which the guest's latest request is still favored.
    favored_for: Duration,
    /// Declared after `future`, so that the channel closes once the future has been dropped.
    on_drop: Option<oneshot::Sender<()>>,
}

impl<F: Future> Guest<F> {
    fn charge_cpu(&mut self, account: &Account, nanos: u64) {
        self.favored_for = self.favored_for.saturating_sub(Duration::from_nanos(nanos));
        account.charge_cpu(nanos);
        if let Some(meter) = &self.call {
            meter.add_cpu(nanos);
        }
    }

    /// Returns the niceness of the thread on which the guest should spin beside `others`.
    fn niceness(&self, ticker: &Ticker, account: &Account, others: usize) -> i32 {
        let own = match &self.call {
            Some(meter) => priority::during_call(meter.cpu_time()),
            None => account.niceness.load(Ordering::Relaxed),
        };
        let boosted = ticker.shares.niceness(own);
        if self.favored_for.is_zero() && !ticker.shares.is_starved() {
            return boosted;
        }
        boosted.min(priority::favored(others, ticker.cpus))
    }

    /// Polls the guest for one timed slice that begins at `now`. Afterwards, `wakes` shows whether
    /// the guest has more work.
    fn run(
        &mut self,
        account: &Account,
        task: &Waker,
        slice: Slice,
        now: Instant,
    ) -> Poll<F::Output> {
        let _runs = Running;
        SLICE.set(slice);
        SINCE.set(Some(now));
        HAS_FILES.set(self.has_files);
        HAS_OWN_THREAD.set(self.has_own_thread);
        WANTS_THREAD.set(false);
        HAS_NEW_REQUEST.set(false);
        let waker = self.wakes.begin(task);
        let polled = match account.gate.poll_enter(waker) {
            Poll::Ready(_entered) => self.future.as_mut().poll(&mut Context::from_waker(waker)),
            // A paused guest waits as it would for a socket, and holds no thread.
            Poll::Pending => Poll::Pending,
        };
        let is_woken = self.wakes.end();
        self.wants_thread = WANTS_THREAD.get() && is_woken;
        self.spins = SLICE.get() == Slice::Ended;
        self.has_files = HAS_FILES.get();
        if HAS_NEW_REQUEST.get() {
            self.favored_for = priority::FAVORED_REQUEST_MAX;
        }
        polled
    }

    /// Runs one slice on a shared thread.
    fn run_on_shared_thread(
        &mut self,
        ticker: &Ticker,
        account: &Account,
        task: &Waker,
    ) -> Poll<F::Output> {
        let _turn = ticker.begin_turn();
        if ticker.is_closed() {
            return Poll::Pending;
        }
        let now = Instant::now();
        let time = Turn::begin(now);
        let polled = self.run(account, task, Slice::Begins, now);
        let nanos = time.end(Instant::now());
        self.charge_cpu(account, nanos);
        if IS_ON_CALLER.get() {
            BORROWED_NANOS.set(BORROWED_NANOS.get() + nanos);
        }
        ticker
            .shares
            .record_service(nanos, account.weight.load(Ordering::Relaxed));
        polled
    }

    /// Runs slices on a dedicated thread, pausing as the quotas require. Returns when the guest
    /// stops spinning, the caller stops waiting, another guest needs the turn, or the niceness
    /// changes.
    fn spin(
        &mut self,
        ticker: &Ticker,
        account: &Account,
        task: &Waker,
        niceness: i32,
        mut turn: Option<Guard>,
        cancellation: &Cancellation,
    ) -> Poll<F::Output> {
        let _spins = ticker.spins();
        // A guest with files may open many in a slice.
        let _is_watched = self.has_own_thread.then(|| ticker.begin_turn());
        let mut since = Instant::now();
        let mut slice = Slice::Begins;
        let mut time = ThreadClock::begin();
        loop {
            if ticker.is_closed() {
                return Poll::Pending;
            }
            let now = Instant::now();
            let polled = self.run(account, task, slice, now);
            slice = Slice::Running;
            let nanos = time.lap();
            self.charge_cpu(account, nanos);
            let weight = account.weight.load(Ordering::Relaxed);
            if self.favored_for.is_zero() {
                ticker.shares.spun(nanos, weight, now.elapsed());
            } else {
                ticker.shares.record_service(nanos, weight);
            }
            if polled.is_ready()
                || !self.spins
                || !self.wakes.is_due(task)
                || cancellation.is_canceled()
            {
                return polled;
            }
            loop {
                let pause = account.pause(Instant::now());
                if pause.is_none() && since.elapsed() < TURN {
                    break;
                }
                turn = turn.and_then(|turn| {
                    next_turn(turn, || {
                        pause.is_none_or(|pause| ticker.sleep_throttled(pause, cancellation))
                    })
                });
                // A thread's niceness is fixed, so the guest must move to another thread when its
                // own changes.
                let others = ticker.shares.spinning() - 1;
                if turn.is_none() || self.niceness(ticker, account, others) != niceness {
                    return polled;
                }
                since = Instant::now();
            }
        }
    }
}

/// Releases a turn, runs `between`, and takes a new turn. Returns `None` if `between` fails or
/// another guest is waiting.
fn next_turn(turn: Guard, between: impl FnOnce() -> bool) -> Option<Guard> {
    let turns = turn.budget().clone();
    let owner = turn.owner().clone();
    drop(turn);
    if between() {
        turns.try_take(&owner, 1).ok()
    } else {
        None
    }
}

impl<F: Future> Sliced<F> {
    pub(crate) fn new(guest: F, account: Arc<Account>, slicing: Slicing) -> Self {
        let guest = Guest {
            future: Box::pin(guest),
            wakes: WakeTracker::default(),
            spins: false,
            has_files: account.may_block,
            wants_thread: false,
            has_own_thread: false,
            call: None,
            favored_for: Duration::ZERO,
            on_drop: None,
        };
        let gate = account.virtual_pod.clone().map(SliceGate::new);
        Self {
            gate: gate.map(Box::new),
            account,
            slicing,
            pause: None,
            acquire: None,
            guest: Some(guest),
            thread_task: None,
        }
    }

    /// Marks the guest as handling a call, whose CPU time `meter` measures.
    pub(crate) fn for_call(mut self, meter: Arc<Meter>) -> Self {
        if let Some(guest) = &mut self.guest {
            guest.call = Some(meter);
        }
        self
    }

    /// Returns a channel that closes once the guest is gone and its last slice has been charged. A
    /// spinning guest outlives this future until its slice ends.
    pub(crate) fn on_drop(&mut self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        if let Some(guest) = &mut self.guest {
            guest.on_drop = Some(sender);
        }
        receiver
    }

    /// Runs the first slice on this thread, which belongs to the caller. Returns the output if
    /// the guest has finished. Otherwise, it continues when this future is spawned, or in
    /// [`Self::finish_on_caller`].
    pub(crate) fn run_on_caller(&mut self) -> Option<F::Output> {
        let Slicing::Ticks(ticker) = &self.slicing else {
            return None;
        };
        let guest = self.guest.as_mut()?;
        // A host function that makes a call is already in a slice, and on its guest's small stack.
        let is_nested = is_in_slice();
        let is_throttled = self.account.has_quota() && self.account.pause(Instant::now()).is_some();
        // One task may start many calls without yielding, and their slices must not add up.
        let has_just_overrun = OVERRUN_AT.get().is_some_and(|at| at.elapsed() < TICK);
        if guest.has_files || is_nested || is_throttled || has_just_overrun {
            return None;
        }

        IS_ON_CALLER.set(true);
        // No waker is needed, because the task that takes over polls the guest in any case.
        let polled = guest.run_on_shared_thread(ticker, &self.account, Waker::noop());
        IS_ON_CALLER.set(false);
        OVERRUN_AT.set(guest.spins.then(Instant::now));
        match polled {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    /// Runs all remaining slices on the caller's task, with the timers and sockets of `services`.
    /// The caller's other tasks run in between.
    pub(crate) async fn finish_on_caller(mut self, services: &Spawner) -> F::Output {
        loop {
            tokio::task::yield_now().await;
            let slice = poll_fn(|cx| services.enter(|| self.poll_on_caller(cx)));
            if let Some(output) = slice.await {
                return output;
            }
        }
    }

    /// Runs one slice. Returns `None` if the guest is ready for another.
    fn poll_on_caller(&mut self, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        ready!(self.poll_quotas(cx));
        let Slicing::Ticks(ticker) = &self.slicing else {
            return self.poll_fuel(cx).map(Some);
        };
        let Some(guest) = self.guest.as_mut().filter(|_| !ticker.is_closed()) else {
            return Poll::Pending;
        };
        match guest.run_on_shared_thread(ticker, &self.account, cx.waker()) {
            Poll::Pending if guest.wakes.is_due(cx.waker()) => Poll::Ready(None),
            polled => polled.map(Some),
        }
    }

    /// Waits until the quotas allow the guest to run.
    fn poll_quotas(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.pause.is_none() && !self.account.has_quota() {
            return Poll::Ready(());
        }
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(cx));
                self.pause = None;
            }
            match self.account.pause(self.slicing.now()) {
                Some(wait) => self.pause = Some(Box::pin(tokio::time::sleep(wait))),
                None => return Poll::Ready(()),
            }
        }
    }

    /// Waits for a slot of `turns`. The guest of a deleted pod needs one too.
    fn poll_turn(&mut self, turns: &Budget, cx: &mut Context<'_>) -> Poll<Guard> {
        let acquire = self.acquire.get_or_insert_with(|| {
            let turns = turns.clone();
            let owner = self.account.memory.owner().clone();
            Box::pin(async move { turns.lasting_slot(&owner).await })
        });
        let turn = ready!(acquire.as_mut().poll(cx));
        self.acquire = None;
        Poll::Ready(turn)
    }

    /// Runs the guest's next timed turn, either on this thread or on a spinning thread.
    fn poll_ticks(&mut self, ticker: &Arc<Ticker>, cx: &mut Context<'_>) -> Poll<TurnResult<F>>
    where
        F: Send + 'static,
        F::Output: Send,
    {
        if self.thread_task.is_none() {
            if ticker.is_closed() {
                return Poll::Pending;
            }
            if self.poll_quotas(cx).is_pending() {
                // Leave the queue while paused, so that another guest can have the turn.
                self.acquire = None;
                return Poll::Pending;
            }
            let (spins, may_block) = self.guest.as_ref().map_or((false, false), |guest| {
                (guest.spins, guest.has_files || guest.wants_thread)
            });
            let turn = match (spins, may_block) {
                (false, false) => None,
                (_, true) => Some(ready!(self.poll_turn(&ticker.with_files, cx))),
                (true, false) => Some(ready!(self.poll_turn(&ticker.spinning, cx))),
            };
            let Some(mut guest) = self.guest.take() else {
                return Poll::Pending;
            };
            guest.has_own_thread = may_block;
            if !spins {
                let mut run = || guest.run_on_shared_thread(ticker, &self.account, cx.waker());
                let polled = if may_block {
                    block_in_place(run)
                } else {
                    run()
                };
                return Poll::Ready((guest, polled));
            }
            let ticks = Arc::clone(ticker);
            let account = Arc::clone(&self.account);
            let task = cx.waker().clone();
            let niceness = guest.niceness(ticker, &account, ticker.shares.spinning());
            self.thread_task = Some(ticker.threads.run(niceness, move |cancellation| {
                let polled = guest.spin(&ticks, &account, &task, niceness, turn, cancellation);
                (guest, polled)
            }));
        }
        let Some(thread_task) = &mut self.thread_task else {
            return Poll::Pending;
        };
        let turned = ready!(thread_task.poll(cx));
        self.thread_task = None;
        Poll::Ready(turned)
    }

    /// Runs one slice that is measured in instructions. A guest that uses up a fuel interval wakes
    /// itself during the poll. It gets its next slice once the virtual time of these intervals has
    /// passed.
    fn poll_fuel(&mut self, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Some(guest) = &mut self.guest else {
            return Poll::Pending;
        };
        let intervals = match &mut self.gate {
            Some(gate) => ready!(gate.poll_slice(cx)),
            None => 1,
        };
        // The tracker is new, so that a waker from an earlier slice cannot pass for a yield.
        let mut wakes = WakeTracker::default();
        let mut took = Duration::ZERO;
        let mut is_busy = true;
        for _ in 0..intervals {
            let mut tracked = Context::from_waker(wakes.begin(cx.waker()));
            let polled = guest.future.as_mut().poll(&mut tracked);
            if polled.is_ready() {
                return polled;
            }
            is_busy = wakes.end();
            if !is_busy {
                break;
            }
            took += self.account.charge_slice();
        }
        if !took.is_zero() {
            self.pause = Some(Box::pin(tokio::time::sleep(took)));
        }
        if is_busy {
            if let Some(gate) = &mut self.gate {
                gate.preempt();
            }
            // The next poll starts the timer of the pause.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl<F> Future for Sliced<F>
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Slicing::Ticks(ticker) = self.slicing.clone() else {
            ready!(self.poll_quotas(cx));
            return self.poll_fuel(cx);
        };
        loop {
            let (guest, polled) = ready!(self.poll_ticks(&ticker, cx));
            let spins = guest.spins;
            let can_continue = polled.is_pending() && guest.wakes.is_due(cx.waker());
            self.guest = Some(guest);
            if !can_continue {
                return polled;
            }
            // A guest on a shared thread yields to tokio's other tasks. A spinning guest loops, and
            // moves to its own thread.
            if !spins {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}

/// Whether instructions are counted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub(crate) enum Metering {
    /// Counted to enforce a fuel limit.
    On,
    /// Only for virtual time. Bulk operations count as one instruction, so both compilers count
    /// alike.
    Virtual,
    Off,
}

#[cfg(test)]
mod tests;
