//! The CPU scheduler of guests. It enforces `limits.cpu`, and it keeps a guest that computes from
//! delaying a guest that answers.
//!
//! 1. A guest is a future, wrapped in [`Sliced`]. The [`Ticker`] advances wasmtime's epoch every
//!    millisecond, and running guests then yield. A *slice* is a guest's time until that yield. The
//!    ticker sleeps while no guest runs.
//! 2. `Sliced` charges each poll to the container (`account.rs`), and a container over its quota
//!    sleeps. `thread_time.rs` measures the poll.
//! 3. A guest that waits before its slice ends *answers*. It runs on tokio's threads, beside its
//!    connections.
//! 4. A guest that uses up its slice *spins*. It moves to a thread of its own (`spinning.rs`) until
//!    it waits again. `wakes.rs` tells a yield from a wait: a yielding future wakes itself.
//! 5. The kernel chooses between the threads. Spinning threads have a low priority (a high
//!    *niceness*), and a larger `requests.cpu` raises it (`priority.rs`).
//! 6. Busy services would starve those threads. So `shares.rs` lowers the niceness until spinning
//!    guests get half of the services' time, both weighted by their requests.
//!
//! The remaining rules refine these steps:
//!
//! - The first tick after a wait ends no slice that has just begun ([`is_over`]).
//! - No tick interrupts the host, so a long write of output checks the clock itself
//!   ([`poll_yield`]).
//! - Ticks are rarer while only spinning guests run.
//! - A spinning guest over its quota sleeps on its own thread, so the pause wakes no other thread.
//! - The number of spinning threads has a bound. Further guests take turns.
//! - Services and commands answer on separate threads.
//! - A reused instance that wakes itself continues at once, because tokio would wake another thread
//!   (`wakes.rs`, `reuse.rs`).
//! - A reused instance with several requests lets its connections read more, and then answers them
//!   together.
//! - A reused instance spins only after several slices in a row. Its queued requests then go to
//!   another instance.
//! - A component with files may block its thread, so tokio's other tasks leave that thread first.
//!   One that imports an interface of the host program counts as such a component.
//!
//! Under virtual time there are no threads and no ticker: a slice is a count of instructions.
//! `permits.rs` only bounds the number of instances.
//!
//! The bench `wasm-cpu` measures steps 1, 2 and 5, `wasm-http` step 3, `wasm-hostile` steps 4 and
//! 5, and `wasm-shares` step 6.

use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::thread::Thread;
use std::time::{Duration, Instant};

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::task::block_in_place;
use tokio::time::Sleep;
use wasmtime::{Engine, EngineWeak};

use crate::cpu::account::Account;
use crate::cpu::shares::{Shares, Spins};
use crate::cpu::spinning::{Away, Left, Threads};
use crate::cpu::thread_time::{Turn, Whole};
use crate::cpu::wakes::{Noted, Notes};

/// The length of an epoch tick, and of a time slice.
const TICK: Duration = Duration::from_millis(1);
/// The tick while all running guests spin on their own threads, which no other guest waits for.
const SPINNING_TICK: Duration = Duration::from_millis(4);
/// The ticks without a running service after which the ticker parks.
const IDLE_TICKS: u32 = 5;
/// The period of the CPU share adjustment. A shorter one would undercount a guest that has just
/// begun.
const LOOK: Duration = Duration::from_millis(500);
/// Guests for each processor that spin at one time, each on its thread: the kernel shares it among
/// them, by their requests.
const SPINNING_EACH: usize = 8;
/// The turn of a spinning guest while others wait.
const TURN: Duration = Duration::from_millis(10);
/// The most concurrent guests with files. Each has a thread that may block on a disk, or for ever
/// on a pipe. So the bound exceeds a node's default number of pods.
pub(crate) const WITH_FILES_MAX: usize = 512;

