//! One client's connection to a database.
//!
//! A request runs in blocking steps. A step never waits for other writers or for a confirmation. It
//! ends with a [`Need`] instead, for which the [`SessionHandle`](super::SessionHandle) waits.

mod attempts;
mod failure;
mod results;
mod supervision;
mod transfer;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_runtime::{DatabaseError, SqlCounters, SqlRows};
use parking_lot::Mutex;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::{
    Batch, Connection, ErrorCode, InterruptHandle, MAIN_DB, Statement, TransactionState,
};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

pub(super) use self::failure::Failure;
use self::failure::describe;
use self::results::Results;
use self::supervision::{NewVirtualTable, Supervision, limit_virtual_tables, supervise};
pub(super) use self::supervision::{VIRTUAL_TABLES_MAX, count_virtual_tables};
use self::transfer::Export;
use super::brief::{BRIEF_BYTES_MAX, Shape, begins_with, is_one_query, may_be_brief};
use super::context::Context;
use super::counters::Counters;
use super::database::{Database, REPLACED, limit_pages};
use super::import::Import;
use super::memory::Reservation;
use super::pace::{Lender, Pace};
use super::queue::Turn;
use super::readers::Reader;
use super::temporary::{TemporaryFiles, TemporaryStorage};
use super::virtual_time::{self, VirtualTime};
use super::{Client, initialize};
use crate::protocol::{Parameters, Ran, Reply, Request, Settings};

/// How long a statement waits for the writers before it.
pub(super) const WRITER_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of SQLite's instructions between two checks for cancellation.
pub(super) const INSTRUCTIONS_PER_CHECK: i32 = 1000;

/// What a request waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Need {
    /// Its next step can run on any thread.
    Thread,
    /// Its next step must follow the earlier writers.
    Turn,
    /// It has a reply, which may be sent once all that it wrote or saw is durable, and was current.
    Confirmation,
    #[default]
    Nothing,
}

/// Whether a session has become the writer since its last step.
#[derive(Debug)]
pub(super) enum Admission {
    Unchanged,
    /// Like `Unchanged`, but the step runs on its caller's thread, so it must be brief.
    Borrowed,
    /// Like `Borrowed`, but the thread and the connection are those of a queue.
    Queued(Arc<Reader>),
    Granted(Turn),
    /// It has waited too long, or was canceled.
    Refused,
}

/// How a step has ended, if it has not failed.
#[derive(Debug)]
enum Progress {
    Paused(Need),
    Finished,
    Exported(Bytes),
}

/// What a request keeps between its steps.
#[derive(Debug, Default)]
struct Call {
    request: Option<Request>,
    need: Need,
    was_in_transaction: bool,
    /// The length of the part of a script that has run, in bytes.
    offset: usize,
    results: Vec<SqlRows>,
    reply: Option<Reply>,
}

#[derive(Debug)]
pub(crate) struct Session {
    /// This is the first field, so that it releases SQLite's locks before `turn` admits the next
    /// writer.
    connection: Connection,
    /// This precedes `database`, so that its file is gone before that can be opened anew.
    import: Option<Import>,
    /// Present while the session is the database's writer.
    turn: Option<Turn>,
    pub(super) database: Arc<Database>,
    /// The size of the claim from which the connection's page limit was computed.
    capacity: Cell<Option<u64>>,
    call: Call,
    pub(super) context: Context,
    supervision: Arc<Mutex<Supervision>>,
    /// Whether the volume has confirmed what the open transaction reads.
    is_snapshot_confirmed: bool,
    export: Option<Export>,
    /// The memory of the last reply's rows, until that reply has been sent.
    result_memory: Reservation,
    counters: Arc<Counters>,
    /// Whether the connection may have settings, temporary objects or attached databases.
    may_have_state: bool,
    /// Whether the next request is the first one of another of the client's connections.
    is_renewed: bool,
    /// Whether the client may know of a later schema than the connection does.
    may_have_old_schema: bool,
    pub(super) client: Arc<Client>,
    _slot: OwnedSemaphorePermit,
}

