//! Spin's SQLite interfaces. All versions have the same values and errors.

use coracle_runtime::barrier::Barrier;
use coracle_runtime::{DatabaseError, SqlValue};
use coracle_runtime_wasm::{Database, Getter, Guest, QueryResult, host_span};
use wasmtime::StoreContextMut;
use wasmtime::component::{
    ComponentType, FutureReader, Lift, Linker, LinkerInstance, Lower, Resource, ResourceType,
    StreamReader,
};

use crate::bucket::State;
use crate::list_stream::ListStream;
use crate::{Concurrent, Single};

/// In this version, a connection is a number instead of a resource.
pub(crate) const V1: &str = "fermyon:spin/sqlite";
pub(crate) const V2: &str = "fermyon:spin/sqlite@2.0.0";
/// This also serves 3.0.0, which lacks the asynchronous functions.
pub(crate) const V3: &str = "spin:sqlite/sqlite@3.1.0";

#[derive(ComponentType, Lift, Lower)]
#[component(variant)]
enum Error {
    #[component(name = "no-such-database")]
    NoSuchDatabase,
    #[component(name = "access-denied")]
    AccessDenied,
    #[component(name = "invalid-connection")]
    InvalidConnection,
    #[component(name = "database-full")]
    DatabaseFull,
    #[component(name = "io")]
    Io(String),
}

impl From<DatabaseError> for Error {
    fn from(error: DatabaseError) -> Self {
        match error {
            DatabaseError::NoSuchDatabase => Self::NoSuchDatabase,
            DatabaseError::AccessDenied => Self::AccessDenied,
            DatabaseError::Full => Self::DatabaseFull,
            other => Self::Io(other.to_string()),
        }
    }
}

#[derive(ComponentType, Lift, Lower)]
#[component(variant)]
enum Value {
    #[component(name = "integer")]
    Integer(i64),
    #[component(name = "real")]
    Real(f64),
    #[component(name = "text")]
    Text(Box<str>),
    #[component(name = "blob")]
    Blob(Box<[u8]>),
    #[component(name = "null")]
    Null,
}

impl From<Value> for SqlValue {
    fn from(value: Value) -> Self {
        match value {
            Value::Integer(number) => Self::Integer(number),
            Value::Real(number) => Self::Real(number),
            Value::Text(text) => Self::Text(text),
            Value::Blob(bytes) => Self::Blob(bytes),
            Value::Null => Self::Null,
        }
    }
}

impl From<SqlValue> for Value {
    fn from(value: SqlValue) -> Self {
        match value {
            SqlValue::Integer(number) => Self::Integer(number),
            SqlValue::Real(number) => Self::Real(number),
            SqlValue::Text(text) => Self::Text(text),
            SqlValue::Blob(bytes) => Self::Blob(bytes),
            SqlValue::Null => Self::Null,
        }
    }
}

#[derive(ComponentType, Lift, Lower)]
#[component(record)]
struct Row {
    values: Box<[Value]>,
}

impl Row {
    fn new(values: Box<[SqlValue]>) -> Self {
        Self {
            values: values.into_iter().map(Value::from).collect(),
        }
    }
}

#[derive(ComponentType, Lift, Lower)]
#[component(record)]
struct Rows {
    columns: Vec<String>,
    rows: Vec<Row>,
}

/// The parameters of `execute`, whose connection is a `C`.
type Execute<C> = (C, String, Vec<Value>);

async fn execute(
    database: Database,
    sql: String,
    parameters: Vec<Value>,
    barrier: Barrier,
) -> Result<QueryResult, Error> {
    let mut span = host_span("sqlite execute");
    let parameters = parameters.into_iter().map(SqlValue::from).collect();
    let result = database.execute(sql, parameters, barrier).await;
    if let Err(error) = &result {
        span.fail(match error {
            DatabaseError::Statement(_) => "statement",
            DatabaseError::Full => "database_full",
            _ => "other",
        });
    }
    Ok(result?)
}

/// Runs a statement while its instance does nothing else.
async fn execute_alone(
    guest: &mut Guest,
    database: Database,
    sql: String,
    parameters: Vec<Value>,
) -> Result<QueryResult, Error> {
    let source = database.source();
    let run = |barrier| execute(database, sql, parameters, barrier);
    guest.call_source(source, run).await
}

fn whole(result: QueryResult) -> Rows {
    Rows {
        columns: result.rows.columns,
        rows: result.rows.rows.into_iter().map(Row::new).collect(),
    }
}

/// Puts a new connection into the calling instance's table.
fn store<const C: bool>(
    guest: &mut Guest,
    caller: Getter<State<C>>,
    opened: Result<Database, DatabaseError>,
) -> wasmtime::Result<Result<Resource<Database>, Error>> {
    Ok(match opened {
        Ok(database) => Ok(caller(guest).table.push(database)?),
        Err(error) => Err(error.into()),
    })
}

fn find<const C: bool>(
    guest: &mut Guest,
    caller: Getter<State<C>>,
    connection: &Resource<Database>,
) -> wasmtime::Result<Database> {
    Ok(caller(guest).table.get(connection)?.clone())
}