thread_local! {
    /// The slice state of the guest that runs on this thread.
    static SLICE: Cell<Slice> = const { Cell::new(Slice::Runs) };
    /// Since when it runs there.
    static SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// Whether it has files.
    static HAS_FILES: Cell<bool> = const { Cell::new(false) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slice {
    /// The guest has waited before, and no tick was seen yet.
    Begins,
    /// The next tick ends it.
    Runs,
    /// The guest was busy when it had to yield.
    Ended,
}

/// A guest that runs on this thread has seen a tick; whether it yields.
///
/// The first tick may date from a time when the guest waited. Counting it would make a service
/// yield at every other request.
pub(crate) fn is_over() -> bool {
    let is_over = match SLICE.get() {
        // A call of the host may have taken all of it.
        Slice::Begins => SINCE.get().is_none_or(|since| since.elapsed() >= TICK),
        Slice::Runs | Slice::Ended => true,
    };
    SLICE.set(if is_over { Slice::Ended } else { Slice::Runs });
    is_over
}

/// Whether the guest that runs on this thread was at work when it had to yield.
pub(crate) fn is_interrupted() -> bool {
    SLICE.get() == Slice::Ended
}

/// Whether this thread's guest may continue, because its slice is not over.
pub(crate) fn goes_on() -> bool {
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
pub(crate) fn may_answer() {
    SLICE.set(Slice::Runs);
}

/// Ends the slice of this thread's guest if it has lasted a tick. Long host calls use this, because
/// no tick interrupts them.
pub(crate) fn poll_yield(cx: &Context<'_>) -> Poll<()> {
    if SINCE.get().is_none_or(|since| since.elapsed() < TICK) {
        return Poll::Ready(());
    }
    SLICE.set(Slice::Ended);
    cx.waker().wake_by_ref();
    Poll::Pending
}

/// Whether this thread's guest runs where it may block.
pub(crate) fn may_block() -> bool {
    SINCE.get().is_some() && HAS_FILES.get()
}

/// Runs before the first file access of this thread's component.
///
/// Its calls block on the disk directly. Most need not wait, and a hand-over to another thread
/// costs ten times the call. So from now on the guest runs on a thread that may block.
pub(crate) async fn has_files() {
    poll_fn(|cx| {
        // An inline runtime has no other thread.
        if SINCE.get().is_none() || HAS_FILES.replace(true) {
            return Poll::Ready(());
        }
        // It goes on at once.
        may_answer();
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Advances the epoch while guests run, and sleeps while none does.
pub(crate) struct Ticker {
    /// Counts turns on the shared threads: all turns so far in the upper half, the running ones in
    /// the lower.
    answering: AtomicU64,
    /// The ticker sleeps until it is woken, or for longer than a slice.
    parked: AtomicBool,
    closed: AtomicBool,
    thread: OnceLock<Thread>,
    engines: Mutex<Vec<EngineWeak>>,
    threads: Threads,
    shares: Shares,
    /// Turns of guests that spin.
    spinning: Arc<Semaphore>,
    /// Permits for guests to wait for their quota on their own thread, which costs the least.
    dozing: Semaphore,
    /// Permits for guests with files. One that blocks for ever can only delay other guests with
    /// files.
    with_files: Arc<Semaphore>,
}

impl fmt::Debug for Ticker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticker")
            .field("answering", &self.answering)
            .finish_non_exhaustive()
    }
}

impl Ticker {
    /// Starts the ticker's thread, for guests on this many processors.
    pub(crate) fn start(processors: usize) -> std::io::Result<Arc<Self>> {
        let spinning = processors * SPINNING_EACH;
        let ticker = Arc::new(Self {
            answering: AtomicU64::new(0),
            parked: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            thread: OnceLock::new(),
            engines: Mutex::default(),
            threads: Threads::new(2 * spinning + WITH_FILES_MAX),
            shares: Shares::default(),
            spinning: Arc::new(Semaphore::new(spinning)),
            dozing: Semaphore::new(spinning),
            with_files: Arc::new(Semaphore::new(WITH_FILES_MAX)),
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
        self.engines
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(engine.weak());
    }

    /// Ends the thread as soon as no guest is left that it could make yield.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.wake();
    }

    /// A guest counts itself as running before it asks this. So either `shutdown.rs` sees the
    /// guest, or the guest begins no slice.
    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    fn tick(&self) {
        let mut idle = 0_u32;
        let mut answered = 0;
        let mut seen = Duration::ZERO;
        while self.advance() || !self.closed.load(Ordering::SeqCst) {
            if seen >= LOOK {
                self.shares.look();
                seen = Duration::ZERO;
            }
            let answering = self.answering.load(Ordering::SeqCst);
            let is_idle = answering == answered && answering as u32 == 0;
            idle = if is_idle { idle.saturating_add(1) } else { 0 };
            answered = answering;
            let began = Instant::now();
            if idle <= IDLE_TICKS || self.rest(answered) {
                std::thread::sleep(TICK);
            }
            // Time without a running guest does not count.
            seen += began.elapsed().min(SPINNING_TICK);
        }
    }

    /// Sleeps until a service runs, or for one slice of the spinning guests. Returns whether a
    /// service runs, which needs a full slice before the next tick.
    fn rest(&self, answered: u64) -> bool {
        // Announce the sleep, then check again. A starting guest does the reverse: it counts
        // itself, then checks for the sleep.
        self.parked.store(true, Ordering::SeqCst);
        let rest = match (
            self.shares.is_spinning(),
            self.closed.load(Ordering::SeqCst),
        ) {
            (true, _) => SPINNING_TICK,
            // A leftover handle to a dropped runtime then costs little.
            (false, true) => LOOK,
            (false, false) => Duration::MAX,
        };
        if self.answering.load(Ordering::SeqCst) == answered {
            std::thread::park_timeout(rest);
        }
        self.parked.store(false, Ordering::SeqCst);
        self.answering.load(Ordering::SeqCst) != answered
    }

    /// A tick for every engine; false where none is left. A guest has its engine: threads that end
    /// poll theirs a last few times.
    fn advance(&self) -> bool {
        let mut engines = self.engines.lock().unwrap_or_else(PoisonError::into_inner);
        engines.retain(|engine| engine.upgrade().inspect(Engine::increment_epoch).is_some());
        !engines.is_empty()
    }

    /// Sleeps on this thread for `pause`. False if no permit is free, or the caller has left.
    fn doze(&self, pause: Duration, left: &Left) -> bool {
        self.dozing
            .try_acquire()
            .is_ok_and(|_dozes| left.sleep(pause))
    }

    /// Marks a guest's turn on a shared thread.
    fn answers(&self) -> Answers<'_> {
        self.answering
            .fetch_add((1 << u32::BITS) + 1, Ordering::SeqCst);
        self.wake_if_parked();
        Answers(self)
    }

    /// A guest begins to spin.
    fn spins(&self) -> Spins<'_> {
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

/// A guest's turn on a shared thread.
struct Answers<'a>(&'a Ticker);

impl Drop for Answers<'_> {
    fn drop(&mut self) {
        self.0.answering.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A guest runs on this thread.
struct Runs;

impl Drop for Runs {
    fn drop(&mut self) {
        SINCE.set(None);
    }
}

/// The trigger that ends a time slice.
#[derive(Clone, Debug)]
pub(crate) enum Slicing {
    /// A tick; CPU time is measured.
    Ticks(Arc<Ticker>),
    /// A count of instructions, which take the time of a virtual core: an inline runtime has no
    /// thread that could tick.
    Fuel,
}

impl Slicing {
    /// The time, for quotas. tokio's clock is the machine's unless a test pauses it.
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

    /// Whether guests that do not ask for it have their instructions counted.
    pub(crate) fn metering(&self) -> Metering {
        if self.is_by_fuel() {
            Metering::Virtual
        } else {
            Metering::Off
        }
    }

    /// Adds an engine whose guests are to be sliced.
    pub(crate) fn add(&self, engine: &Engine) {
        if let Self::Ticks(ticker) = self {
            ticker.add(engine);
        }
    }

    /// Whether a thread is in a guest's turn.
    pub(crate) fn runs_guests(&self) -> bool {
        let Self::Ticks(ticker) = self else {
            return false;
        };
        ticker.shares.is_spinning() || ticker.answering.load(Ordering::SeqCst) as u32 != 0
    }

    /// Ends the thread, where there is one.
    pub(crate) fn close(&self) {
        if let Self::Ticks(ticker) = self {
            ticker.close();
        }
    }
}

/// A guest's future that runs within its account.
///
/// The guest starts on the runtime's shared threads. If it is still busy when its slice ends, it
/// moves to a spinning thread until it waits.
pub(crate) struct Sliced<F: Future> {
    account: Arc<Account>,
    slicing: Slicing,
    pause: Option<Pin<Box<Sleep>>>,
    /// The wait for a turn.
    line: Option<Line>,
    /// `None` while the guest runs on another thread.
    guest: Option<Guest<F>>,
    away: Option<Away<Turned<F>>>,
}

type Line = Pin<Box<dyn Future<Output = Result<OwnedSemaphorePermit, AcquireError>> + Send>>;
/// A guest after its turn, with the poll's result.
type Turned<F> = (Guest<F>, Poll<<F as Future>::Output>);

struct Guest<F> {
    future: Pin<Box<F>>,
    notes: Notes,
    /// The guest was busy when its last slice ended.
    spins: bool,
    has_files: bool,
}

impl<F: Future> Guest<F> {
    /// A slice by the clock, which begins now. Its notes say afterwards whether it has more to do.
    fn run(&mut self, task: &Waker, slice: Slice, now: Instant) -> Poll<F::Output> {
        let _runs = Runs;
        SLICE.set(slice);
        SINCE.set(Some(now));
        HAS_FILES.set(self.has_files);
        let polled = self
            .future
            .as_mut()
            .poll(&mut Context::from_waker(self.notes.begin(task)));
        self.notes.end();
        self.spins = SLICE.get() == Slice::Ended;
        self.has_files = HAS_FILES.get();
        polled
    }

    /// A slice on a thread that answers.
    fn answer(&mut self, ticker: &Ticker, account: &Account, task: &Waker) -> Poll<F::Output> {
        let _answers = ticker.answers();
        if ticker.is_closed() {
            return Poll::Pending;
        }
        let now = Instant::now();
        let time = Turn::begin(now);
        let polled = self.run(task, Slice::Begins, now);
        let nanos = time.end(Instant::now());
        account.charge_cpu(nanos);
        ticker
            .shares
            .answered(nanos, account.weight.load(Ordering::Relaxed));
        polled
    }

    /// Runs slices while the guest spins, the caller waits, no other guest needs the turn, and the
    /// niceness fits. Pauses as the quotas require.
    fn spin(
        &mut self,
        (ticker, account, task): (&Ticker, &Account, &Waker),
        niceness: i32,
        mut turn: Option<OwnedSemaphorePermit>,
        left: &Left,
    ) -> Poll<F::Output> {
        let _spins = ticker.spins();
        // A guest with files may open many in a slice.
        let _is_watched = self.has_files.then(|| ticker.answers());
        let mut since = Instant::now();
        let mut slice = Slice::Begins;
        let mut time = Whole::begin();
        loop {
            if ticker.is_closed() {
                return Poll::Pending;
            }
            let now = Instant::now();
            let polled = self.run(task, slice, now);
            slice = Slice::Runs;
            let nanos = time.look();
            account.charge_cpu(nanos);
            ticker
                .shares
                .spun(nanos, account.weight.load(Ordering::Relaxed), now.elapsed());
            if polled.is_ready() || !self.spins || !self.notes.is_due(task) || left.is_so() {
                return polled;
            }
            loop {
                let pause = account.pause(Instant::now());
                if pause.is_none() && since.elapsed() < TURN {
                    break;
                }
                turn = turn.and_then(|turn| {
                    next_turn(turn, || pause.is_none_or(|pause| ticker.doze(pause, left)))
                });
                if turn.is_none()
                    || ticker
                        .shares
                        .niceness(account.niceness.load(Ordering::Relaxed))
                        != niceness
                {
                    return polled;
                }
                since = Instant::now();
            }
        }
    }
}

/// Runs `between` and takes another turn, unless that fails or another guest waits.
fn next_turn(
    turn: OwnedSemaphorePermit,
    between: impl FnOnce() -> bool,
) -> Option<OwnedSemaphorePermit> {
    let turns = Arc::clone(turn.semaphore());
    drop(turn);
    if between() {
        turns.try_acquire_owned().ok()
    } else {
        None
    }
}

impl<F> Sliced<F>
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    pub(crate) fn new(guest: F, account: Arc<Account>, slicing: Slicing) -> Self {
        let guest = Guest {
            future: Box::pin(guest),
            notes: Notes::default(),
            spins: false,
            has_files: account.may_block,
        };
        Self {
            account,
            slicing,
            pause: None,
            line: None,
            guest: Some(guest),
            away: None,
        }
    }

    /// Waits until its quotas let it run.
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

    /// Waits for its turn.
    fn poll_turn(
        &mut self,
        turns: &Arc<Semaphore>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<OwnedSemaphorePermit>> {
        let line = self
            .line
            .get_or_insert_with(|| Box::pin(Arc::clone(turns).acquire_owned()));
        // The semaphore never closes. An error would just let the guest run.
        let turn = ready!(line.as_mut().poll(cx)).ok();
        self.line = None;
        Poll::Ready(turn)
    }

    /// Its next turn by the clock, here or away.
    fn poll_ticks(&mut self, ticker: &Arc<Ticker>, cx: &mut Context<'_>) -> Poll<Turned<F>> {
        if self.away.is_none() {
            if ticker.is_closed() {
                return Poll::Pending;
            }
            if self.poll_quotas(cx).is_pending() {
                // While it pauses another one may have the turn that it was waiting for.
                self.line = None;
                return Poll::Pending;
            }
            let (spins, has_files) = self
                .guest
                .as_ref()
                .map_or((false, false), |guest| (guest.spins, guest.has_files));
            let turn = match (spins, has_files) {
                (false, false) => None,
                (_, true) => ready!(self.poll_turn(&ticker.with_files, cx)),
                (true, false) => ready!(self.poll_turn(&ticker.spinning, cx)),
            };
            let Some(mut guest) = self.guest.take() else {
                return Poll::Pending;
            };
            if !spins {
                let mut run = || guest.answer(ticker, &self.account, cx.waker());
                let polled = if has_files {
                    block_in_place(run)
                } else {
                    run()
                };
                return Poll::Ready((guest, polled));
            }
            let ticks = Arc::clone(ticker);
            let account = Arc::clone(&self.account);
            let task = cx.waker().clone();
            let niceness = ticker
                .shares
                .niceness(account.niceness.load(Ordering::Relaxed));
            self.away = Some(ticker.threads.run(niceness, move |left| {
                let polled = guest.spin((&ticks, &account, &task), niceness, turn, left);
                (guest, polled)
            }));
        }
        let Some(away) = &mut self.away else {
            return Poll::Pending;
        };
        let turned = ready!(away.poll(cx));
        self.away = None;
        Poll::Ready(turned)
    }

    /// One slice by instructions. A guest whose slice is used up wakes itself while it is polled;
    /// it goes on when the time that the slice takes has passed.
    fn poll_fuel(&mut self, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Some(guest) = &mut self.guest else {
            return Poll::Pending;
        };
        let noted = Noted::new(cx.waker());
        let waker = Waker::from(Arc::clone(&noted));
        let polled = guest.future.as_mut().poll(&mut Context::from_waker(&waker));
        if polled.is_pending() && noted.was_woken() {
            self.pause = Some(Box::pin(tokio::time::sleep(self.account.charge_slice())));
        }
        polled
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
            let goes_on = polled.is_pending() && guest.notes.is_due(cx.waker());
            self.guest = Some(guest);
            if !goes_on {
                return polled;
            }
            if !spins {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}

/// Whether instructions are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Metering {
    /// For a limit of fuel.
    On,
    /// Only for virtual time. Bulk operations count as one instruction, so both compilers count
    /// alike.
    Virtual,
    Off,
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use coracle_runtime::Limits;

    use super::*;
    use crate::http::exchange::Asked;
    use crate::http::reuse::{Busy as _, Counted, Seen};
    use crate::memory::NodeMemory;

    /// Continues after all tasks that were woken earlier. (tokio's own `yield_now` waits for its
    /// next check of the clock.)
    async fn behind_others() {
        let mut was = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut was, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    fn account(slicing: &Slicing) -> Arc<Account> {
        Arc::new(Account::new(
            &Limits::default(),
            &crate::cpu::account::PodAccount::default(),
            &Arc::new(NodeMemory::new(u64::MAX)),
            slicing,
        ))
    }

    #[tokio::test]
    async fn a_long_call_of_the_host_leaves_the_thread_to_others_after_a_slice() {
        let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
        let guest = async {
            let mut threads = Vec::new();
            for _ in 0..10 {
                std::thread::sleep(TICK);
                threads.push(std::thread::current().id());
                poll_fn(|cx| poll_yield(cx)).await;
            }
            threads
        };
        let threads = Sliced::new(guest, account(&slicing), slicing.clone()).await;
        let here = std::thread::current().id();
        assert!(
            threads[0] == here && threads[1..].iter().all(|thread| *thread != here),
            "{here:?}: {threads:?}"
        );
        slicing.close();
    }

    #[test]
    fn a_guest_of_a_service_that_lets_others_go_first_goes_on_in_its_slice() {
        const STEPS: usize = 1_000;
        let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
        let guest = async {
            for _ in 0..STEPS {
                behind_others().await;
            }
        };
        let guest = Seen::new(guest, Arc::default(), Arc::<Counted>::default());
        let mut guest = std::pin::pin!(Sliced::new(guest, account(&slicing), slicing.clone()));
        let mut slices = 1;
        while guest
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_pending()
        {
            slices += 1;
        }
        // One slice is enough, unless the machine has other things to do.
        assert!(slices < STEPS / 10, "{slices}");
        slicing.close();
    }

    #[test]
    fn an_instance_has_another_turn_after_others_where_it_has_several_requests_and_not_for_a_single_one()
     {
        const TURNS: usize = 1_000;
        let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
        let service = Arc::<Counted>::default();
        let has_more = Arc::new(AtomicBool::new(false));
        let work = Arc::clone(&has_more);
        let guest = poll_fn(move |cx| {
            if work.swap(false, Ordering::Relaxed) {
                cx.waker().wake_by_ref();
            }
            Poll::<()>::Pending
        });
        let guest = Seen::new(guest, Arc::default(), Arc::clone(&service));
        let mut guest = std::pin::pin!(Sliced::new(guest, account(&slicing), slicing.clone()));
        let mut is_woken_by_a_turn = || {
            has_more.store(true, Ordering::Relaxed);
            let task = Noted::new(Waker::noop());
            assert!(
                guest
                    .as_mut()
                    .poll(&mut Context::from_waker(&Waker::from(Arc::clone(&task))))
                    .is_pending()
            );
            task.was_woken()
        };
        let ask = || service.pool().ask(http::Request::new(Asked::default())).0;
        let _one = ask();
        // A slice that is over wakes it, too: on a busy machine some are.
        assert!((0..TURNS).any(|_| !is_woken_by_a_turn()));
        let _other = ask();
        assert!((0..TURNS).all(|_| is_woken_by_a_turn()));
        slicing.close();
    }

    #[tokio::test]
    async fn a_guest_over_its_quota_pauses_on_the_thread_that_it_has_for_itself() {
        const SLICES: usize = 50;
        let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
        let limits = Limits {
            cpu_millis: Some(200),
            ..Limits::default()
        };
        let mut account = Account::new(
            &limits,
            &crate::cpu::account::PodAccount::default(),
            &Arc::new(NodeMemory::new(u64::MAX)),
            &slicing,
        );
        // It comes no earlier than that, and stays where it is however busy the machine is.
        *account.niceness.get_mut() = 0;
        let account = Arc::new(account);
        let guest = async {
            let mut threads = Vec::new();
            for _ in 0..SLICES {
                let began = Instant::now();
                while began.elapsed() < TICK {}
                threads.push(std::thread::current().id());
                poll_fn(|cx| poll_yield(cx)).await;
            }
            threads
        };
        let began = Instant::now();
        let threads = Sliced::new(guest, Arc::clone(&account), slicing.clone()).await;
        let took = began.elapsed();
        assert!(
            threads[2..].iter().all(|thread| *thread == threads[1]),
            "{threads:?}"
        );
        // The guest has spent its burst by its first pause.
        let used = Duration::from_nanos(account.usage().cpu_nanos);
        assert!(
            took + Duration::from_millis(100) > used * 5,
            "{used:?} in {took:?}"
        );
        slicing.close();
    }

    #[tokio::test]
    async fn guests_that_spin_leave_the_thread_and_take_turns_however_many_they_are() {
        let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
        let account = account(&slicing);
        let here = std::thread::current().id();
        // Slices here and elsewhere.
        let slices: Arc<[[AtomicUsize; 2]; 3 * SPINNING_EACH]> = Arc::default();
        for number in 0..slices.len() {
            let slices = Arc::clone(&slices);
            // It sees two ticks each time that it runs, and never ends.
            let guest = poll_fn(move |cx| {
                let is_elsewhere = usize::from(std::thread::current().id() != here);
                slices[number][is_elsewhere]
                    .fetch_add(usize::from(is_over() | is_over()), Ordering::Relaxed);
                cx.waker().wake_by_ref();
                Poll::<()>::Pending
            });
            tokio::spawn(Sliced::new(guest, Arc::clone(&account), slicing.clone()));
        }
        let count = |place: usize| {
            slices
                .iter()
                .map(move |slices| slices[place].load(Ordering::Relaxed))
        };
        while count(1).any(|slices| slices < 5) {
            behind_others().await;
        }
        assert!(count(0).all(|slices| slices == 1), "{slices:?}");
        slicing.close();
    }
}