impl Session {
    /// Opens a connection. `cancel` interrupts its requests. This blocks.
    pub(crate) fn open(
        database: Arc<Database>,
        client: &Arc<Client>,
        storage: TemporaryStorage,
        settings: &Settings,
        cancel: CancellationToken,
        virtual_time: Option<VirtualTime>,
    ) -> Result<Self, DatabaseError> {
        initialize()?;
        let slot = client.admit_session()?;
        let temporary = TemporaryFiles::new(storage, Arc::clone(&client.temporary_files));
        let is_virtual = virtual_time.is_some();
        let pace = Pace::new(cancel, Arc::clone(&client.cpu), virtual_time);
        let context = Context {
            files: Arc::clone(&database.files),
            budget: Arc::clone(&client.budget),
            pace: Arc::new(pace),
            temporary: Arc::new(temporary),
        };
        let _entered = context.enter();
        let supervision = Arc::<Mutex<Supervision>>::default();
        let counters = Arc::<Counters>::default();
        let connect = || -> Result<Connection, Failure> {
            let mut connection = database.connect(client.budget.limit())?;
            counters.install(&connection)?;
            if is_virtual {
                virtual_time::install(&connection)?;
            }
            supervise(&mut connection, &supervision, &context.pace)?;
            for (name, value) in settings {
                connection.pragma_update(None, name, value)?;
            }
            Ok(connection)
        };
        let connection = connect().map_err(|failure| describe(&failure, &context))?;
        Ok(Self {
            connection,
            import: None,
            turn: None,
            database,
            capacity: Cell::new(None),
            call: Call::default(),
            context,
            supervision,
            is_snapshot_confirmed: false,
            export: None,
            result_memory: Reservation::new(Arc::clone(&client.budget)),
            counters,
            may_have_state: !settings.is_empty(),
            is_renewed: false,
            may_have_old_schema: false,
            client: Arc::clone(client),
            _slot: slot,
        })
    }

    pub(super) fn interrupt_handle(&self) -> InterruptHandle {
        self.connection.get_interrupt_handle()
    }

    pub(crate) fn in_transaction(&self) -> bool {
        !self.connection.is_autocommit() || self.import.is_some()
    }

    /// Returns whether other writers have to wait for this session.
    pub(crate) fn is_writer(&self) -> bool {
        self.turn.is_some()
    }

    pub(crate) fn is_transferring(&self) -> bool {
        self.export.is_some() || self.import.is_some()
    }

    /// Makes the session look new to its next request. Returns `false` if that is not possible.
    pub(crate) fn renew(&mut self) -> bool {
        self.is_renewed = self.can_look_new();
        self.is_renewed
    }

    pub(crate) fn can_look_new(&self) -> bool {
        !self.may_have_state && !self.in_transaction() && !self.is_transferring()
    }

    /// Stops charging the client for the last reply. Call this once the reply has been sent.
    pub(crate) fn release_result(&mut self) {
        self.result_memory.release();
    }

    /// Hands the charge for the last reply to whoever keeps that reply.
    pub(crate) fn take_result_memory(&mut self) -> Reservation {
        let empty = Reservation::new(Arc::clone(&self.client.budget));
        std::mem::replace(&mut self.result_memory, empty)
    }

    /// Accepts a request, without running any of it.
    pub(super) fn begin(&mut self, mut request: Request) {
        self.release_result();
        self.context.pace.begin_request();
        *self.context.temporary.error.lock() = None;
        let was_in_transaction = self.in_transaction();
        *self.supervision.lock() = Supervision {
            refuses_transactions: matches!(request, Request::Script(_)) && was_in_transaction,
            ..Supervision::default()
        };
        let mut need = Need::Thread;
        if let Request::Execute { sql, .. } | Request::Script(sql) = &mut request {
            // Without a NUL, SQLite copies the rest of a script for each of its statements.
            sql.reserve_exact(1);
            sql.push('\0');
            if !self.is_writer() {
                need = first_need(sql);
            }
        }
        self.call = Call {
            request: Some(request),
            need,
            was_in_transaction,
            ..Call::default()
        };
    }

