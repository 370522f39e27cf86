//! Spin's Redis interfaces. The node speaks the protocol, over a connection that it opens with the
//! calling component's permissions.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_outbound::redis::{Address, LimitedStream};
use coracle_runtime::ByteStream;
use coracle_runtime_wasm::{
    ConnectError, Connector, ContainerMemory, Endpoint, Getter, Guest, Held, HoldError,
};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Fuse};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, ErrorKind, FromRedisValue, RedisError, Value, cmd};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt as _};
use wasmtime::component::{
    ComponentNamedList, ComponentType, Lift, Linker, LinkerInstance, Lower, Resource, ResourceType,
};

use crate::redis_responses::ChargedResponses;

pub(crate) const V2: &str = "fermyon:spin/redis@2.0.0";
pub(crate) const V3: &str = "spin:redis/redis@3.0.0";

/// The maximum number of connections per container. The node holds one response for each.
const CONNECTIONS_MAX: usize = 64;
/// The limit on the values in one response or message, in bytes.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The timeout for the wait for a free connection, and for opening it.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(ComponentType, Lift, Lower, Debug, thiserror::Error)]
#[component(variant)]
pub(crate) enum Error {
    #[component(name = "invalid-address")]
    #[error("the address is invalid or not allowed")]
    InvalidAddress,
    #[component(name = "too-many-connections")]
    #[error("too many connections are open")]
    TooManyConnections,
    #[component(name = "type-error")]
    #[error("a value has the wrong type")]
    WrongType,
    #[component(name = "other")]
    #[error("{0:.512}")]
    Other(String),
}

impl From<RedisError> for Error {
    fn from(error: RedisError) -> Self {
        if error.kind() == ErrorKind::UnexpectedReturnType || error.code() == Some("WRONGTYPE") {
            Self::WrongType
        } else {
            Self::Other(error.to_string())
        }
    }
}

impl From<HoldError> for Error {
    fn from(error: HoldError) -> Self {
        Self::Other(format!(
            "{error}; a connection keeps the memory of its largest command, so close a connection"
        ))
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        match error {
            // Spin reports a host that is not allowed in the same way.
            ConnectError::Denied => Self::InvalidAddress,
            error => Self::Other(error.to_string()),
        }
    }
}

#[derive(ComponentType, Lift)]
#[component(variant)]
enum Parameter {
    #[component(name = "int64")]
    Int64(i64),
    #[component(name = "binary")]
    Binary(Vec<u8>),
}

#[derive(ComponentType, Lower)]
#[component(variant)]
enum Reply {
    #[component(name = "nil")]
    Nil,
    #[component(name = "status")]
    Status(String),
    #[component(name = "int64")]
    Int64(i64),
    #[component(name = "binary")]
    Binary(Vec<u8>),
}

type Outcome<T> = Result<T, Error>;
type Handle = Resource<Connection>;
/// A call that no longer needs the guest's store.
type Pending<T> = BoxFuture<'static, Outcome<T>>;

/// A container's limits. The parameter exists because each `Interface` needs its own state type.
pub(crate) struct Limits<const IS_CONCURRENT: bool> {
    connections: Arc<Semaphore>,
    memory: ContainerMemory,
}

impl<const C: bool> Limits<C> {
    pub(crate) fn new(memory: ContainerMemory) -> Self {
        Self {
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            memory,
        }
    }

    /// Starts to open a connection.
    fn open(&self, connector: Connector, url: &str) -> Pending<Connection> {
        let address = Address::parse(url);
        let connections = Arc::clone(&self.connections);
        let memory = self.memory.clone();
        Box::pin(async move {
            let address = address.ok_or(Error::InvalidAddress)?;
            // Each request opens its own connection, so a burst of requests must wait its turn.
            let Ok(Ok(permit)) = timeout(CONNECT_TIMEOUT, connections.acquire_owned()).await else {
                return Err(Error::TooManyConnections);
            };
            let opening = async {
                let stream = connect(&connector, &address).await?;
                let stream = ChargedResponses::new(stream, memory.hold(0)?);
                // Commands such as BLPOP wait for as long as the guest asks them to.
                let config = AsyncConnectionConfig::new().set_response_timeout(None);
                let (client, driver) =
                    MultiplexedConnection::new_with_config(&address.login, stream, config).await?;
                Connection::new(client, driver, memory, permit)
            };
            timeout(CONNECT_TIMEOUT, opening)
                .await
                .map_err(|_| Error::Other("the server does not respond".into()))?
        })
    }
}

