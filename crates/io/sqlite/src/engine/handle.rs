//! The async side of a session. It does all of a request's waiting, so that the request has a
//! thread only while SQLite works on it.
//!
//! A commit only appends to the volume's pending changes, and the next writer starts at once. The
//! reply then waits until the volume confirms them, so concurrent commits share a round trip.

use std::sync::Arc;

use coracle_runtime::barrier::Barrier;
use coracle_runtime::budget::{Guard, TakeError};
use coracle_volume::FileError;
use parking_lot::{Mutex, MutexGuard};
use rusqlite::InterruptHandle;
use tokio::runtime::Handle;
use tokio::sync::oneshot::{self, error::RecvError};
use tokio::time::{sleep, timeout};

use super::confirmations::{Confirmations, Waiter};
use super::continuation::continue_here;
use super::pace::Pace;
use super::queue::{Ticket, Turn, run_waiting_jobs};
use super::readers::Reader;
use super::session::{Admission, Need, WRITER_TIMEOUT};
use super::threads::Threads;
use super::{Client, Database, Session};
use crate::protocol::{Reply, Request};

/// Why a request has no reply of its own.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    NoThread(#[from] TakeError),
    #[error(transparent)]
    Unconfirmed(#[from] FileError),
    #[error("the statement's thread has stopped")]
    Stopped(#[from] RecvError),
}

/// Runs the requests of a session, one at a time.
pub(crate) struct SessionHandle {
    session: Arc<Mutex<Session>>,
    database: Arc<Database>,
    client: Arc<Client>,
    pace: Arc<Pace>,
    threads: Threads,
    /// Stops the running statement at its next loop, however slow its instructions are.
    interrupt: InterruptHandle,
    /// The session's latest place among the writers.
    ticket: Option<Ticket>,
    /// Tells whether the thread that polls a request is set aside for the client.
    pub(crate) may_block: fn() -> bool,
    /// Where its brief queries run otherwise. `None` gives each a thread of its own.
    reader: Option<Arc<Reader>>,
    /// That of the next or the current request.
    barrier: Barrier,
}

impl SessionHandle {
    pub(crate) fn new(session: Session, runtime: Handle) -> Self {
        let pace = Arc::clone(&session.context.pace);
        Self {
            database: Arc::clone(&session.database),
            client: Arc::clone(&session.client),
            threads: match pace.virtual_time {
                Some(_) => Threads::Inline(runtime),
                None => Threads::LowPriority(runtime),
            },
            pace,
            interrupt: session.interrupt_handle(),
            session: Arc::new(Mutex::new(session)),
            ticket: None,
            may_block: || false,
            reader: None,
            barrier: Barrier::New,
        }
    }

    /// Lets brief queries do without a thread of their own.
    pub(crate) fn share_reader_threads(&mut self) {
        // Under virtual time, there are no threads to save.
        if self.pace.virtual_time.is_none() {
            self.reader = Some(self.client.readers.assign(&self.database));
        }
    }

    /// Call this only between requests, when no other thread has the session.
    pub(crate) fn session(&self) -> MutexGuard<'_, Session> {
        self.session.lock()
    }

    /// Makes sure that this node is still the writer, unless that is known.
    ///
    /// A node that was cut off learns of its successor only some time after its return. A statement
    /// that it ran meanwhile would have an unknown outcome, but a session can simply begin again.
    pub(crate) async fn confirm_writer(&self) -> Result<(), Reply> {
        let confirmations = &self.database.confirmations;
        // Under virtual time, every node learns of a new writer at once.
        if self.pace.virtual_time.is_some() || confirmations.is_recent() {
            return Ok(());
        }
        let (waiter, done) = oneshot::channel();
        confirmations.request(&self.threads, waiter);
        let confirmed = async { Ok::<_, StepError>(done.await??) }.await;
        confirmed.map_err(|error| Reply::Ended(error.to_string()))
    }

    /// Spares the next request the proof that this node is still the writer, if it only reads. The
    /// last one must have had that proof, or shared it.
    pub(crate) fn share_barrier(&mut self) {
        self.barrier = Barrier::Shared;
    }

    /// A caller that drops the future must [close](Self::close) the session.
    pub(crate) async fn run(&mut self, request: Request) -> Reply {
        let reply = self.run_steps(request).await;
        self.barrier = Barrier::New;
        let Some(time) = &self.pace.virtual_time else {
            return reply;
        };
        // The request has run in one instant, and its reply comes later.
        sleep(time.reply_delay()).await;
        // The writer may have crashed after the commit.
        match self.database.files.volume.usage() {
            Err(error) if reply.continues_session() => Reply::Lost(error.to_string()),
            _ => reply,
        }
    }

    async fn run_steps(&mut self, request: Request) -> Reply {
        let _slot = match self.client.slot_of(&self.database).await {
            Ok(slot) => slot,
            Err(error) => return Reply::Ended(error.to_string()),
        };
        self.session().begin(request);
        let mut may_be_brief = self.session().may_be_brief();
        loop {
            let need = self.session().need();
            let stepped = match need {
                Need::Thread if std::mem::take(&mut may_be_brief) => self.step_briefly().await,
                Need::Thread => self.step_on_own_thread(Admission::Unchanged).await,
                Need::Turn => self.step_in_turn().await,
                // A step ends only after the confirmation that it needs.
                Need::Confirmation | Need::Nothing => return self.session().take_reply(),
            };
            match stepped {
                Ok(()) => {}
                Err(StepError::NoThread(error)) if !self.session().has_run_statements() => {
                    return Reply::Ended(error.to_string());
                }
                Err(error) => return Reply::Lost(error.to_string()),
            }
        }
    }

    async fn step_briefly(&self) -> Result<(), StepError> {
        if (self.may_block)() {
            return self.step_on_caller().await;
        }
        // Another connection knows neither its transaction nor its settings or temporary tables.
        let is_plain = self.session().can_look_new();
        match &self.reader {
            Some(reader) if is_plain => self.step_in_queue(reader).await,
            _ => self.step_on_own_thread(Admission::Unchanged).await,
        }
    }

    async fn step_in_queue(&self, reader: &Arc<Reader>) -> Result<(), StepError> {
        let thread = self.client.thread().await?;
        let (waiter, done) = oneshot::channel();
        let step = self.step(waiter, Some(thread));
        let admission = Admission::Queued(Arc::clone(reader));
        let work = Box::new(move |turn| {
            drop(step.run(admission));
            Some(turn)
        });
        reader.queue.push(self.threads.clone(), work);
        Ok(done.await??)
    }

    async fn step_on_caller(&self) -> Result<(), StepError> {
        let (waiter, done) = oneshot::channel();
        // Other writers do not run on this thread.
        drop(self.step(waiter, None).run(Admission::Borrowed));
        Ok(done.await??)
    }

    async fn step_on_own_thread(&self, admission: Admission) -> Result<(), StepError> {
        // The writer's thread belongs to the database, so that busy readers cannot make a session
        // keep the write lock.
        let is_writer = self.session().is_writer();
        let thread = if is_writer {
            None
        } else {
            Some(self.client.thread().await?)
        };
        let (waiter, done) = oneshot::channel();
        let step = self.step(waiter, thread);
        self.threads
            .spawn(move || run_waiting_jobs(step.run(admission)));
        Ok(done.await??)
    }

    async fn step_in_turn(&mut self) -> Result<(), StepError> {
        self.barrier = Barrier::New;
        let (waiter, mut done) = oneshot::channel();
        let step = self.step(waiter, None);
        let work = Box::new(move |turn| step.run(Admission::Granted(turn)));
        let ticket = self.database.writers.push(self.threads.clone(), work);
        self.ticket = Some(ticket);
        let waiting = self.pace.cancel.run_until_cancelled(&mut done);
        if let Ok(Some(result)) = timeout(WRITER_TIMEOUT, waiting).await {
            return Ok(result??);
        }
        if self.database.writers.withdraw(ticket) {
            return self.step_on_own_thread(Admission::Refused).await;
        }
        Ok(done.await??)
    }

    fn step(&self, waiter: Waiter, thread: Option<Guard>) -> Step {
        Step {
            session: Arc::clone(&self.session),
            confirmations: Arc::clone(&self.database.confirmations),
            threads: self.threads.clone(),
            thread,
            waiter,
            barrier: self.barrier,
        }
    }

    /// Stops the current request, and ends the session without blocking.
    pub(crate) fn close(self) {
        self.pace.cancel.cancel();
        if let Some(ticket) = self.ticket {
            self.database.writers.withdraw(ticket);
        }
        match Arc::into_inner(self.session).map(Mutex::into_inner) {
            // The running step drops the session.
            None => self.interrupt.interrupt(),
            Some(session) if session.can_look_new() => {}
            // Rolling back, abandoning an import and deleting temporary tables may all block.
            Some(session) => self.threads.spawn(|| drop(session)),
        }
    }
}