pub(crate) fn link_single(
    linker: &mut Linker<Guest>,
    caller: Getter<Single>,
) -> wasmtime::Result<()> {
    link_connection(&mut linker.instance(V2)?, caller)?;

    // The number is the connection's index in the table, which also checks its type.
    let mut instance = linker.instance(V1)?;
    instance.func_wrap_async(
        "open",
        move |mut guest: StoreContextMut<'_, Guest>, (label,): (String,)| {
            Box::new(async move {
                let container = caller(guest.data_mut()).container.clone();
                let opened = container.database(&label).await;
                let stored = store(guest.data_mut(), caller, opened)?;
                Ok((stored.map(|connection| connection.rep()),))
            })
        },
    )?;
    instance.func_wrap_async(
        "execute",
        move |mut guest: StoreContextMut<'_, Guest>, (number, sql, parameters): Execute<u32>| {
            let database = find(guest.data_mut(), caller, &Resource::new_borrow(number));
            Box::new(async move {
                let result = match database {
                    Ok(database) => {
                        execute_alone(guest.data_mut(), database, sql, parameters).await
                    }
                    Err(_) => Err(Error::InvalidConnection),
                };
                Ok((result.map(whole),))
            })
        },
    )?;
    instance.func_wrap(
        "close",
        move |mut guest: StoreContextMut<'_, Guest>, (number,): (u32,)| {
            let connection = Resource::<Database>::new_own(number);
            // Deleting does not check the type first, so it could remove another resource.
            if find(guest.data_mut(), caller, &connection).is_ok() {
                caller(guest.data_mut()).table.delete(connection)?;
            }
            Ok(())
        },
    )
}

/// Links the resource with the two functions that it has had since version 2.
fn link_connection<const C: bool>(
    instance: &mut LinkerInstance<'_, Guest>,
    caller: Getter<State<C>>,
) -> wasmtime::Result<()> {
    instance.resource(
        "connection",
        ResourceType::host::<Database>(),
        move |mut guest, handle| {
            let connection = Resource::<Database>::new_own(handle);
            caller(guest.data_mut()).table.delete(connection)?;
            Ok(())
        },
    )?;
    instance.func_wrap_async(
        "[static]connection.open",
        move |mut guest: StoreContextMut<'_, Guest>, (label,): (String,)| {
            Box::new(async move {
                let container = caller(guest.data_mut()).container.clone();
                let opened = container.database(&label).await;
                Ok((store(guest.data_mut(), caller, opened)?,))
            })
        },
    )?;
    instance.func_wrap_async(
        "[method]connection.execute",
        move |mut guest: StoreContextMut<'_, Guest>,
              (connection, sql, parameters): Execute<Resource<Database>>| {
            let database = find(guest.data_mut(), caller, &connection);
            Box::new(async move {
                let result = execute_alone(guest.data_mut(), database?, sql, parameters).await;
                Ok((result.map(whole),))
            })
        },
    )
}

pub(crate) fn link_concurrent(
    linker: &mut Linker<Guest>,
    caller: Getter<Concurrent>,
) -> wasmtime::Result<()> {
    let mut instance = linker.instance(V3)?;
    link_connection(&mut instance, caller)?;
    link_counter(&mut instance, caller, "changes", |database| async move {
        database.changes().await
    })?;
    link_counter(
        &mut instance,
        caller,
        "last-insert-rowid",
        |database| async move { database.last_insert_rowid().await },
    )?;
    instance.func_wrap_concurrent(
        "[static]connection.open-async",
        move |accessor, (label,): (String,)| {
            Box::pin(async move {
                let container =
                    accessor.with(|mut guest| caller(guest.data_mut()).container.clone());
                let opened = container.database(&label).await;
                let stored = accessor.with(|mut guest| store(guest.data_mut(), caller, opened))?;
                Ok((stored,))
            })
        },
    )?;
    instance.func_wrap_concurrent(
        "[method]connection.execute-async",
        move |accessor, (connection, sql, parameters): Execute<Resource<Database>>| {
            Box::pin(async move {
                let database =
                    accessor.with(|mut guest| find(guest.data_mut(), caller, &connection))?;
                let mut result = match execute(database, sql, parameters, Barrier::New).await {
                    Ok(result) => result,
                    Err(error) => return Ok((Err(error),)),
                };
                let columns = std::mem::take(&mut result.rows.columns);
                let rows = std::mem::take(&mut result.rows.rows)
                    .into_iter()
                    .map(Row::new);
                accessor.with(|mut guest| {
                    let rows = StreamReader::new(&mut guest, ListStream::new(rows, result))?;
                    // The statement has finished, so reading its rows cannot fail.
                    let outcome = wasmtime::Result::<Result<(), Error>>::Ok(Ok(()));
                    let outcome = FutureReader::new(&mut guest, std::future::ready(outcome))?;
                    Ok((Ok((columns, rows, outcome)),))
                })
            })
        },
    )
}

/// Links a method without parameters, and its asynchronous twin.
fn link_counter<T, F>(
    instance: &mut LinkerInstance<'_, Guest>,
    caller: Getter<Concurrent>,
    name: &str,
    read: fn(Database) -> F,
) -> wasmtime::Result<()>
where
    T: Lower + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let call = move |guest: &mut Guest, (connection,): (Resource<Database>,)| {
        let database = find(guest, caller, &connection);
        async move { wasmtime::Result::<_>::Ok((read(database?).await,)) }
    };
    instance.func_wrap_async(
        &format!("[method]connection.{name}"),
        move |mut guest, parameters| Box::new(call(guest.data_mut(), parameters)),
    )?;
    instance.func_wrap_concurrent(
        &format!("[method]connection.{name}-async"),
        move |accessor, parameters| {
            Box::pin(accessor.with(|mut guest| call(guest.data_mut(), parameters)))
        },
    )
}