    pub(super) fn need(&self) -> Need {
        self.call.need
    }

    /// Returns whether a request that has just begun is worth a try on its caller's thread.
    pub(super) fn may_be_brief(&self) -> bool {
        match &self.call.request {
            Some(request) if request.size() > BRIEF_BYTES_MAX => false,
            Some(Request::Execute { sql, .. }) => may_be_brief(sql, self.is_writer()),
            Some(Request::Script(sql)) => is_one_query(sql),
            _ => false,
        }
    }

    /// Returns whether a request that needs another step may already have had an effect.
    pub(super) fn has_run_statements(&self) -> bool {
        self.call.offset > 0
    }

    /// Ends a request whose last need has been met.
    pub(super) fn take_reply(&mut self) -> Reply {
        let call = std::mem::take(&mut self.call);
        if call.need == Need::Confirmation {
            self.is_snapshot_confirmed =
                transaction_state(&self.connection) != TransactionState::None;
        }
        call.reply.expect("the last step leaves a reply")
    }

    /// Runs the request until it has to wait. Returns the turn if the next writer may have it.
    pub(super) fn step(&mut self, admission: Admission) -> Option<Turn> {
        let _entered = self.context.enter();
        let admission = match admission {
            Admission::Granted(turn) => {
                self.turn = Some(turn);
                Admission::Unchanged
            }
            other => other,
        };
        let runs_here = !matches!(admission, Admission::Queued(_));
        // Nothing has run yet, so the client can safely try in another session.
        if !self.has_run_statements()
            && let Some(reason) = self.prepare_connection(runs_here)
        {
            self.call.need = Need::Nothing;
            self.call.reply = Some(Reply::Ended(reason));
            return self.turn.take_if(|_| !has_write_lock(&self.connection));
        }
        let request = self.call.request.take().expect("a request has begun");
        let paced = self.context.pace.begin_step();
        let progress = match (&admission, &request) {
            (Admission::Refused, _) => Err(Failure::Locked),
            (Admission::Borrowed, _) => self.try_briefly(&request, Lender::Caller),
            (Admission::Queued(reader), _) => Ok(self.try_in_queue(reader, &request)),
            (_, Request::Execute { sql, parameters }) => self.execute(sql, parameters),
            (_, Request::Script(sql)) => self.script(sql),
            (_, Request::Import(step)) => self.import(step),
            (_, Request::Export) => self.export(),
            (_, Request::Open(_) | Request::Close | Request::Renew | Request::ShareBarrier) => {
                Err(Failure::Unexpected)
            }
        };
        let released = self.release_turn();
        drop(paced);
        self.may_have_state |= self.supervision.lock().may_leave_state;
        if !self.in_transaction() {
            self.is_snapshot_confirmed = false;
        }
        self.conclude_step(request, progress);
        released
    }

    /// Prepares the connection for a request. Returns why the session has to end, if it has to.
    fn prepare_connection(&mut self, runs_here: bool) -> Option<String> {
        let end_reason = self.database.end_reason();
        if end_reason.is_some() {
            return end_reason;
        }
        if std::mem::take(&mut self.is_renewed) {
            self.counters.reset(&self.connection);
            self.may_have_old_schema = true;
        }
        // After a query on another connection, the client may know more than this one.
        if std::mem::replace(&mut self.may_have_old_schema, !runs_here) && runs_here {
            let refreshed = refresh_schema(&self.connection);
            return refreshed.err().map(|error| error.to_string());
        }
        None
    }