/// A stream to a server, whose responses are limited.
pub(crate) type Stream = LimitedStream<Compat<ByteStream>>;

pub(crate) async fn connect(
    connector: &Connector,
    address: &Address,
) -> Result<Stream, ConnectError> {
    let endpoint = Endpoint {
        scheme: if address.is_tls { "rediss" } else { "redis" },
        host: address.host.clone(),
        port: address.port,
        is_tls: address.is_tls,
    };
    let stream = connector.connect(&endpoint).await?;
    Ok(LimitedStream::new(stream.compat(), RESPONSE_BYTES_MAX))
}

/// A guest's connection. It closes with its last call, or with its instance.
struct Connection(Arc<Open>);

struct Open {
    /// Locked for each command, so that the node holds only one response per connection. It is
    /// `None` after a command has been canceled.
    client: tokio::sync::Mutex<Option<Client>>,
    memory: ContainerMemory,
    _permit: OwnedSemaphorePermit,
}

/// The library's connection and the future that does its IO. Dropping this closes the stream.
struct Client {
    connection: MultiplexedConnection,
    /// Covers the write buffer, which stays as large as the largest command.
    buffer: Held,
    driver: Fuse<BoxFuture<'static, ()>>,
}

impl Client {
    /// Does the IO on the caller's task, because a task of its own would cost two thread switches
    /// for each command.
    async fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, RedisError> {
        // Discard what has arrived unasked, as after `SUBSCRIBE`, or it would pass for the response.
        let _ = (&mut self.driver).now_or_never();
        let mut response = pin!(command.query_async(&mut self.connection));
        poll_fn(|cx| {
            let polled = response.as_mut().poll(cx);
            if polled.is_ready() {
                return polled;
            }
            // A driver that has ended fails the response.
            let _ = self.driver.poll_unpin(cx);
            response.as_mut().poll(cx)
        })
        .await
    }
}

impl Connection {
    fn new(
        client: MultiplexedConnection,
        driver: impl Future<Output = ()> + Send + 'static,
        memory: ContainerMemory,
        permit: OwnedSemaphorePermit,
    ) -> Outcome<Self> {
        let client = Client {
            connection: client,
            buffer: memory.hold(0)?,
            driver: driver.boxed().fuse(),
        };
        Ok(Self(Arc::new(Open {
            client: tokio::sync::Mutex::new(Some(client)),
            memory,
            _permit: permit,
        })))
    }

    fn send<T: FromRedisValue + Send + 'static>(&self, command: Cmd) -> Pending<T> {
        let open = Arc::clone(&self.0);
        let bytes = command.get_packed_command().len();
        let held = open.memory.hold(bytes);
        Box::pin(async move {
            let _held = held?;
            let mut slot = open.client.lock().await;
            // The call owns the client, so canceling it closes the connection. The library would
            // otherwise keep the command in its queue, where no limit counts its bytes.
            let Some(mut client) = slot.take() else {
                let message = "the connection is closed, because a command was canceled";
                return Err(Error::Other(message.into()));
            };
            let response = async {
                client.buffer.grow_to(bytes)?;
                Outcome::Ok(client.query::<T>(&command).await?)
            };
            let response = response.await;
            *slot = Some(client);
            response
        })
    }
}

/// Builds a command from its name and its arguments.
fn command(name: &str, arguments: impl redis::ToRedisArgs) -> Cmd {
    let mut command = cmd(name);
    command.arg(arguments);
    command
}

/// Builds a command that has a name and bytes as its arguments.
fn command_with_bytes(name: &str, key: &str, bytes: &[u8]) -> Cmd {
    let mut command = command(name, key);
    command.arg(bytes);
    command
}

/// Builds a command that has a key and members of its set as its arguments.
fn command_with_members(name: &str, key: &str, members: &[String]) -> Cmd {
    let mut command = command(name, key);
    command.arg(members);
    command
}

fn any_command(name: &str, parameters: &[Parameter]) -> Cmd {
    let mut command = cmd(name);
    for parameter in parameters {
        match parameter {
            Parameter::Int64(number) => command.arg(*number),
            Parameter::Binary(bytes) => command.arg(bytes.as_slice()),
        };
    }
    command
}

fn execute(connection: &Connection, command: Cmd) -> Pending<Vec<Reply>> {
    let sending = connection.send::<Value>(command);
    Box::pin(async move {
        let mut replies = Vec::new();
        flatten(sending.await?, &mut replies)?;
        Ok(replies)
    })
}

