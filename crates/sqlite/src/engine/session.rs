//! One client's connection to a database. Every method blocks, unless it is async.
//!
//! A commit only appends to the volume's pending changes, and the next writer starts at once. The
//! reply then waits until the volume confirms them, so concurrent commits share a round trip.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_runtime::{DatabaseError, SqlCounters, SqlRows, SqlValue};
use coracle_volume::FileError;
use parking_lot::Mutex;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::ValueRef;
use rusqlite::{
    Batch, Connection, ErrorCode, InterruptHandle, Statement, TransactionState, params_from_iter,
};
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::counters::Counters;
use super::database::{
    Database, FORMAT_VERSIONS, FORMAT_WITHOUT_WAL, REPLACED, limit_pages, truncate_wal,
};
use super::files::{File, Role};
use super::import::{Import, ImportError};
use super::memory::{RECALLED, Reservation, STACK_BYTES_MAX};
use super::pace::{Pace, STATEMENT_TIMEOUT};
use super::policy::{self, Refusal, Verdict};
use super::temporary::{TemporaryFiles, TemporaryStorage};
use super::virtual_time::{self, VirtualTime};
use super::{Client, acquire, initialize};
use crate::protocol::{ImportStep, RESULT_BYTES_MAX, Ran, Reply, Request, Settings};

/// How long a statement waits for the writers before it.
const WRITER_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of SQLite's instructions between two checks for cancellation.
pub(super) const INSTRUCTIONS_PER_CHECK: i32 = 1000;
/// The maximum number of virtual tables. One can keep another open, and SQLite closes such a chain
/// by recursion, without an allocation that could fail.
pub(super) const VIRTUAL_TABLES_MAX: usize = 256;
/// The bytes in each part of an export.
const EXPORT_CHUNK_BYTES: usize = 1 << 20;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    Volume(#[from] FileError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error("database is locked: other transactions held it for {} seconds", WRITER_TIMEOUT.as_secs())]
    Locked,
    #[error("database is locked: a long transaction prevents the export; try again")]
    ExportBlocked,
    #[error(
        "the result is larger than {0} bytes; a statement with RETURNING has still made its changes"
    )]
    ResultTooLarge(usize),
    #[error(
        "out of memory: the pod's other statements leave no room for the result; a statement with RETURNING has still made its changes"
    )]
    NoRoomForResult,
    #[error("a call may have only one statement")]
    MultipleStatements,
    #[error("the statement has a NUL character")]
    Nul,
    #[error("the statement has too many parameters")]
    Parameters,
    #[error("a database may have at most {VIRTUAL_TABLES_MAX} virtual tables")]
    VirtualTables,
    #[error("the request is not valid in this state of the session")]
    Unexpected,
}

/// Whether the current statement creates a virtual table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum NewVirtualTable {
    #[default]
    Unknown,
    Yes,
    /// It runs without a count, so it must not create one if SQLite compiles it again.
    No,
}

/// What the session shares with the callbacks of its connection.
#[derive(Debug, Default)]
struct Supervision {
    /// Whether the session is running a statement of its own, to which the policy does not apply.
    is_trusted: bool,
    refuses_transactions: bool,
    new_virtual_table: NewVirtualTable,
    refusal: Option<Refusal>,
    settings: Settings,
    may_leave_state: bool,
}

impl Supervision {
    fn authorize(&mut self, context: &AuthContext<'_>) -> Authorization {
        self.may_leave_state |= !self.is_trusted && policy::may_leave_state(context);
        let action = &context.action;
        let verdict = match action {
            _ if self.is_trusted => Verdict::Allow,
            AuthAction::Transaction { .. } if self.refuses_transactions => {
                Verdict::Refuse(Refusal::Transaction)
            }
            AuthAction::CreateVtable { .. } if self.new_virtual_table == NewVirtualTable::No => {
                Verdict::Refuse(Refusal::SchemaChanged)
            }
            AuthAction::CreateVtable { .. } => {
                self.new_virtual_table = NewVirtualTable::Yes;
                Verdict::Allow
            }
            _ => policy::decide(action),
        };
        match verdict {
            Verdict::Allow => Authorization::Allow,
            Verdict::Setting { name, value } => {
                self.settings.insert(name.to_owned(), value.to_owned());
                Authorization::Allow
            }
            Verdict::Ignore => Authorization::Ignore,
            Verdict::Refuse(refusal) => {
                self.refusal = Some(refusal);
                Authorization::Deny
            }
        }
    }
}