    /// Decides what the request needs next, and builds its reply if it is over.
    fn conclude_step(&mut self, request: Request, progress: Result<Progress, Failure>) {
        // A transaction sees only its snapshot and its own writes, and its end is confirmed anyway.
        // So it holds its locks for one round trip at most, and for none if it only writes.
        let reveals_nothing = matches!(progress, Ok(Progress::Finished))
            && self.call.results.is_empty()
            && !matches!(request, Request::Script(_));
        self.call.need = if self.is_snapshot_confirmed || (reveals_nothing && self.in_transaction())
        {
            Need::Nothing
        } else {
            Need::Confirmation
        };
        let reply = match progress {
            Ok(Progress::Paused(need)) => {
                self.call.need = need;
                self.call.request = Some(request);
                return;
            }
            Ok(Progress::Exported(chunk)) => Reply::Chunk(chunk),
            Ok(Progress::Finished) => {
                let results = std::mem::take(&mut self.call.results);
                self.reply(Ok(results))
            }
            Err(failure) if matches!(request, Request::Export) => {
                Reply::Refused(describe(&failure, &self.context))
            }
            // An import has deleted the files under the request. Once that is durable, nothing that
            // the request did remains, so the client may send it again.
            Err(_) if self.context.files.is_replaced() => {
                self.call.need = Need::Confirmation;
                Reply::Ended(REPLACED.into())
            }
            Err(failure) => self.reply(Err(failure)),
        };
        self.call.reply = Some(reply);
    }

    fn reply(&self, result: Result<Vec<SqlRows>, Failure>) -> Reply {
        if let Err(Failure::Sqlite(error)) = &result
            && error.sqlite_error_code() == Some(ErrorCode::SystemIoFailure)
        {
            return Reply::Lost("the database's volume failed to read or write".into());
        }
        let mut supervision = std::mem::take(&mut *self.supervision.lock());
        // SQLite ignores some settings inside a transaction, so those must not be repeated.
        if self.call.was_in_transaction {
            supervision.settings.clear();
        }
        let result = result.map_err(|failure| match supervision.refusal {
            Some(refusal) => DatabaseError::Statement(refusal.to_string()),
            None => describe(&failure, &self.context),
        });
        let mut counters = SqlCounters {
            cpu_nanos: self.context.pace.cpu_nanos(),
            ..SqlCounters::default()
        };
        let is_confirmed = self.is_snapshot_confirmed || self.call.need == Need::Confirmation;
        if is_confirmed {
            counters.changes = self.counters.changes(&self.connection);
            counters.last_insert_rowid = self.connection.last_insert_rowid();
        }
        Reply::Ran(Ran {
            result,
            counters,
            is_confirmed,
            in_transaction: self.in_transaction(),
            settings: supervision.settings,
            is_reusable: self.can_look_new() && self.client.can_spare_a_session(),
        })
    }

    fn execute(&mut self, sql: &str, parameters: &Parameters) -> Result<Progress, Failure> {
        let parameters = parameters.decode().ok_or(Failure::Parameters)?;
        refuse_inner_nul(sql)?;
        self.supervision.lock().shape = Shape::Unknown;
        // `Connection::prepare` would find further statements by recursion, which a client could
        // use to overflow the stack.
        let mut batch = Batch::new(&self.connection, sql);
        let Some(mut statement) = batch.next()? else {
            return Ok(Progress::Finished);
        };
        if !matches!(batch.next(), Ok(None)) {
            return Err(Failure::MultipleStatements);
        }
        if !statement.readonly() && !self.is_writer() {
            return Ok(Progress::Paused(Need::Turn));
        }
        let pace = &self.context.pace;
        if pace.is_borrowing() {
            let shape = self.supervision.lock().shape;
            match shape {
                Shape::Query => {}
                Shape::OneRow if !pace.has_overrun() => pace.keep_thread(),
                _ => return Ok(Progress::Paused(Need::Thread)),
            }
        }
        self.apply_limits(&statement)?;
        Results::new(
            &self.context,
            &mut self.call.results,
            &mut self.result_memory,
        )
        .run(&mut statement, &parameters)?;
        Ok(Progress::Finished)
    }

