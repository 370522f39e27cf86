//! The guests' key-value store. Reads are served from the latest view, and writes go through the
//! log.
//!
//! `coracle_key_value::Bucket` decides what each call does. Reads wait until the view includes
//! every acknowledged write, unless they share an earlier call's barrier. Writes state their
//! assumptions as preconditions. Each ServiceAccount has a concurrency limit and a rate limit for
//! writes, so that guests cannot monopolize the log.

pub mod pods;
pub mod route;
#[cfg(feature = "redis")]
mod server;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Status;
use coracle_apiserver::ServerOptions;
use coracle_credentials::keyring::Client;
use coracle_engine::Published as _;
use coracle_engine::recovery::namespace::record::Restore;
use coracle_engine::update::Guarded;
use coracle_key_value::{Bucket, Prepared, Rows, WriteKeys, Writer};
use coracle_member_handle::replica::Replica;
use coracle_runtime::barrier::Barrier;
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueResponse};
use coracle_store::View;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The maximum number of writes in flight per ServiceAccount on a member. Further writes wait.
const WRITES_MAX: usize = 32;
/// The rate and burst size, in bytes of log, of a ServiceAccount's writes on a member. Further
/// writes wait. For comparison, the watch window of all resources holds 64 MiB.
const BYTES_PER_SECOND: f64 = 2.0 * 1024.0 * 1024.0;
const BURST_BYTES: f64 = 8.0 * 1024.0 * 1024.0;

/// One member's access to the guests' key-value store.
#[derive(Debug)]
pub struct KeyValues {
    replica: Arc<Replica>,
    options: Arc<ServerOptions>,
    /// The ServiceAccounts that are writing or wrote in the last few seconds.
    accounts: Mutex<BTreeMap<(String, String), Arc<Account>>>,
}

/// A ServiceAccount's writes in flight on this member.
#[derive(Debug)]
struct Account {
    permits: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The rows and bytes that these writes add.
    reserved: Rows,
    /// The rate limiter's balance in bytes, as of `counted`. It is negative while writes are
    /// waiting.
    tokens: f64,
    counted: Instant,
}

/// Quota that is reserved for a write in flight.
#[derive(Debug)]
struct Reserved<'a> {
    account: &'a Account,
    growth: Rows,
}

impl KeyValues {
    pub fn new(replica: Arc<Replica>, options: Arc<ServerOptions>) -> Self {
        Self {
            replica,
            options,
            accounts: Mutex::default(),
        }
    }

    /// Returns the account of a bucket, and drops accounts that have been idle for a while.
    fn account(&self, bucket: &Bucket) -> Arc<Account> {
        let (namespace, name) = bucket.account();
        let mut accounts = self.accounts.lock();
        // Dropping an account resets its rate limit, so keep it until the balance is full again.
        accounts.retain(|_, account| Arc::strong_count(account) > 1 || !account.is_idle());
        Arc::clone(
            accounts
                .entry((namespace.to_owned(), name.to_owned()))
                .or_default(),
        )
    }
}

impl Default for Account {
    fn default() -> Self {
        let state = State {
            reserved: Rows::default(),
            tokens: BURST_BYTES,
            counted: Instant::now(),
        };
        Self {
            permits: Semaphore::new(WRITES_MAX),
            state: Mutex::new(state),
        }
    }
}

impl State {
    fn count(&mut self) {
        let now = Instant::now();
        let earned = now.saturating_duration_since(self.counted).as_secs_f64() * BYTES_PER_SECOND;
        self.tokens = (self.tokens + earned).min(BURST_BYTES);
        self.counted = now;
    }
}

impl Account {
    /// Returns whether the rate limiter's balance is full again.
    fn is_idle(&self) -> bool {
        let mut state = self.state.lock();
        state.count();
        state.tokens >= BURST_BYTES
    }

    /// Charges bytes to the rate limit, and returns the time to wait.
    fn take(&self, bytes: usize) -> Duration {
        let mut state = self.state.lock();
        state.count();
        state.tokens -= bytes as f64;
        Duration::from_secs_f64((-state.tokens / BYTES_PER_SECOND).max(0.0))
    }

    /// Prepares a call and reserves its growth, so that two concurrent writes cannot both use the
    /// last of the quota.
    fn prepare(
        &self,
        options: &ServerOptions,
        bucket: &Bucket,
        view: &View,
        call: &KeyValueCall,
    ) -> Result<(Prepared, Reserved<'_>), KeyValueError> {
        let mut state = self.state.lock();
        let prepared = bucket.prepare(options, view, call, state.reserved)?;
        let growth = match &prepared {
            Prepared::Write { growth, .. } => *growth,
            Prepared::Response(_) => Rows::default(),
        };
        state.reserved.count += growth.count;
        state.reserved.bytes += growth.bytes;
        Ok((
            prepared,
            Reserved {
                account: self,
                growth,
            },
        ))
    }
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        let mut state = self.account.state.lock();
        state.reserved.count -= self.growth.count;
        state.reserved.bytes -= self.growth.bytes;
    }
}