/// A session's place in the queue of writers, and what it needs to wait there.
#[derive(Debug)]
struct Turn {
    database: Arc<Database>,
    /// `None` under virtual time, where the thread must not block.
    runtime: Option<Handle>,
    /// Set if a statement has failed only because it could not wait.
    would_block: bool,
    cancel: CancellationToken,
    permit: Option<OwnedSemaphorePermit>,
    /// The size of the claim from which the connection's page limit was computed.
    capacity: Option<u64>,
}

/// The progress of an export.
#[derive(Debug)]
struct Export {
    file: File,
    offset: u64,
}

#[derive(Debug)]
pub(crate) struct Session {
    /// This is the first field, so that it releases SQLite's locks before `turn` admits the next
    /// writer.
    connection: Connection,
    /// This precedes `turn`, so that its file is gone before the database can be opened anew.
    import: Option<Import>,
    turn: Turn,
    context: Context,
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
    client: Arc<Client>,
    _slot: OwnedSemaphorePermit,
}

impl Session {
    /// Opens a connection. `cancel` interrupts its requests. Call this on a blocking thread of
    /// tokio.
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
        let pace = Pace::new(cancel.clone(), Arc::clone(&client.cpu), virtual_time);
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
            turn: Turn {
                database,
                runtime: (!is_virtual).then(Handle::current),
                would_block: false,
                cancel,
                permit: None,
                capacity: None,
            },
            context,
            supervision,
            is_snapshot_confirmed: false,
            export: None,
            result_memory: Reservation::new(Arc::clone(&client.budget)),
            counters,
            may_have_state: !settings.is_empty(),
            is_renewed: false,
            client: Arc::clone(client),
            _slot: slot,
        })
    }

    /// Returns a handle that stops the running statement at its next loop, however slow its
    /// instructions are.
    pub(crate) fn interrupt_handle(&self) -> InterruptHandle {
        self.connection.get_interrupt_handle()
    }

    pub(crate) fn in_transaction(&self) -> bool {
        !self.connection.is_autocommit() || self.import.is_some()
    }

    /// Returns whether other writers have to wait for this session.
    pub(crate) fn is_writer(&self) -> bool {
        self.turn.permit.is_some()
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

    /// Removes what an earlier connection's ordinary statements have left.
    fn reset(&self) -> rusqlite::Result<()> {
        self.counters.reset(&self.connection);
        // SQLite notices a new schema when a statement runs, but one may not compile with the old.
        self.connection
            .execute_batch("SELECT 1 FROM main.sqlite_schema LIMIT 0")
    }

    /// Stops charging the client for the last reply. Call this once the reply has been sent.
    pub(crate) fn release_result(&mut self) {
        self.result_memory.release();
    }

    pub(crate) fn virtual_time(&self) -> Option<Arc<VirtualTime>> {
        self.context.pace.virtual_time.clone()
    }

    /// Handles a request under virtual time. It runs in one instant, and its reply comes later.
    pub(crate) async fn handle_inline(&mut self, request: Request, time: &VirtualTime) -> Reply {
        // A script cannot be repeated once it has begun, so it waits in advance.
        if matches!(request, Request::Script(_)) && !self.is_writer() {
            self.turn.permit = self.turn.wait().await;
        }
        let repetition = (!matches!(request, Request::Script(_))).then(|| request.clone());
        let mut reply = self.handle(request);
        if std::mem::take(&mut self.turn.would_block)
            && let Some(request) = repetition
            && let Some(permit) = self.turn.wait().await
        {
            self.turn.permit = Some(permit);
            reply = self.handle(request);
        }
        tokio::time::sleep(time.reply_delay()).await;
        // The writer may have crashed after the commit.
        match self.context.files.volume.usage() {
            Err(error) if reply.continues_session() => Reply::Lost(error.to_string()),
            _ => reply,
        }
    }

    pub(crate) fn handle(&mut self, request: Request) -> Reply {
        self.release_result();
        let _entered = self.context.enter();
        // Nothing has run yet, so the client can safely try in another session.
        if let Some(reason) = self.turn.database.end_reason() {
            return Reply::Ended(reason);
        }
        *self.context.temporary.error.lock() = None;
        if std::mem::take(&mut self.is_renewed)
            && let Err(error) = self.reset()
        {
            return Reply::Ended(error.to_string());
        }
        let was_in_transaction = self.in_transaction();
        let is_script = matches!(request, Request::Script(_));
        *self.supervision.lock() = Supervision {
            refuses_transactions: is_script && was_in_transaction,
            ..Supervision::default()
        };
        let _paced = self.context.pace.begin();
        let began = self.context.pace.cpu_nanos();
        let result = match request {
            Request::Execute { sql, parameters } => match parameters.decode() {
                Some(parameters) => self.execute(sql, &parameters),
                None => Err(Failure::Parameters),
            },
            Request::Script(sql) => self.script(sql),
            Request::Import(step) => self.import(step).map(|()| Vec::new()),
            Request::Export => {
                let chunk = self.export();
                self.turn.release(&self.connection);
                return chunk.map_or_else(
                    |failure| Reply::Refused(describe(&failure, &self.context)),
                    Reply::Chunk,
                );
            }
            Request::Open(_) | Request::Close | Request::Renew => Err(Failure::Unexpected),
        };
        self.turn.release(&self.connection);
        let counters = SqlCounters {
            changes: self.counters.changes(&self.connection),
            last_insert_rowid: self.connection.last_insert_rowid(),
            cpu_nanos: self.context.pace.cpu_nanos().saturating_sub(began),
        };
        // An import has deleted the files under the request. Once that is durable, nothing that the
        // request did remains, so the client may send it again.
        if result.is_err() && self.context.files.is_replaced() {
            return match self.context.files.volume.confirm() {
                Ok(()) => Reply::Ended(REPLACED.into()),
                Err(error) => Reply::Lost(error.to_string()),
            };
        }
        // A transaction sees only its snapshot and its own writes, and its end is confirmed anyway.
        // So it holds its locks for one round trip at most, and for none if it only writes.
        let reveals_data = is_script || !result.as_ref().is_ok_and(Vec::is_empty);
        if !self.in_transaction() {
            self.is_snapshot_confirmed = false;
        }
        if (reveals_data || !self.in_transaction())
            && let Err(error) = self.confirm()
        {
            return Reply::Lost(error.to_string());
        }
        if let Err(Failure::Sqlite(error)) = &result
            && error.sqlite_error_code() == Some(ErrorCode::SystemIoFailure)
        {
            return Reply::Lost("the database's volume failed to read or write".into());
        }
        let mut supervision = std::mem::take(&mut *self.supervision.lock());
        self.may_have_state |= supervision.may_leave_state;
        // SQLite ignores some settings inside a transaction, so those must not be repeated.
        if was_in_transaction {
            supervision.settings.clear();
        }
        let result = result.map_err(|failure| match supervision.refusal {
            Some(refusal) => DatabaseError::Statement(refusal.to_string()),
            None => describe(&failure, &self.context),
        });
        Reply::Ran(Ran {
            result,
            counters,
            in_transaction: self.in_transaction(),
            settings: supervision.settings,
            is_reusable: self.can_look_new() && self.client.can_spare_a_session(),
        })
    }

    /// Waits until everything that the session has committed or seen is durable, and was current.
    fn confirm(&mut self) -> Result<(), FileError> {
        if !self.is_snapshot_confirmed {
            self.context.files.volume.confirm()?;
            let state = self.connection.transaction_state(Some("main"));
            self.is_snapshot_confirmed = state.is_ok_and(|state| state != TransactionState::None);
        }
        Ok(())
    }

    fn execute(&mut self, sql: String, parameters: &[SqlValue]) -> Result<Vec<SqlRows>, Failure> {
        let sql = terminated(sql)?;
        // `Connection::prepare` would find further statements by recursion, which a client could
        // use to overflow the stack.
        let mut batch = Batch::new(&self.connection, &sql);
        let Some(mut statement) = batch.next()? else {
            return Ok(Vec::new());
        };
        if !matches!(batch.next(), Ok(None)) {
            return Err(Failure::MultipleStatements);
        }
        if !statement.readonly() {
            self.turn.take(&self.connection, &self.supervision)?;
        }
        limit_virtual_tables(&self.connection, &self.supervision)?;
        let mut results = Results::new(&self.context, &mut self.result_memory);
        results.run(&mut statement, parameters)?;
        Ok(results.all)
    }

    fn script(&mut self, sql: String) -> Result<Vec<SqlRows>, Failure> {
        let sql = terminated(sql)?;
        let mut batch = Batch::new(&self.connection, &sql);
        let mut results = Results::new(&self.context, &mut self.result_memory);
        while let Some(mut statement) = batch.next()? {
            if !statement.readonly() {
                self.turn.take(&self.connection, &self.supervision)?;
            }
            limit_virtual_tables(&self.connection, &self.supervision)?;
            results.run(&mut statement, &[])?;
            self.supervision.lock().new_virtual_table = NewVirtualTable::Unknown;
            // A script that cannot wait for another turn keeps this one.
            if self.turn.runtime.is_some() {
                self.turn.release(&self.connection);
            }
            if self.connection.is_autocommit() {
                self.is_snapshot_confirmed = false;
            }
        }
        Ok(results.all)
    }

    fn import(&mut self, step: ImportStep) -> Result<(), Failure> {
        match (step, self.import.take()) {
            (ImportStep::Begin { length }, None) if !self.in_transaction() => {
                self.may_have_state = true;
                self.import = Some(Import::begin(&self.turn.database, length)?);
            }
            (ImportStep::Part(part), Some(mut import)) => {
                import.append(&part)?;
                self.import = Some(import);
            }
            (ImportStep::Commit, Some(import)) => {
                import.commit(self.context.pace.handler())?;
            }
            _ => return Err(Failure::Unexpected),
        }
        Ok(())
    }

    /// Returns the next part of the database's file.
    fn export(&mut self) -> Result<Bytes, Failure> {
        let export = match self.export.take() {
            Some(export) => export,
            None => self.begin_export()?,
        };
        let export = self.export.insert(export);
        let mut chunk = vec![0; EXPORT_CHUNK_BYTES];
        let volume = &self.context.files.volume;
        let length = volume.read(export.file.inode, export.offset, &mut chunk)?;
        chunk.truncate(length);
        if export.offset == 0
            && let Some(versions) = chunk.get_mut(FORMAT_VERSIONS)
        {
            versions.copy_from_slice(&FORMAT_WITHOUT_WAL);
        }
        export.offset += length as u64;
        Ok(chunk.into())
    }

    /// Makes the database's file complete, and keeps it unchanged for the rest of the session.
    fn begin_export(&mut self) -> Result<Export, Failure> {
        if self.in_transaction() {
            return Err(Failure::Unexpected);
        }
        self.turn.take(&self.connection, &self.supervision)?;
        if !truncate_wal(&self.connection)? {
            return Err(Failure::ExportBlocked);
        }
        // A reader that starts with an empty WAL reads only the file, so SQLite lets no checkpoint
        // write to it. Writers go on in the WAL.
        self.connection
            .execute_batch("BEGIN; SELECT 1 FROM main.sqlite_schema")?;
        self.turn.release(&self.connection);
        self.context.files.volume.confirm()?;
        Ok(Export {
            file: self.context.files.open(Role::Database)?,
            offset: 0,
        })
    }
}