    fn script(&mut self, sql: &str) -> Result<Progress, Failure> {
        if !self.has_run_statements() {
            refuse_inner_nul(sql)?;
        }
        let mut batch = Batch::new(&self.connection, &sql[self.call.offset..]);
        while let Some(mut statement) = batch.next()? {
            if !statement.readonly() && !self.is_writer() {
                return Ok(Progress::Paused(Need::Turn));
            }
            self.apply_limits(&statement)?;
            // A batch does not tell its position. Only a statement without parameters can run here,
            // so this is exactly the text that SQLite has consumed.
            let text = statement.expanded_sql().ok_or(Failure::NoRoomForText)?;
            Results::new(
                &self.context,
                &mut self.call.results,
                &mut self.result_memory,
            )
            .run(&mut statement, &[])?;
            self.call.offset += text.len();
            self.supervision.lock().new_virtual_table = NewVirtualTable::Unknown;
            if self.connection.is_autocommit() {
                self.is_snapshot_confirmed = false;
            }
            // The other writers get the turn and this thread between two transactions.
            let rest = &sql[self.call.offset..];
            if self.is_writer() && !has_write_lock(&self.connection) && rest.trim_start() != "\0" {
                return Ok(Progress::Paused(first_need(rest)));
            }
        }
        Ok(Progress::Finished)
    }

    /// Limits what a statement that was just compiled may add to the database.
    fn apply_limits(&self, statement: &Statement<'_>) -> Result<(), Failure> {
        if !statement.readonly() {
            // The claim may have grown since the last write.
            let capacity = self.context.files.volume.usage()?.capacity;
            if self.capacity.get() != Some(capacity) {
                self.supervision.lock().is_trusted = true;
                let limited = limit_pages(&self.connection, capacity);
                self.supervision.lock().is_trusted = false;
                limited?;
                self.capacity.set(Some(capacity));
            }
        }
        limit_virtual_tables(&self.connection, &self.supervision)
    }

    /// Gives up the turn, unless an import or SQLite's write lock still needs it.
    fn release_turn(&mut self) -> Option<Turn> {
        let is_needed = self.import.is_some() || has_write_lock(&self.connection);
        let turn = self.turn.take_if(|_| !is_needed)?;
        if self.connection.is_autocommit()
            && let Ok(usage) = self.context.files.volume.usage()
        {
            // The checkpoint's pragma must not keep the session from being reused.
            self.supervision.lock().is_trusted = true;
            self.database.limit_wal(&self.connection, usage);
            self.supervision.lock().is_trusted = false;
        }
        if self.can_look_new() && !self.client.can_cache_writes() {
            // It cannot fail on an open connection.
            let _ = self.connection.release_memory();
        }
        Some(turn)
    }
}

/// SQLite notices a new schema when a statement runs, but one may not compile with the old.
fn refresh_schema(connection: &Connection) -> rusqlite::Result<()> {
    let probe = "SELECT 1 FROM main.sqlite_schema LIMIT 0";
    connection.prepare(probe)?.exists([]).map(drop)
}

fn transaction_state(connection: &Connection) -> TransactionState {
    let state = connection.transaction_state(Some(MAIN_DB));
    state.expect("every connection has a main database")
}

fn has_write_lock(connection: &Connection) -> bool {
    transaction_state(connection) == TransactionState::Write
}

/// Recognizes the usual writes by their first words. Any other write takes one more step, in which
/// SQLite compiles it and finds that it needs the turn.
fn first_need(sql: &str) -> Need {
    let writes = ["INSERT", "UPDATE", "DELETE", "REPLACE", "BEGIN IMMEDIATE"];
    if writes.into_iter().any(|words| begins_with(sql, words)) {
        Need::Turn
    } else {
        Need::Thread
    }
}

/// SQLite would silently ignore everything after a NUL that precedes the final one.
fn refuse_inner_nul(sql: &str) -> Result<(), Failure> {
    if sql.find('\0') == Some(sql.len() - 1) {
        Ok(())
    } else {
        Err(Failure::Nul)
    }
}
