//! Requests that wait for other writers, or for a volume whose confirmations the test holds.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use coracle_base::{Rng, Timestamp};
use coracle_runtime::budget::Ledger as _;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::*;
use crate::engine::VirtualTime;
use crate::engine::confirmations::Waiter;
use crate::engine::session::{Need, WRITER_TIMEOUT};
use crate::protocol::ImportStep;

const TIMEOUT: Duration = Duration::from_mins(1);
const TABLE: &str = "CREATE TABLE t (a UNIQUE)";
const FAILURE: Result<(), FileError> = Err(FileError::NoMajority);

/// A volume whose confirmations can wait for the test's verdict.
#[derive(Debug)]
struct Held {
    volume: MemoryVolume,
    /// `None` while confirmations pass.
    waiting: Mutex<Option<Vec<Waiter>>>,
    /// Whether the writer is confirmed at once, even while its changes wait.
    has_majority: AtomicBool,
}

impl Backend for Held {
    fn tree(&self) -> Result<Tree, FileError> {
        self.volume.backend().tree()
    }

    fn capacity(&self) -> u64 {
        self.volume.backend().capacity()
    }

    fn submit(&self, operation: Operation) -> Result<Tree, FileError> {
        self.volume.backend().submit(operation)
    }

    fn read_block(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), FileError> {
        self.volume.backend().read_block(block, offset, buffer)
    }

    fn repair_block(&self, block: Block) -> Result<(), FileError> {
        self.volume.backend().repair_block(block)
    }

    fn sync(&self) -> Result<(), FileError> {
        self.confirm()
    }

    fn confirm(&self) -> Result<(), FileError> {
        let (waiter, verdict) = oneshot::channel();
        match &mut *self.waiting.lock() {
            Some(waiting) => waiting.push(waiter),
            None => return self.volume.confirm(),
        }
        verdict.blocking_recv().unwrap()
    }

    fn confirm_writer(&self) -> Result<(), FileError> {
        if self.has_majority.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.confirm()
    }
}

/// A database whose first commit, of the row 0, is waiting for its confirmation.
struct Replicating {
    node: Node,
    volume: Arc<Mount<Held>>,
    first: Pending,
    /// A database without sessions is closed, and forgets which commits are durable.
    _idle: SessionHandle,
}

impl Replicating {
    fn new() -> Self {
        let volume = Arc::new(Mount::new(Held {
            volume: MemoryVolume::with_capacity(256 * MIB),
            waiting: Mutex::default(),
            has_majority: AtomicBool::new(false),
        }));
        let mut node = Node::on(volume.clone());
        node.memory_limit = 256 * MIB;
        run(&mut node.open(), TABLE);
        *volume.backend().waiting.lock() = Some(Vec::new());
        let first = Pending::start(node.open(), insert(0));
        let this = Self {
            _idle: node.open(),
            node,
            volume,
            first,
        };
        this.until_held();
        this
    }

    /// Makes the first commit durable. From then on, only changes wait for a verdict.
    fn settled() -> Self {
        let mut this = Self::new();
        this.decide(Ok(()));
        this.first.reply();
        this.volume
            .backend()
            .has_majority
            .store(true, Ordering::Relaxed);
        this
    }

    /// Reads the table, which must need no verdict.
    fn count_rows(&self) -> String {
        let mut session = self.node.open();
        let read = async move { session.run(statement("SELECT count(*) FROM t")).await };
        text(Pending(Box::pin(read)).reply())
    }

    fn until_held(&self) {
        let waiting = &self.volume.backend().waiting;
        until(|| waiting.lock().as_ref().unwrap().len() == 1);
    }

    /// Ends the one confirmation that is in progress.
    fn decide(&self, verdict: Result<(), FileError>) {
        self.until_held();
        let mut waiting = self.volume.backend().waiting.lock();
        let waiter = waiting.as_mut().unwrap().remove(0);
        waiter.send(verdict).unwrap();
    }

    /// Runs a request until it waits for the next confirmation.
    fn run_until_waiting(&self, session: SessionHandle, request: Request) -> Pending {
        let database = self.node.databases.database(&self.node.volume);
        let before = database.confirmations.waiting_count();
        let mut pending = Pending::start(session, request);
        until(|| {
            assert!(pending.poll().is_none(), "the reply did not wait");
            database.confirmations.waiting_count() > before
        });
        pending
    }
}