impl Turn {
    /// Waits for the earlier writers. Returns `None` after a timeout or a cancellation.
    async fn wait(&self) -> Option<OwnedSemaphorePermit> {
        let permit = self
            .cancel
            .run_until_cancelled(acquire(&self.database.writers));
        tokio::time::timeout(WRITER_TIMEOUT, permit).await.ok()?
    }

    /// Waits until this session is the database's writer.
    fn take(
        &mut self,
        connection: &Connection,
        supervision: &Mutex<Supervision>,
    ) -> Result<(), Failure> {
        match &self.runtime {
            Some(_) if self.permit.is_some() => return Ok(()),
            Some(runtime) => self.permit = runtime.block_on(self.wait()),
            // The session may have waited in advance.
            None if self.permit.is_some() => {}
            None => {
                self.permit = Arc::clone(&self.database.writers).try_acquire_owned().ok();
                self.would_block = self.permit.is_none();
            }
        }
        if self.permit.is_none() {
            return Err(Failure::Locked);
        }

        // The claim may have grown since the last write.
        let capacity = self.database.files.volume.usage()?.capacity;
        if self.capacity != Some(capacity) {
            supervision.lock().is_trusted = true;
            let limited = limit_pages(connection, capacity);
            supervision.lock().is_trusted = false;
            limited?;
            self.capacity = Some(capacity);
        }
        Ok(())
    }

