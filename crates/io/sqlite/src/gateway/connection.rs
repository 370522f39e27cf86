//! A client's connection, which outlives its sessions.
//!
//! It only sends and waits. Its [`Tracker`] decides what a reply, or the lack of one, means.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_runtime::barrier::Barrier;
use coracle_runtime::{
    DatabaseConnection, DatabaseError, DatabaseFuture, SqlCounters, SqlRows, SqlValue, StoreMishap,
};
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use super::Gateway;
use super::link::{Link, Profile, Source};
use crate::engine::may_be_brief;
use crate::protocol::{ImportStep, Parameters, REQUEST_BYTES_MAX, Reply, Request, Settings};
use crate::tracker::{Control, OPEN_TIMEOUT, Output, RETRY, Step, Tracker, unexpected_reply};

/// How often an import that waits shows that its client is still there.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// A connection to a database. Dropping it rolls back its open transaction.
#[derive(Debug)]
pub struct Connection {
    gateway: Arc<Gateway>,
    profile: Profile,
    /// `None` during a request, so that dropping the request closes the stream.
    link: Option<Link>,
    tracker: Tracker,
    counters: SqlCounters,
    /// Set while the row counters are withheld, because they may reveal a commit that is not durable.
    has_unconfirmed_counters: bool,
    /// What an injected fault does to the next request.
    mishap: Option<StoreMishap>,
    may_block: fn() -> bool,
    /// That of the next request.
    barrier: Barrier,
}

impl Connection {
    pub(super) async fn open(
        gateway: Arc<Gateway>,
        source: Source,
        memory_limit: u64,
        runtime: Handle,
    ) -> Result<Self, DatabaseError> {
        let profile = Profile {
            source,
            memory_limit,
            settings: Settings::new(),
            runtime,
        };
        let link = Link::open(&gateway, &profile, Instant::now() + OPEN_TIMEOUT).await?;
        Ok(Self {
            gateway,
            profile,
            link: Some(link),
            tracker: Tracker::default(),
            counters: SqlCounters::default(),
            has_unconfirmed_counters: false,
            mishap: None,
            may_block: || false,
            barrier: Barrier::New,
        })
    }

    /// Returns whether the client has begun a transaction, and has not ended it.
    pub fn in_transaction(&self) -> bool {
        self.tracker.in_transaction()
    }

