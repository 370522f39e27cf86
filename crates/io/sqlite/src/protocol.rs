//! The messages of a session. A client sends one request at a time, and waits for its reply.
//!
//! A stream carries one session after another. Closing the stream cancels the running request, and
//! rolls back the open transaction.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use coracle_api::Uid;
use coracle_base::wire;
use coracle_runtime::{ByteStream, DatabaseError, SqlCounters, SqlRows, SqlValue};
use futures_util::FutureExt as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt as _};

/// The version of the messages.
const VERSION: u8 = 3;
/// The maximum size in bytes of a request that opens a session.
pub(crate) const OPEN_BYTES_MAX: usize = 4 << 10;
/// The maximum size in bytes of any other request: the SQL with its parameters.
pub(crate) const REQUEST_BYTES_MAX: usize = 17 << 20;
/// The maximum memory of one reply's rows, in bytes.
pub(crate) const RESULT_BYTES_MAX: usize = 64 << 20;
/// The maximum size of a reply in bytes, which leaves room for an error that quotes a value.
pub(crate) const REPLY_BYTES_MAX: usize = 2 * RESULT_BYTES_MAX;
/// The maximum number of parameters, which is SQLite's.
const PARAMETERS_MAX: usize = 32_766;

/// The values of the pragmas that change only their connection, by name.
pub(crate) type Settings = BTreeMap<String, String>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Begins a session. It must be the stream's first request, or follow a `Close`.
    Open(Open),
    /// Runs exactly one statement.
    Execute { sql: String, parameters: Parameters },
    /// Runs statements until one fails. Inside a transaction, they may not end it.
    Script(String),
    /// Reads the next part of a copy of the database. The last part is empty.
    Export,
    /// Ends the session.
    Close,
    /// Hands a reusable session to another connection of the same client. It has no reply, and is
    /// sent along with that connection's first request.
    Renew,
    /// Takes one step of an import. To the client, the steps are a transaction.
    Import(ImportStep),
    /// Lets a statement [share the barrier](coracle_runtime::barrier) of the last one. It has no
    /// reply, and is sent along with that statement.
    ShareBarrier,
}

impl Request {
    /// Returns at least the size of the frame of a request that follows an `Open`.
    pub(crate) fn size(&self) -> usize {
        const TAGS_AND_LENGTHS: usize = 16;
        let contents = match self {
            Self::Execute { sql, parameters } => sql.len() + parameters.0.len(),
            Self::Script(sql) => sql.len(),
            Self::Import(ImportStep::Part(part)) => part.len(),
            _ => 0,
        };
        TAGS_AND_LENGTHS + contents
    }
}

/// A step that fails ends the import, and leaves the database as it was.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ImportStep {
    /// Announces a database file of this many bytes.
    Begin { length: u64 },
    /// An empty part makes the session the database's writer until the import ends.
    Part(Bytes),
    /// Replaces the database with the file, which ends all of its sessions.
    Commit,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Open {
    pub(crate) target: Target,
    /// The bytes that SQLite may hold for the client.
    pub(crate) memory_limit: u64,
    /// The bytes that a pod's temporary files may hold. `None` for a user, whose limit follows from
    /// the size of the claim.
    pub(crate) disk_limit: Option<u64>,
    /// What the client set in its previous session.
    pub(crate) settings: Settings,
}

/// The database of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Target {
    /// A full member asks the writer for a volume. `client` says whose limits apply.
    Volume { writer: Writer, client: String },
    /// A worker asks a full member for a database of one of its pods.
    Label { pod: Uid, label: String },
}

/// The node that writes to a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Writer {
    pub(crate) node: String,
    pub(crate) volume: String,
    pub(crate) epoch: u64,
}

/// Encoded parameters. A value can take 40 times its encoded size, so they are counted before they
/// are decoded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Parameters(Bytes);

impl Parameters {
    pub(crate) fn new(values: &[SqlValue]) -> Self {
        Self(wire::encode(&values).into())
    }