/// The part of a request that runs until it has to wait.
struct Step {
    session: Arc<Mutex<Session>>,
    confirmations: Arc<Confirmations>,
    threads: Threads,
    thread: Option<Guard>,
    waiter: Waiter,
    barrier: Barrier,
}

impl Step {
    /// Returns the writer's turn if the session has finished with it.
    fn run(self, admission: Admission) -> Option<Turn> {
        let released = self.session.lock().step(admission);
        let needs_confirmation = self.needs_confirmation();
        // A session that ends right after its reply must free everything at once.
        drop(self.session);
        drop(self.thread);
        if needs_confirmation {
            // Asking from here spares the session's task a wakeup.
            self.confirmations.request(&self.threads, self.waiter);
            return released;
        }
        let wake = || {
            // The session may have ended.
            let _ = self.waiter.send(Ok(()));
        };
        match released {
            // The next writer is waiting for this thread.
            Some(_) => wake(),
            None => continue_here(wake),
        }
        released
    }

    fn needs_confirmation(&self) -> bool {
        let session = self.session.lock();
        // The time tells the guest something from outside, so the data must be at least as new.
        let is_covered = self.barrier == Barrier::Shared
            && !session.in_transaction()
            && !session.context.pace.has_read_clock()
            && self.confirmations.are_all_durable();
        session.need() == Need::Confirmation && !is_covered
    }
}