/// Appends a value, or the values inside it, because the interface has no nested lists. The parser
/// has limited their depth.
fn flatten(value: Value, replies: &mut Vec<Reply>) -> Outcome<()> {
    let reply = match value {
        Value::Nil => Reply::Nil,
        Value::Okay => Reply::Status("OK".into()),
        Value::SimpleString(text) => Reply::Status(text),
        Value::Int(number) => Reply::Int64(number),
        Value::BulkString(bytes) => Reply::Binary(bytes),
        Value::Array(values) => {
            return values
                .into_iter()
                .try_for_each(|value| flatten(value, replies));
        }
        _ => return Err(Error::WrongType),
    };
    replies.push(reply);
    Ok(())
}

/// Links version 3 if `C` is true, and otherwise version 2. They differ only in that the functions
/// of version 3 are asynchronous.
pub(crate) fn link<const C: bool>(
    linker: &mut Linker<Guest>,
    caller: Getter<Limits<C>>,
) -> wasmtime::Result<()> {
    let mut functions = Functions {
        instance: linker.instance(if C { V3 } else { V2 })?,
        caller,
    };
    functions.connection()?;
    functions.method(
        "publish",
        |(handle, channel, payload): (Handle, String, Vec<u8>)| {
            (handle, command_with_bytes("PUBLISH", &channel, &payload))
        },
        Connection::send::<()>,
    )?;
    functions.method(
        "get",
        |(handle, key): (Handle, String)| (handle, command("GET", key)),
        Connection::send::<Option<Vec<u8>>>,
    )?;
    functions.method(
        "set",
        |(handle, key, value): (Handle, String, Vec<u8>)| {
            (handle, command_with_bytes("SET", &key, &value))
        },
        Connection::send::<()>,
    )?;
    functions.method(
        "incr",
        |(handle, key): (Handle, String)| (handle, command("INCR", key)),
        Connection::send::<i64>,
    )?;
    functions.method(
        "del",
        |(handle, keys): (Handle, Vec<String>)| (handle, command("DEL", keys)),
        Connection::send::<u32>,
    )?;
    functions.method(
        "sadd",
        |(handle, key, members): (Handle, String, Vec<String>)| {
            (handle, command_with_members("SADD", &key, &members))
        },
        Connection::send::<u32>,
    )?;
    functions.method(
        "smembers",
        |(handle, key): (Handle, String)| (handle, command("SMEMBERS", key)),
        Connection::send::<Vec<String>>,
    )?;
    functions.method(
        "srem",
        |(handle, key, members): (Handle, String, Vec<String>)| {
            (handle, command_with_members("SREM", &key, &members))
        },
        Connection::send::<u32>,
    )?;
    functions.method(
        "execute",
        |(handle, name, parameters): (Handle, String, Vec<Parameter>)| {
            (handle, any_command(&name, &parameters))
        },
        execute,
    )
}

/// A helper for linking the functions of either version.
struct Functions<'a, const C: bool> {
    instance: LinkerInstance<'a, Guest>,
    caller: Getter<Limits<C>>,
}