/// Finds the bucket of a call in a view, or denies access.
type Find<'a> = &'a (dyn Fn(&View) -> Result<Bucket, KeyValueError> + Sync);

/// Who makes a call.
#[derive(Clone, Copy)]
enum Caller<'a> {
    Pod,
    /// A client of the API, or without one the host program.
    Outside(Option<&'a Client>),
}

/// Serves a call from the replicated store.
async fn answer(
    store: &KeyValues,
    caller: Caller<'_>,
    find: Find<'_>,
    call: &KeyValueCall,
    barrier: Barrier,
) -> Result<KeyValueResponse, KeyValueError> {
    if !call.is_write() {
        return read(store, find, call, barrier).await;
    }
    let account = store.account(&bucket_of(store, find).await?);
    let _permit = account
        .permits
        .acquire()
        .await
        .map_err(|error| KeyValueError::Other(error.to_string()))?;
    let writer = PendingWrite {
        options: &store.options,
        account: &account,
        caller,
        find,
        call,
        reserved: None,
    };
    let client = match caller {
        Caller::Pod => None,
        Caller::Outside(client) => client.cloned(),
    };
    let update = Guarded {
        client,
        update: WriteKeys(writer),
    };
    let result = store.replica.update(update).await;
    result.map_err(unanswered)?
}

/// Finds the bucket. If access is denied, the view may be stale, so this catches up with all
/// acknowledged writes and tries again.
async fn bucket_of(store: &KeyValues, find: Find<'_>) -> Result<Bucket, KeyValueError> {
    match find(&store.replica.view()) {
        Err(KeyValueError::AccessDenied) => {
            store.replica.read().await.map_err(unanswered)?;
            find(&store.replica.view())
        }
        found => found,
    }
}

async fn read(
    store: &KeyValues,
    find: Find<'_>,
    call: &KeyValueCall,
    barrier: Barrier,
) -> Result<KeyValueResponse, KeyValueError> {
    if store.replica.readiness().needs_barrier_for(barrier) {
        store.replica.read().await.map_err(unanswered)?;
    }
    let view = store.replica.view();
    match find(&view)?.prepare(&store.options, &view, call, Rows::default())? {
        Prepared::Response(answer) => Ok(answer),
        Prepared::Write { .. } => Err(KeyValueError::Other(
            "a read unexpectedly produced a write".into(),
        )),
    }
}

/// A write call, with the quota that it has reserved in its account.
struct PendingWrite<'a> {
    options: &'a ServerOptions,
    account: &'a Account,
    caller: Caller<'a>,
    find: Find<'a>,
    call: &'a KeyValueCall,
    reserved: Option<Reserved<'a>>,
}

impl Writer for PendingWrite<'_> {
    fn prepare(&mut self, view: &View) -> Result<Prepared, KeyValueError> {
        // The last attempt's reservation must not count against this one.
        self.reserved = None;
        let bucket = (self.find)(view)?;
        let (mut prepared, reserved) =
            self.account
                .prepare(self.options, &bucket, view, self.call)?;
        if let (Caller::Outside(_), Prepared::Write { transaction, .. }) =
            (self.caller, &mut prepared)
        {
            let admitted = Restore::admit_client(view, bucket.account().0).ok_or_else(|| {
                KeyValueError::Other("the namespace is being restored; try again afterward".into())
            })?;
            transaction.preconditions.push(admitted);
        }
        self.reserved = Some(reserved);
        Ok(prepared)
    }

    fn charge(&mut self, bytes: usize) -> Duration {
        self.account.take(bytes)
    }
}

/// Converts the error for a call that the cluster did not answer. A write may or may not have
/// happened.
fn unanswered(status: Status) -> KeyValueError {
    KeyValueError::Other(status.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_account_writes_its_burst_immediately_and_then_at_its_rate() {
        let account = Account::default();
        assert!(account.take(8 << 20).is_zero());
        assert_eq!(account.take(2 << 20), Duration::from_secs(1));
        assert_eq!(account.take(2 << 20), Duration::from_secs(2));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert!(account.take(0).is_zero() && !account.is_idle());
        tokio::time::advance(Duration::from_mins(1)).await;
        assert!(account.is_idle());
        assert!(account.take(8 << 20).is_zero());
        assert!(
            !account.take(1).is_zero(),
            "a minute saves up no more than that"
        );
    }
}