    /// Admits the next writer, unless this session's transaction still holds SQLite's write lock.
    fn release(&mut self, connection: &Connection) {
        let state = connection.transaction_state(Some("main"));
        if self.permit.is_none() || matches!(state, Ok(TransactionState::Write)) {
            return;
        }
        if connection.is_autocommit()
            && let Ok(usage) = self.database.files.volume.usage()
        {
            self.database.limit_wal(connection, usage);
        }
        self.permit = None;
    }
}

/// The results of one request.
struct Results<'a> {
    all: Vec<SqlRows>,
    memory: &'a mut Reservation,
    limit: usize,
}

impl<'a> Results<'a> {
    fn new(context: &Context, memory: &'a mut Reservation) -> Self {
        Self {
            all: Vec::new(),
            memory,
            // The client holds a result several times over while it passes it to the guest.
            limit: RESULT_BYTES_MAX.min(context.budget.limit() / 4),
        }
    }

    /// Runs a statement to its end, and keeps its rows.
    fn run(
        &mut self,
        statement: &mut Statement<'_>,
        parameters: &[SqlValue],
    ) -> Result<(), Failure> {
        let count = statement.column_count();
        let mut rows = Vec::new();
        let mut cursor = statement.query(params_from_iter(parameters.iter().map(borrowed)))?;
        while let Some(row) = cursor.next()? {
            // SQLite compiles a statement again if the schema has changed, so count the columns
            // only now.
            let statement: &Statement<'_> = row.as_ref();
            let mut values = Vec::with_capacity(count);
            for column in 0..statement.column_count() {
                let value = owned(row.get_ref(column)?);
                self.charge(value.size())?;
                values.push(value);
            }
            self.charge(size_of::<Vec<SqlValue>>())?;
            rows.push(values);
        }
        drop(cursor);
        let columns: Vec<String> = statement.column_names().map(str::to_owned).collect();
        for column in &columns {
            self.charge(size_of::<String>() + column.len())?;
        }
        if !columns.is_empty() {
            self.all.push(SqlRows { columns, rows });
        }
        Ok(())
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Failure> {
        if self.memory.bytes() + bytes > self.limit {
            return Err(Failure::ResultTooLarge(self.limit));
        }
        if !self.memory.grow(bytes) {
            return Err(Failure::NoRoomForResult);
        }
        Ok(())
    }
}

/// Applies the policy and the pace to a connection's statements.
fn supervise(
    connection: &mut Connection,
    supervision: &Arc<Mutex<Supervision>>,
    pace: &Arc<Pace>,
) -> rusqlite::Result<()> {
    let shared = Arc::clone(supervision);
    let authorize = move |context: AuthContext<'_>| shared.lock().authorize(&context);
    connection.authorizer(Some(authorize))?;
    connection.progress_handler(INSTRUCTIONS_PER_CHECK, Some(pace.handler()))
}

/// Fails if the statement that was just compiled would create one virtual table too many.
fn limit_virtual_tables(
    connection: &Connection,
    supervision: &Mutex<Supervision>,
) -> Result<(), Failure> {
    if supervision.lock().new_virtual_table != NewVirtualTable::Yes {
        supervision.lock().new_virtual_table = NewVirtualTable::No;
        return Ok(());
    }
    if count_virtual_tables(connection)? >= VIRTUAL_TABLES_MAX {
        return Err(Failure::VirtualTables);
    }
    Ok(())
}

pub(super) fn count_virtual_tables(connection: &Connection) -> rusqlite::Result<usize> {
    let mut statement = connection.prepare("PRAGMA table_list")?;
    let mut tables = statement.query([])?;
    let mut count = 0;
    while let Some(table) = tables.next()? {
        let kind: String = table.get("type")?;
        count += usize::from(kind == "virtual");
    }
    Ok(count)
}

/// Appends a NUL. Without one, SQLite copies the rest of a script for each of its statements.
fn terminated(mut sql: String) -> Result<String, Failure> {
    // SQLite would silently ignore everything after an earlier NUL.
    if sql.contains('\0') {
        return Err(Failure::Nul);
    }
    sql.push('\0');
    Ok(sql)
}

fn describe(failure: &Failure, context: &Context) -> DatabaseError {
    let shortage = context.budget.take_shortage();
    if context.budget.recalled.is_cancelled() {
        return DatabaseError::Statement(format!("out of memory: {RECALLED}"));
    }
    if let Some(exhausted) = shortage {
        match failure {
            Failure::NoRoomForResult => {
                return DatabaseError::Statement(format!(
                    "out of memory: {exhausted}; a statement with RETURNING has still made its changes"
                ));
            }
            Failure::Sqlite(error) if error.sqlite_error_code() == Some(ErrorCode::OutOfMemory) => {
                return DatabaseError::Statement(format!("out of memory: {exhausted}"));
            }
            _ => {}
        }
    }
    let Failure::Sqlite(error) = failure else {
        return DatabaseError::Statement(failure.to_string());
    };
    let message = match (error, error.sqlite_error_code()) {
        (_, Some(ErrorCode::DiskFull)) => match context.temporary.error.lock().take() {
            Some(cause) => cause.to_string(),
            None => return DatabaseError::Full,
        },
        (_, Some(ErrorCode::OutOfMemory)) => format!(
            "out of memory: the pod's connections may use {} bytes, and a statement {STACK_BYTES_MAX} bytes of stack",
            context.budget.limit()
        ),
        (_, Some(ErrorCode::OperationInterrupted)) => format!(
            "the statement was interrupted; it may run for {} seconds",
            STATEMENT_TIMEOUT.as_secs()
        ),
        // This error's own text would repeat the whole script.
        (rusqlite::Error::SqlInputError { msg, .. }, _) => msg.clone(),
        _ => error.to_string(),
    };
    DatabaseError::Statement(message)
}

fn borrowed(value: &SqlValue) -> ValueRef<'_> {
    match value {
        SqlValue::Null => ValueRef::Null,
        SqlValue::Integer(number) => ValueRef::Integer(*number),
        SqlValue::Real(number) => ValueRef::Real(*number),
        SqlValue::Text(text) => ValueRef::Text(text.as_bytes()),
        SqlValue::Blob(bytes) => ValueRef::Blob(bytes),
    }
}

fn owned(value: ValueRef<'_>) -> SqlValue {
    match value {
        ValueRef::Null => SqlValue::Null,
        ValueRef::Integer(number) => SqlValue::Integer(number),
        ValueRef::Real(number) => SqlValue::Real(number),
        ValueRef::Text(bytes) => SqlValue::Text(String::from_utf8_lossy(bytes).into_owned()),
        ValueRef::Blob(bytes) => SqlValue::Blob(Bytes::copy_from_slice(bytes)),
    }
}
