//! A member's access to databases, for its pods, its API clients and other members.
//!
//! A session runs over a stream, unless the writer is in this process. A worker knows no claims,
//! so a full member checks its requests and relays them.

mod connection;
mod direct;
mod limits;
mod link;
mod local;
mod pool;
mod serve;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use coracle_api::{Request, Response, Status, Uid};
use coracle_key_value::Owner;
use coracle_runtime::budget::Budgets;
use coracle_runtime::{
    ByteStream, DatabaseConnection, DatabaseError, DatabaseFuture, DatabaseHost, Footprint,
    OpenError, StreamDriver,
};
use coracle_store::{Transaction, View};
use coracle_volume::Volumes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;

pub use self::connection::Connection;
use self::link::Source;
use self::pool::Pool;
pub use self::serve::Peer;
use crate::claim::{Claim, NoWriter, Writers};
use crate::engine::{MEMORY_MAX, OpenDatabases, VirtualTime};
use crate::protocol::Writer;

/// The bytes that SQLite may hold for a container without a memory limit.
const MEMORY_DEFAULT: u64 = 256 << 20;
/// Begins the name of a client that is a user. The name of any other is a pod's UID, which has no
/// slash.
const USER_PREFIX: &str = "user/";

/// What a [`Gateway`] needs from its member.
pub trait Member: Debug + Send + Sync {
    /// Returns the latest state, without waiting.
    fn state(&self) -> View;

    /// Waits until [`Self::state`] has every acknowledged write.
    fn catch_up(&self) -> BoxFuture<'_, Result<(), Status>>;

    /// Serves a request to the Kubernetes API. Its write commits together with `along`, or the
    /// response is 409.
    fn request(&self, request: Request, along: Option<Transaction>) -> BoxFuture<'_, Response>;

    fn is_worker(&self) -> bool;

    /// Returns the budgets of this process.
    fn budgets(&self) -> Budgets;

    /// Returns the name of the full member that this worker follows.
    fn upstream(&self) -> BoxFuture<'_, Result<String, OpenError>>;

    /// Returns the volumes of a node in this process.
    fn volumes_of(&self, node: &str) -> Option<Arc<dyn Volumes>>;

    /// Returns a directory for temporary files, on the disk that has those volumes.
    fn temporary_directory(&self, node: &str) -> Option<PathBuf>;

    /// Opens a stream to the [`Gateway::serve`] of a member on another machine.
    fn dial(&self, node: &str) -> BoxFuture<'static, Result<ByteStream, OpenError>>;

    fn is_unresponsive(&self, node: &str) -> bool;

    /// Returns the clock and the random numbers for a new session, if time is virtual.
    fn virtual_time(&self) -> Option<VirtualTime>;
}

/// One member's access to databases.
#[derive(Debug)]
pub struct Gateway {
    /// It is weak, because the member owns the gateway.
    member: Weak<dyn Member>,
    databases: Arc<OpenDatabases>,
    /// The member's runtime does the background work, because a guest's thread may block or exit.
    runtime: Handle,
    pool: Arc<Pool>,
    /// A pod's controller can change, but its databases must not.
    owners: Mutex<BTreeMap<Uid, Owner>>,
    writers: Mutex<Writers>,
    /// Held while a claim is created.
    creating: tokio::sync::Mutex<()>,
}

impl Gateway {
    /// Returns whether a claim is deleted, and only waits for its pods.
    pub fn is_terminating(&self, claim: &Claim) -> bool {
        let member = self.member.upgrade();
        member.is_some_and(|member| claim.is_terminating(&member.state()))
    }

    /// Creates a gateway. Call this within the member's tokio runtime.
    pub fn new(member: Weak<dyn Member>, databases: Arc<OpenDatabases>) -> Self {
        Self {
            member,
            databases,
            runtime: Handle::current(),
            pool: Arc::default(),
            owners: Mutex::default(),
            writers: Mutex::default(),
            creating: tokio::sync::Mutex::default(),
        }
    }

    /// Opens a database for a user of the API, whom the caller has authorized.
    ///
    /// # Errors
    ///
    /// Fails if the claim does not exist and cannot be created, or gets no writer in time.
    pub fn connect(
        self: &Arc<Self>,
        claim: Claim,
        user: &str,
    ) -> DatabaseFuture<'static, Connection> {
        let source = Source::User {
            claim,
            client: format!("{USER_PREFIX}{user}"),
        };
        let runtime = self.runtime.clone();
        Box::pin(Connection::open(
            Arc::clone(self),
            source,
            MEMORY_MAX,
            runtime,
        ))
    }

    fn member(&self) -> Result<Arc<dyn Member>, DatabaseError> {
        let stopping = || DatabaseError::Unavailable("the member is stopping".into());
        self.member.upgrade().ok_or_else(stopping)
    }

    fn writer_of(&self, view: &View, claim: &Claim) -> Result<Writer, NoWriter> {
        self.writers.lock().find(view, claim)
    }

    fn claim_of(&self, view: &View, uid: &Uid, label: &str) -> Result<Claim, DatabaseError> {
        Claim::of_pod(view, uid, label, |pod| {
            let mut owners = self.owners.lock();
            if let Some(owner) = owners.get(uid) {
                return owner.clone();
            }
            owners.retain(|uid, _| view.by_uid(uid).is_some());
            let owner = Owner::of_pod(view, pod);
            owners.insert(uid.clone(), owner.clone());
            owner
        })
    }
}

impl DatabaseHost for Gateway {
    fn temporary_files(&self, pod: &Uid) -> Footprint {
        self.databases.temporary_files(&pod.to_string())
    }

    fn open(
        self: Arc<Self>,
        pod: &Uid,
        label: &str,
        memory_limit: Option<u64>,
        driver: StreamDriver,
    ) -> DatabaseFuture<'static, Box<dyn DatabaseConnection>> {
        let source = Source::Pod {
            pod: pod.clone(),
            label: label.to_owned(),
        };
        let memory_limit = memory_limit.unwrap_or(MEMORY_DEFAULT);
        Box::pin(async move {
            let runtime = match driver {
                StreamDriver::Member => self.runtime.clone(),
                StreamDriver::Caller => Handle::current(),
            };
            let connection = Connection::open(self, source, memory_limit, runtime).await?;
            Ok(Box::new(connection) as Box<dyn DatabaseConnection>)
        })
    }
}
