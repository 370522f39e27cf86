//! A Valkey or Redis server as the backend of a pod's buckets.
//!
//! The node connects as the pod, so a Secret can only point at hosts that the pod may reach itself.
//! Each pod has its own connections.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_api::annotations::outgoing::{ALLOWED_HOSTS, AllowedHosts, AnnotationError, Transport};
use coracle_api::resources::SECRETS;
use coracle_api::{ObjectKey, Revision, Uid};
use coracle_key_value::{
    BATCH_BYTES_MAX, Bucket, PAGE_KEYS, RESPONSE_BYTES_MAX, check, no_number, overflow,
};
use coracle_network::{DataPlane, guest_http};
use coracle_outbound::redis::{Address, LimitedStream, LoginRefused};
use coracle_runtime::{
    Destination, HttpConnectError, KeyValueCall, KeyValueError, KeyValueResponse,
};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, ErrorKind, RedisError, RedisResult, cmd};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;
use tokio_util::task::AbortOnDropHandle;

/// The maximum number of connections per pod. Each carries one call at a time, so that the size of
/// each response can be limited.
const CONNECTIONS_MAX: usize = 4;
/// The timeout of a call, including the wait for a connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum length of an error message in characters, since the server controls its text.
const FAILURE_CHARS_MAX: usize = 512;
/// Compare-and-swap. The arguments are the new value and, if the key must exist, the expected one.
const SWAP: &str = "local found = redis.call('GET', KEYS[1]) \
    if found ~= (ARGV[2] or false) then return {found} end \
    redis.call('SET', KEYS[1], ARGV[1]) return {}";

type CallResult = Result<KeyValueResponse, KeyValueError>;