impl<const C: bool> Functions<'_, C> {
    /// Links the resource, and the function that opens it.
    fn connection(&mut self) -> wasmtime::Result<()> {
        let caller = self.caller;
        let resource = ResourceType::host::<Connection>();
        self.instance
            .resource("connection", resource, move |mut guest, handle| {
                caller(guest.data_mut())
                    .table
                    .delete(Handle::new_own(handle))?;
                Ok(())
            })?;
        let start = move |guest: &mut Guest, url: &str| {
            let caller = caller(guest);
            caller.state.open(caller.connector(), url)
        };
        let finish = move |guest: &mut Guest, opened: Outcome<Connection>| {
            let outcome: Outcome<Handle> = match opened {
                Ok(connection) => Ok(caller(guest).table.push(connection)?),
                Err(error) => Err(error),
            };
            wasmtime::Result::<_>::Ok((outcome,))
        };
        let name = "[static]connection.open";
        if C {
            return self
                .instance
                .func_wrap_concurrent(name, move |accessor, (url,): (String,)| {
                    let opening = accessor.with(|mut guest| start(guest.data_mut(), &url));
                    Box::pin(async move {
                        let opened = opening.await;
                        accessor.with(|mut guest| finish(guest.data_mut(), opened))
                    })
                });
        }
        self.instance
            .func_wrap_async(name, move |mut guest, (url,): (String,)| {
                Box::new(async move {
                    let opening = start(guest.data_mut(), &url);
                    let opened = opening.await;
                    finish(guest.data_mut(), opened)
                })
            })
    }

    /// Links a method. `prepare` separates the connection from the command that the other
    /// parameters make.
    fn method<P, R>(
        &mut self,
        name: &str,
        prepare: fn(P) -> (Handle, Cmd),
        send: fn(&Connection, Cmd) -> Pending<R>,
    ) -> wasmtime::Result<()>
    where
        P: ComponentNamedList + Lift + 'static,
        R: Lower + 'static,
    {
        let name = format!("[method]connection.{name}");
        let caller = self.caller;
        let call = move |guest: &mut Guest, parameters: P| {
            let (handle, command) = prepare(parameters);
            let sending = caller(guest)
                .table
                .get(&handle)
                .map(|connection| send(connection, command));
            async move { wasmtime::Result::<_>::Ok((sending?.await,)) }
        };
        if C {
            return self
                .instance
                .func_wrap_concurrent(&name, move |accessor, parameters| {
                    Box::pin(accessor.with(|mut guest| call(guest.data_mut(), parameters)))
                });
        }
        self.instance
            .func_wrap_async(&name, move |mut guest, parameters| {
                Box::new(call(guest.data_mut(), parameters))
            })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
    use tokio_util::task::AbortOnDropHandle;

    use super::*;

    fn limits() -> Limits<true> {
        Limits::new(ContainerMemory::detached(40 << 20))
    }

    /// Returns a connection, and the server's end of it.
    async fn connected() -> (Connection, DuplexStream) {
        connected_within(&limits()).await
    }

    async fn connected_within(limits: &Limits<true>) -> (Connection, DuplexStream) {
        let (stream, server) = tokio::io::duplex(1_024);
        let address = Address::parse("redis://server").unwrap();
        let login = address.login.set_skip_set_lib_name();
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let opening = MultiplexedConnection::new_with_config(&login, stream, config);
        let (client, driver) = opening.await.unwrap();
        let permit = Arc::clone(&limits.connections).acquire_owned().await;
        let connection = Connection::new(client, driver, limits.memory.clone(), permit.unwrap());
        (connection.unwrap(), server)
    }

    #[tokio::test(start_paused = true)]
    async fn canceling_an_unanswered_command_closes_its_connection() {
        let (connection, mut server) = connected().await;
        let popping = connection.send::<Value>(command("BLPOP", &["jobs", "0"]));
        assert!(popping.now_or_never().is_none());

        let mut received = Vec::new();
        let closed = timeout(CONNECT_TIMEOUT, server.read_to_end(&mut received)).await;
        assert!(closed.is_ok(), "the connection is still open");
        let error = connection.send::<Value>(cmd("PING")).await.unwrap_err();
        assert!(error.to_string().contains("canceled"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_charged_for_its_largest_command_until_it_closes() {
        let limits = limits();
        let large = command("SET", ("key", "x".repeat(12 << 20)));
        let mut connections = Vec::new();
        let mut servers = tokio::task::JoinSet::new();
        for _ in 0..3 {
            let (connection, mut server) = connected_within(&limits).await;
            let mut request = large.get_packed_command();
            servers.spawn(async move {
                while server.read_exact(&mut request).await.is_ok() {
                    server.write_all(b"+OK\r\n").await.unwrap();
                }
            });
            connections.push(connection);
        }
        let set = |connection: &Connection| connection.send::<()>(large.clone());
        for number in [0, 1, 0] {
            set(&connections[number]).await.unwrap();
        }
        let error = set(&connections[2]).await.unwrap_err();
        assert!(error.to_string().contains("close a connection"), "{error}");
        connections.remove(0);
        set(&connections[1]).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn every_command_fails_after_the_server_has_closed_an_idle_connection() {
        let (connection, server) = connected().await;
        drop(server);
        for _ in 0..2 {
            let response = timeout(CONNECT_TIMEOUT, connection.send::<Value>(cmd("PING"))).await;
            assert!(matches!(response, Ok(Err(Error::Other(_)))), "{response:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_outlives_an_error_of_the_server() {
        let (connection, mut server) = connected().await;
        let _server = AbortOnDropHandle::new(tokio::spawn(async move {
            let mut request = cmd("PING").get_packed_command();
            for response in ["-ERR busy\r\n", "+PONG\r\n"] {
                server.read_exact(&mut request).await.unwrap();
                server.write_all(response.as_bytes()).await.unwrap();
            }
            std::future::pending::<()>().await;
        }));
        assert!(connection.send::<String>(cmd("PING")).await.is_err());
        let response = connection.send::<String>(cmd("PING")).await;
        assert_eq!(response.unwrap(), "PONG");
    }
}