    pub(crate) fn decode(&self) -> Option<Vec<SqlValue>> {
        // A sequence begins with its length.
        let count: usize = wire::take(&mut &self.0[..]).ok()?;
        if count > PARAMETERS_MAX {
            return None;
        }
        wire::decode(&self.0).ok()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The session has begun or ended.
    Done,
    /// The request ran, and what it committed or returns is durable.
    Ran(Ran),
    Chunk(Bytes),
    /// The request failed without a change to the session.
    Refused(DatabaseError),
    /// The session is over, and its transaction is rolled back. The request did not run. The server
    /// may send this before a request arrives.
    Ended(String),
    /// The session is over. The request may have taken effect.
    Lost(String),
}

impl Reply {
    pub(crate) fn ended(reason: impl std::fmt::Display) -> Self {
        Self::Ended(reason.to_string())
    }

    /// Returns whether the session takes another request after this reply to a statement.
    pub(crate) fn continues_session(&self) -> bool {
        matches!(self, Self::Ran(_) | Self::Chunk(_) | Self::Refused(_))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ran {
    /// The result of each statement that has columns.
    pub(crate) result: Result<Vec<SqlRows>, DatabaseError>,
    pub(crate) counters: SqlCounters,
    /// If not, the row counters are zero, because they could reveal a commit that is not durable.
    pub(crate) is_confirmed: bool,
    pub(crate) in_transaction: bool,
    /// The settings that the request changed.
    pub(crate) settings: Settings,
    /// Whether the client may keep the session for [`Request::Renew`] instead of closing it.
    pub(crate) is_reusable: bool,
}

/// A message with its length prefix.
#[derive(Debug)]
pub(crate) struct Frame(Vec<u8>);

impl Frame {
    const PREFIX: usize = size_of::<u32>();

    pub(crate) fn new(message: &impl Serialize) -> Self {
        let mut bytes = wire::encode(&([0_u8; Self::PREFIX], VERSION, message));
        let length = u32::try_from(bytes.len() - Self::PREFIX).unwrap_or(u32::MAX);
        bytes[..Self::PREFIX].copy_from_slice(&length.to_be_bytes());
        Self(bytes)
    }
}

/// A stream of frames.
pub(crate) struct Channel(BufReader<Compat<ByteStream>>);

impl std::fmt::Debug for Channel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Channel").finish_non_exhaustive()
    }
}

impl Channel {
    pub(crate) fn new(stream: ByteStream) -> Self {
        Self(BufReader::new(stream.compat()))
    }

    pub(crate) async fn send(&mut self, frame: &Frame) -> io::Result<()> {
        self.write(&frame.0).await
    }

    /// Sends two frames in one write.
    pub(crate) async fn send_both(&mut self, first: &Frame, second: &Frame) -> io::Result<()> {
        let bytes = [first.0.as_slice(), second.0.as_slice()].concat();
        self.write(&bytes).await
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes).await?;
        self.0.flush().await
    }

    /// Reads a message of at most `limit` bytes.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self, limit: usize) -> io::Result<T> {
        let length = self.0.read_u32().await?;
        if length as usize > limit {
            return Err(io::Error::other("a message is too long"));
        }
        // The announced bytes may never arrive, so the buffer grows with the data.
        let mut bytes = Vec::new();
        let mut body = (&mut self.0).take(length.into());
        body.read_to_end(&mut bytes).await?;
        wire::strip_version(VERSION, &bytes)
            .and_then(wire::decode)
            .map_err(io::Error::other)
    }

    /// Waits until the other side sends something or closes the stream. It consumes nothing.
    pub(crate) async fn activity(&mut self) {
        let _ = self.0.fill_buf().await;
    }

    /// Returns whether the other side has neither sent something nor closed the stream.
    pub(crate) fn is_quiet(&mut self) -> bool {
        self.activity().now_or_never().is_none()
    }
}