/// Why a pod's server is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServerError {
    #[error("the Secret does not exist")]
    SecretNotFound,
    #[error("the Secret has no key `url`")]
    MissingUrl,
    /// The message omits the URL, because it may contain a password.
    #[error(
        "its `url` must have the form redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], or rediss://… for TLS"
    )]
    InvalidUrl,
    #[error("the pod is deleted")]
    PodDeleted,
    #[error("the pod's annotation {ALLOWED_HOSTS} does not allow {host}:{port}")]
    HostNotAllowed { host: String, port: u16 },
    #[error("no answer within {} seconds", CALL_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Annotation(#[from] AnnotationError),
    #[error(transparent)]
    Connect(#[from] HttpConnectError),
    #[error(transparent)]
    Login(LoginRefused),
    #[error(transparent)]
    Redis(RedisError),
    #[error(transparent)]
    Join(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Permit(#[from] tokio::sync::AcquireError),
}

impl From<RedisError> for ServerError {
    fn from(error: RedisError) -> Self {
        if error.kind() == ErrorKind::AuthenticationFailed {
            Self::Login(error.into())
        } else {
            Self::Redis(error)
        }
    }
}

impl ServerError {
    /// Returns the message, cut to [`FAILURE_CHARS_MAX`] characters.
    pub(super) fn truncated(&self) -> String {
        self.to_string().chars().take(FAILURE_CHARS_MAX).collect()
    }
}

/// The connections of one pod to its server.
#[derive(Debug)]
pub(super) struct Server {
    io: Handle,
    permits: Semaphore,
    idle: Mutex<Vec<Connection>>,
}

#[derive(Debug)]
struct Connection {
    client: MultiplexedConnection,
    /// The connection's task, which exits when the server closes the connection.
    driver: AbortOnDropHandle<()>,
    /// The revision of the Secret that the connection was opened with.
    secret: Revision,
}

impl Server {
    pub(super) fn new(io: Handle) -> Self {
        Self {
            io,
            permits: Semaphore::new(CONNECTIONS_MAX),
            idle: Mutex::default(),
        }
    }

    /// Performs a call without retrying, because a write that got no response may still have
    /// happened. The outer error says why the server is unusable.
    pub(super) async fn answer(
        &self,
        plane: &Arc<DataPlane>,
        pod: &Uid,
        secret: &str,
        bucket: &Bucket,
        call: &KeyValueCall,
    ) -> Result<CallResult, ServerError> {
        if let Err(error) = check(call, BATCH_BYTES_MAX) {
            return Ok(Err(error));
        }
        let exchange = async {
            let _permit = self.permits.acquire().await?;
            let key = ObjectKey::new(SECRETS, bucket.account().0, secret);
            let secret = plane
                .views
                .borrow()
                .object(&key)
                .cloned()
                .ok_or(ServerError::SecretNotFound)?;
            // Drop idle connections that have closed, or whose Secret has changed since.
            self.idle
                .lock()
                .retain(|idle| idle.secret == secret.revision() && !idle.driver.is_finished());
            let idle = self.idle.lock().pop();
            let mut connection = if let Some(idle) = idle {
                idle
            } else {
                let address = address_in(&secret.value(None))?;
                let secret = secret.revision();
                let connecting =
                    self.io
                        .spawn(connect(Arc::clone(plane), pod.clone(), address, secret));
                AbortOnDropHandle::new(connecting).await??
            };
            // A failed or cancelled call drops its connection, whose state is unknown.
            let result = run(&mut connection.client, &bucket.prefix(), call).await?;
            self.idle.lock().push(connection);
            Ok::<_, ServerError>(result)
        };
        let result = tokio::time::timeout(CALL_TIMEOUT, Box::pin(exchange)).await;
        result.unwrap_or(Err(ServerError::Timeout))
    }
}

fn address_in(secret: &Value) -> Result<Address, ServerError> {
    let url = secret["data"]["url"]
        .as_str()
        .ok_or(ServerError::MissingUrl)?;
    let url = STANDARD
        .decode(url)
        .ok()
        .and_then(|url| String::from_utf8(url).ok());
    url.and_then(|url| Address::parse(url.trim()))
        .ok_or(ServerError::InvalidUrl)
}

async fn connect(
    plane: Arc<DataPlane>,
    pod: Uid,
    address: Address,
    secret: Revision,
) -> Result<Connection, ServerError> {
    let Address {
        host,
        port,
        is_tls,
        login,
    } = address;
    let to = Destination { host, port };
    let object = plane
        .views
        .borrow()
        .by_uid(&pod)
        .ok_or(ServerError::PodDeleted)?
        .value(None);
    if let Some(allowed) = object["metadata"]["annotations"][ALLOWED_HOSTS].as_str()
        && to.host != "localhost"
        && !AllowedHosts::parse(allowed)?.allow(Transport::Socket, &to.host, to.port)
    {
        return Err(ServerError::HostNotAllowed {
            host: to.host,
            port: to.port,
        });
    }
    let stream = guest_http::connect_stream(&plane, &pod, &to, is_tls).await?;
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let stream = LimitedStream::new(stream.compat(), RESPONSE_BYTES_MAX);
    let (client, driver) = MultiplexedConnection::new_with_config(&login, stream, config).await?;
    Ok(Connection {
        client,
        driver: AbortOnDropHandle::new(coracle_os::task::spawn(driver)),
        secret,
    })
}

/// Sends the single command that implements a call.
async fn run(
    client: &mut MultiplexedConnection,
    prefix: &str,
    call: &KeyValueCall,
) -> RedisResult<CallResult> {
    let name = |key: &String| format!("{prefix}{key}");
    let names = |keys: &[String]| keys.iter().map(name).collect::<Vec<_>>();
    let values = |values: Vec<Option<Vec<u8>>>| {
        KeyValueResponse::Values(
            values
                .into_iter()
                .map(|value| value.map(Bytes::from))
                .collect(),
        )
    };
    let done = |()| KeyValueResponse::Done;
    Ok(Ok(match call {
        // The server rejects commands without keys.
        KeyValueCall::Get(keys) if keys.is_empty() => KeyValueResponse::Values(Vec::new()),
        KeyValueCall::Delete(keys) if keys.is_empty() => KeyValueResponse::Done,
        KeyValueCall::Set(pairs) if pairs.is_empty() => KeyValueResponse::Done,
        // A service opens its bucket for every request, so skip the round trip. An open connection
        // is enough.
        KeyValueCall::Open => KeyValueResponse::Done,
        KeyValueCall::Get(keys) => values(cmd("MGET").arg(names(keys)).query_async(client).await?),
        KeyValueCall::Delete(keys) => done(cmd("DEL").arg(names(keys)).exec_async(client).await?),
        KeyValueCall::Set(pairs) => {
            let pairs: Vec<(String, &[u8])> = pairs
                .iter()
                .map(|(key, value)| (name(key), &value[..]))
                .collect();
            done(cmd("MSET").arg(pairs).exec_async(client).await?)
        }
        KeyValueCall::Keys { after } => {
            let mut scan = cmd("SCAN");
            scan.arg(after.unwrap_or(0))
                .arg("MATCH")
                .arg(format!("{prefix}*"))
                .arg("COUNT")
                .arg(PAGE_KEYS);
            let (next, found): (u64, Vec<Vec<u8>>) = scan.query_async(client).await?;
            let key =
                |name: &Vec<u8>| Some(str::from_utf8(name).ok()?.strip_prefix(prefix)?.to_owned());
            KeyValueResponse::Keys {
                keys: found.iter().filter_map(key).collect(),
                next: (next != 0).then_some(next),
            }
        }
        KeyValueCall::Increment { key, delta } => {
            match cmd("INCRBY")
                .arg(name(key))
                .arg(delta)
                .query_async(client)
                .await
            {
                Err(error) if error.to_string().contains("not an integer") => {
                    return Ok(Err(no_number(key)));
                }
                Err(error) if error.to_string().contains("would overflow") => {
                    return Ok(Err(overflow(key)));
                }
                sum => KeyValueResponse::Number(sum?),
            }
        }
        KeyValueCall::Swap {
            key,
            expected,
            value,
        } => {
            let mut swap = cmd("EVAL");
            swap.arg(SWAP)
                .arg(1)
                .arg(name(key))
                .arg(&value[..])
                .arg(expected.as_deref());
            let found: Vec<Option<Vec<u8>>> = swap.query_async(client).await?;
            if found.is_empty() {
                KeyValueResponse::Done
            } else {
                values(found)
            }
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_login_is_reported_without_the_password() {
        let refusal = RedisError::from((
            ErrorKind::AuthenticationFailed,
            "unknown command",
            "with args beginning with: 'hush'".to_owned(),
        ));
        let message = ServerError::from(refusal).truncated();
        assert!(!message.contains("hush"), "{message}");
    }
}