    /// Runs statements until one fails, and returns the result of each one that has columns. Inside
    /// a transaction, they may not end it.
    pub fn script(&mut self, sql: String) -> DatabaseFuture<'_, Vec<SqlRows>> {
        Box::pin(self.query(Request::Script(sql), Control::MayCommit))
    }

    /// Returns the next part of a plain database file, as of the first call. The last part is
    /// empty. The connection has no other use afterward.
    pub fn export(&mut self) -> DatabaseFuture<'_, Bytes> {
        Box::pin(async move {
            match self.send(Request::Export, Control::None).await? {
                Output::Chunk(bytes) => Ok(bytes),
                Output::Rows(_) => Err(unexpected_reply()),
            }
        })
    }

    /// Begins to import a database file of `length` bytes. Dropping the connection abandons that.
    pub fn begin_import(&mut self, length: u64) -> DatabaseFuture<'_, ()> {
        self.import(ImportStep::Begin { length }, Control::Begin)
    }

    /// Sends the next part of the file.
    pub fn import_part(&mut self, part: Bytes) -> DatabaseFuture<'_, ()> {
        if part.is_empty() {
            return Box::pin(std::future::ready(Ok(())));
        }
        self.import(ImportStep::Part(part), Control::None)
    }

    /// Keeps all writers waiting until the import ends, and runs `work` meanwhile.
    ///
    /// # Errors
    ///
    /// Fails if a transaction does not end in time, or if the import's session is lost.
    pub async fn without_writers<T>(
        &mut self,
        mut work: BoxFuture<'_, T>,
    ) -> Result<T, DatabaseError> {
        loop {
            self.import(ImportStep::Part(Bytes::new()), Control::None)
                .await?;
            if let Ok(output) = timeout(KEEP_ALIVE, &mut work).await {
                return Ok(output);
            }
        }
    }

    /// Checks the file, and replaces the database with it in one step.
    pub fn commit_import(&mut self) -> DatabaseFuture<'_, ()> {
        self.import(ImportStep::Commit, Control::Commit)
    }

    fn import(&mut self, step: ImportStep, control: Control) -> DatabaseFuture<'_, ()> {
        Box::pin(async move { self.query(Request::Import(step), control).await.map(drop) })
    }

    async fn query(
        &mut self,
        request: Request,
        control: Control,
    ) -> Result<Vec<SqlRows>, DatabaseError> {
        match self.send(request, control).await? {
            Output::Rows(results) => Ok(results),
            Output::Chunk(_) => Err(unexpected_reply()),
        }
    }

    async fn send(&mut self, request: Request, control: Control) -> Result<Output, DatabaseError> {
        self.counters.cpu_nanos = 0;
        let mut mishap = self.mishap.take();
        let barrier = std::mem::take(&mut self.barrier);
        if request.size() > REQUEST_BYTES_MAX {
            return Err(DatabaseError::Statement(format!(
                "a statement and its parameters may have at most {REQUEST_BYTES_MAX} bytes"
            )));
        }
        let call = match self.tracker.begin(control) {
            Step::Send(call) => call,
            Step::Return(result) => return result,
        };
        let began = Instant::now();
        loop {
            let mut link = match self.link.take() {
                Some(link) => link,
                None => Link::open(&self.gateway, &self.profile, began + OPEN_TIMEOUT).await?,
            };
            link.may_block = self.may_block;
            if barrier == Barrier::Shared {
                link.share_barrier();
            }
            self.tracker.sending(call);
            let mut reply = match mishap {
                None => link.exchange(&request).await,
                Some(mishap) => Box::pin(interrupt(&mut link, &request, mishap)).await,
            };
            self.link = reply.continues_session().then_some(link);
            if let Reply::Ran(ran) = &mut reply {
                self.counters = ran.counters;
                self.has_unconfirmed_counters = !ran.is_confirmed;
                self.profile.settings.append(&mut ran.settings);
            }
            // A refusal stands for an outage that outlasts all further attempts.
            let waited = match mishap.take() {
                Some(StoreMishap::Refusal) => OPEN_TIMEOUT,
                _ => began.elapsed(),
            };
            match self.tracker.replied(call, reply, waited) {
                Step::Send(_) => sleep(RETRY).await,
                Step::Return(result) => return result,
            }
        }
    }
}

/// Returns the reply of a session that an injected fault ends during this request.
async fn interrupt(link: &mut Link, request: &Request, mishap: StoreMishap) -> Reply {
    let reason = StoreMishap::REASON.to_owned();
    match mishap {
        StoreMishap::Refusal => Reply::Ended(reason),
        StoreMishap::LostRequest => Reply::Lost(reason),
        StoreMishap::LostReply => {
            link.exchange(request).await;
            Reply::Lost(reason)
        }
    }
}

impl DatabaseConnection for Connection {
    fn execute(&mut self, sql: String, parameters: Vec<SqlValue>) -> DatabaseFuture<'_, SqlRows> {
        let control = Control::of(&sql);
        let parameters = Parameters::new(&parameters);
        Box::pin(async move {
            let request = Request::Execute { sql, parameters };
            let mut results = self.query(request, control).await?;
            Ok(results.pop().unwrap_or_default())
        })
    }

    fn lend_thread(&mut self, may_block: fn() -> bool) {
        self.may_block = may_block;
    }

    fn could_borrow_thread(&self, sql: &str) -> bool {
        self.link.as_ref().is_some_and(Link::is_direct) && may_be_brief(sql, self.in_transaction())
    }

    fn share_barrier(&mut self) {
        self.barrier = Barrier::Shared;
    }

    fn confirm_counters(&mut self) -> DatabaseFuture<'_, ()> {
        Box::pin(async move {
            if self.has_unconfirmed_counters && self.in_transaction() {
                // Every reply with rows is confirmed, and a query changes no counter.
                self.execute("SELECT 1".into(), Vec::new()).await?;
            }
            Ok(())
        })
    }

    fn counters(&self) -> SqlCounters {
        self.counters
    }

    fn would_commit(&self, sql: &str) -> bool {
        self.tracker.would_commit(sql)
    }

    fn inject(&mut self, mishap: StoreMishap) {
        self.mishap = Some(mishap);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(link) = self.link.take() {
            link.close();
        }
    }
}