/// A request that has begun.
struct Pending(BoxFuture<'static, Reply>);

impl Pending {
    fn start(mut session: SessionHandle, request: Request) -> Self {
        let mut pending = Self(Box::pin(async move { session.run(request).await }));
        assert!(pending.poll().is_none(), "the reply did not wait");
        pending
    }

    fn poll(&mut self) -> Option<Reply> {
        let _runtime = RUNTIME.enter();
        (&mut self.0).now_or_never()
    }

    fn reply(&mut self) -> Reply {
        let reply = async { tokio::time::timeout(TIMEOUT, &mut self.0).await };
        RUNTIME.block_on(reply).unwrap()
    }
}

#[track_caller]
fn until(mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "the condition never held");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn statement(sql: &str) -> Request {
    Request::Execute {
        sql: sql.into(),
        parameters: Parameters::new(&[]),
    }
}

fn insert(number: u64) -> Request {
    statement(&format!("INSERT INTO t VALUES ({number})"))
}

fn free_threads(node: &Node) -> u64 {
    let client = node.client("pod");
    client.threads.available(&client.owner)
}

#[test]
fn transactions_commit_while_an_earlier_one_replicates_and_share_the_next_confirmation() {
    let mut database = Replicating::new();
    let commit = |number| {
        let mut session = database.node.open();
        assert_eq!(text(execute(&mut session, "BEGIN IMMEDIATE", &[])), "");
        assert_eq!(text(send(&mut session, insert(number))), "");
        database.run_until_waiting(session, statement("COMMIT"))
    };
    let mut later: Vec<Pending> = (1..=CLIENT_RUNNING_MAX).map(commit).collect();
    assert_eq!(free_threads(&database.node), CLIENT_RUNNING_MAX);
    assert!(database.first.poll().is_none());

    database.decide(Ok(()));
    assert_eq!(text(database.first.reply()), "");
    database.until_held();
    assert!(later.iter_mut().all(|commit| commit.poll().is_none()));
    database.decide(Ok(()));
    assert!(
        later
            .iter_mut()
            .all(|commit| text(commit.reply()).is_empty())
    );
}

#[test]
fn a_confirmation_does_not_acknowledge_a_commit_that_followed_its_start() {
    let mut database = Replicating::new();
    let mut second = database.run_until_waiting(database.node.open(), insert(1));
    database.decide(Ok(()));
    database.decide(FAILURE);
    assert_eq!(text(database.first.reply()), "");
    assert!(matches!(second.reply(), Reply::Lost(_)));
}

#[test]
fn no_row_error_or_export_reveals_a_commit_before_it_is_durable() {
    let requests = [
        statement("SELECT a FROM t"),
        statement("SELECT 1 WHERE NOT EXISTS (SELECT a FROM t)"),
        statement("DELETE FROM t RETURNING a"),
        // This violates the constraint.
        insert(0),
        Request::Script("SELECT a FROM t; DELETE FROM t".into()),
        Request::Export,
    ];
    let placements: [fn(&mut SessionHandle); 3] = [
        |_| {},
        |session| session.may_block = || true,
        SessionHandle::share_reader_threads,
    ];
    for begin in [None, Some("BEGIN"), Some("BEGIN IMMEDIATE")] {
        for (request, place) in requests
            .iter()
            .flat_map(|it| placements.map(|place| (it, place)))
        {
            let database = Replicating::new();
            let mut session = database.node.open();
            place(&mut session);
            if let Some(begin) = begin {
                assert_eq!(text(execute(&mut session, begin, &[])), "");
            }
            let mut pending = database.run_until_waiting(session, request.clone());
            assert_eq!(free_threads(&database.node), CLIENT_RUNNING_MAX);
            database.decide(FAILURE);
            database.decide(FAILURE);
            let reply = pending.reply();
            assert!(matches!(reply, Reply::Lost(_)), "{begin:?}, {request:?}");
        }
    }
}

#[test]
fn a_read_waits_for_a_large_transaction_only_once_that_has_committed() {
    let database = Replicating::settled();
    let mut writer = database.node.open();
    for sql in ["BEGIN", "INSERT INTO t VALUES (zeroblob(3000000))"] {
        assert_eq!(text(execute(&mut writer, sql, &[])), "");
    }
    assert_eq!(database.count_rows(), "1");

    let _commit = Pending::start(writer, statement("COMMIT"));
    database.until_held();
    let count = statement("SELECT count(*) FROM t");
    let mut read = database.run_until_waiting(database.node.open(), count);
    database.decide(Ok(()));
    assert_eq!(text(read.reply()), "2");
}

#[test]
fn an_import_waits_for_the_other_copies_and_a_read_does_not_wait_for_it() {
    let database = Replicating::settled();
    let mut importer = database.node.open();
    send(
        &mut importer,
        Request::Import(ImportStep::Begin { length: 20 * MIB }),
    );
    let part = ImportStep::Part(vec![0; MIB as usize].into());
    let mut upload = Pending::start(importer, Request::Import(part));
    database.until_held();
    assert_eq!(database.count_rows(), "1");
    database.decide(Ok(()));
    assert_eq!(text(upload.reply()), "");
}

#[test]
fn a_read_of_durable_rows_still_fails_without_a_majority() {
    let database = Replicating::settled();
    database
        .volume
        .backend()
        .has_majority
        .store(false, Ordering::Relaxed);
    let mut read = Pending::start(database.node.open(), statement("SELECT a FROM t"));
    database.decide(FAILURE);
    assert!(matches!(read.reply(), Reply::Lost(_)));
}

#[test]
fn a_transaction_learns_how_many_rows_it_changed_only_once_they_are_durable() {
    let database = Replicating::new();
    let mut session = database.node.open();
    execute(&mut session, "BEGIN", &[]);
    let Reply::Ran(ran) = execute(&mut session, "INSERT INTO t SELECT a + 1 FROM t", &[]) else {
        panic!("the statement did not run");
    };
    assert!(!ran.is_confirmed);
    assert_eq!(ran.counters.changes, 0);
    assert_eq!(ran.counters.last_insert_rowid, 0);

    let mut pending = database.run_until_waiting(session, statement("SELECT 1"));
    database.decide(Ok(()));
    database.decide(Ok(()));
    let Reply::Ran(ran) = pending.reply() else {
        panic!("the statement did not run");
    };
    assert!(ran.is_confirmed);
    assert_eq!(ran.counters.changes, 1);
    assert_eq!(ran.counters.last_insert_rowid, 2);
}

#[test]
fn queued_writers_hold_no_thread_let_readers_pass_and_keep_their_order() {
    let mut node = Node::new();
    node.memory_limit = 256 * MIB;
    let mut writer = node.open();
    run(&mut writer, &format!("{TABLE}; BEGIN IMMEDIATE"));
    let numbers = 1..=2 * CLIENT_RUNNING_MAX;
    let queue = |number| Pending::start(node.open(), insert(number));
    let mut queued: Vec<Pending> = numbers.map(queue).collect();
    // Only SQLite can tell that these write.
    for request in [
        statement("CREATE TABLE u (a)"),
        Request::Script("BEGIN; CREATE TABLE v (a); COMMIT".into()),
    ] {
        queued.push(Pending::start(node.open(), request));
    }
    until(|| free_threads(&node) == CLIENT_RUNNING_MAX);
    assert_eq!(run(&mut node.open(), "SELECT count(*) FROM t"), "0");

    drop(writer);
    for pending in &mut queued {
        assert_eq!(text(pending.reply()), "");
    }
    let in_order = run(&mut node.open(), "SELECT count(*) FROM t WHERE a = rowid");
    assert_eq!(in_order, (2 * CLIENT_RUNNING_MAX).to_string());
}

#[test]
fn a_script_that_goes_on_reading_does_not_keep_the_writers_waiting() {
    let node = Node::new();
    let mut writer = node.open();
    let cancel = CancellationToken::new();
    let mut session = node
        .try_open("pod", &Settings::new(), cancel.clone())
        .unwrap();
    let script = format!("{TABLE}; {ENDLESS} SELECT count(*) FROM n");
    let running = std::thread::spawn(move || run(&mut session, &script));
    until(|| text(send(&mut writer, insert(1))).is_empty());
    cancel.cancel();
    assert!(running.join().unwrap().contains("interrupted"));
}

fn open_under_virtual_time(node: &Node, seed: u64) -> SessionHandle {
    let session = Session::open(
        node.databases.database(&node.volume),
        &node.client("pod"),
        node.storage.clone(),
        &Settings::new(),
        CancellationToken::new(),
        Some(VirtualTime::new(Rng::seeded(seed), || Timestamp::EPOCH)),
    );
    SessionHandle::new(session.unwrap(), Handle::current())
}

#[tokio::test(start_paused = true)]
async fn a_queued_write_never_runs_after_its_timeout_or_the_end_of_its_session() {
    let node = Node::new();
    let [mut writer, mut patient, mut closed] =
        [1, 2, 3].map(|seed| open_under_virtual_time(&node, seed));
    writer.run(statement(TABLE)).await;
    writer.run(statement("BEGIN IMMEDIATE")).await;
    assert!(closed.run(insert(1)).now_or_never().is_none());
    assert_eq!(closed.session().need(), Need::Turn);
    closed.close();
    let began = tokio::time::Instant::now();
    assert!(text(patient.run(insert(2)).await).contains("database is locked"));
    assert!(began.elapsed() >= WRITER_TIMEOUT);

    writer.close();
    assert_eq!(text(patient.run(insert(3)).await), "");
    assert_eq!(text(patient.run(statement("SELECT a FROM t")).await), "3");
}

#[test]
fn under_virtual_time_the_seed_decides_the_order_of_concurrent_commits() {
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn order(seed: u64) -> String {
        let node = Node::new();
        let mut reader = open_under_virtual_time(&node, seed);
        reader.run(statement(TABLE)).await;
        let write = async |client: u64| {
            let mut session = open_under_virtual_time(&node, seed + client);
            for number in 10 * client..10 * client + 5 {
                for request in [statement("BEGIN"), insert(number), statement("COMMIT")] {
                    assert_eq!(text(session.run(request).await), "");
                }
            }
        };
        join_all((0..8).map(write)).await;
        text(
            reader
                .run(statement("SELECT a FROM t ORDER BY rowid"))
                .await,
        )
    }
    assert_eq!(order(100), order(100));
    assert_ne!(order(100), order(200));
}

#[test]
fn a_namespace_with_many_busy_databases_leaves_room_for_another() {
    let mut busy = Replicating::new();
    let slots = busy.node.client("pod").busy_databases.clone();
    // A namespace's share is now one database, with any number of requests.
    slots.set_limit(2);
    let mut second = busy.run_until_waiting(busy.node.open(), insert(1));
    let another_database = || Node {
        budgets: busy.node.budgets.clone(),
        ..Node::new()
    };
    let mut excess = Pending::start(another_database().open(), statement(TABLE));
    assert_eq!(slots.report().waiting, 1);

    let other = another_database().try_open("other", &Settings::new(), CancellationToken::new());
    assert_eq!(run(&mut other.unwrap(), TABLE), "");

    busy.decide(Ok(()));
    busy.first.reply();
    busy.decide(Ok(()));
    second.reply();
    assert_eq!(text(excess.reply()), "");
}

/// Returns a session that has passed a barrier. From then on, every confirmation needs a verdict.
fn behind_barrier(database: &Replicating) -> SessionHandle {
    let mut session = database.node.open();
    assert_eq!(text(execute(&mut session, "SELECT a FROM t", &[])), "0");
    let has_majority = &database.volume.backend().has_majority;
    has_majority.store(false, Ordering::Relaxed);
    session
}

#[test]
fn twenty_reads_that_share_a_barrier_need_no_confirmation_but_the_next_one_does() {
    let database = Replicating::settled();
    let mut session = behind_barrier(&database);
    let mut reads = Pending(Box::pin(async move {
        for _ in 0..20 {
            session.share_barrier();
            let reply = session.run(statement("SELECT count(*) FROM t")).await;
            assert_eq!(text(reply), "1");
        }
        session.run(statement("SELECT a FROM t")).await
    }));
    let waiting = &database.volume.backend().waiting;
    until(|| {
        assert!(reads.poll().is_none(), "the last read did not wait");
        !waiting.lock().as_ref().unwrap().is_empty()
    });
    database.decide(Ok(()));
    assert_eq!(text(reads.reply()), "0");
}

#[test]
fn a_statement_that_writes_or_reads_the_clock_shares_no_barrier() {
    for sql in [
        "SELECT a, unixepoch() FROM t",
        "SELECT CURRENT_TIMESTAMP",
        "DELETE FROM t WHERE a = 7",
        "INSERT INTO t VALUES (1)",
    ] {
        let database = Replicating::settled();
        let mut session = behind_barrier(&database);
        session.share_barrier();
        let mut pending = Pending::start(session, statement(sql));
        database.decide(FAILURE);
        assert!(matches!(pending.reply(), Reply::Lost(_)), "{sql}");
    }
}

#[test]
fn a_read_that_shares_a_barrier_still_waits_for_a_commit_that_is_not_durable() {
    let database = Replicating::settled();
    let mut session = behind_barrier(&database);
    let _write = Pending::start(database.node.open(), insert(1));
    database.until_held();
    session.share_barrier();
    let mut read = database.run_until_waiting(session, statement("SELECT count(*) FROM t"));
    database.decide(FAILURE);
    database.decide(FAILURE);
    assert!(matches!(read.reply(), Reply::Lost(_)));
}
