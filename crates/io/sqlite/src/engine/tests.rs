//! Sessions on a volume in memory.

mod brief;
mod import;
mod resources;
mod seeds;
mod temporary;
mod waiting;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use coracle_runtime::budget::{Budgets, Owner};
use coracle_runtime::{DatabaseError, SqlValue};
use coracle_volume::{Backend, Block, FileError, FileSystem, MemoryVolume, Mount, Operation, Tree};
use futures_util::FutureExt as _;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::{
    Account, CLIENT_RUNNING_MAX, Client, OpenDatabases, RUNNING_MAX, Session, SessionHandle,
    TemporaryStorage,
};
use crate::protocol::{Parameters, Reply, Request, Settings};

const MIB: u64 = 1 << 20;
const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// A mounted volume, and the process that opens its database.
struct Node {
    databases: OpenDatabases,
    volume: Arc<dyn FileSystem>,
    budgets: Budgets,
    memory_limit: u64,
    cpu_millis: Option<u64>,
    storage: TemporaryStorage,
}

impl Node {
    fn new() -> Self {
        Self::on(Arc::new(MemoryVolume::with_capacity(256 * MIB)))
    }

    fn on(volume: Arc<dyn FileSystem>) -> Self {
        Self {
            databases: OpenDatabases::default(),
            volume,
            budgets: Budgets::default(),
            memory_limit: 16 * MIB,
            cpu_millis: None,
            storage: TemporaryStorage {
                directory: std::env::temp_dir(),
                limit: 64 * MIB,
            },
        }
    }

    /// Returns the client of a pod that is alone in its namespace.
    fn client(&self, name: &str) -> Arc<Client> {
        let account = Account {
            owner: Owner::pod(name, name),
            memory_limit: self.memory_limit,
            cpu_millis: self.cpu_millis,
        };
        self.databases.client(name, &account, &self.budgets)
    }

    fn try_open(
        &self,
        client: &str,
        settings: &Settings,
        cancel: CancellationToken,
    ) -> Result<SessionHandle, DatabaseError> {
        let client = self.client(client);
        Session::open(
            self.databases.database(&self.volume),
            &client,
            self.storage.clone(),
            settings,
            cancel,
            None,
        )
        .map(|session| SessionHandle::new(session, RUNTIME.handle().clone()))
    }

    fn open(&self) -> SessionHandle {
        self.try_open("pod", &Settings::new(), CancellationToken::new())
            .unwrap()
    }
}

fn send(session: &mut SessionHandle, request: Request) -> Reply {
    RUNTIME.block_on(session.run(request))
}

fn execute(session: &mut SessionHandle, sql: &str, parameters: &[SqlValue]) -> Reply {
    send(
        session,
        Request::Execute {
            sql: sql.into(),
            parameters: Parameters::new(parameters),
        },
    )
}

/// Returns the values of a reply, separated by spaces, or its error.
fn text(reply: Reply) -> String {
    let results = match reply {
        Reply::Ran(ran) => ran.result,
        other => return format!("{other:?}"),
    };
    let cell = |value: SqlValue| match value {
        SqlValue::Integer(number) => number.to_string(),
        SqlValue::Text(text) => text.into(),
        other => format!("{other:?}"),
    };
    match results {
        Ok(results) => {
            let values = results.into_iter().flat_map(|result| result.rows).flatten();
            values.map(cell).collect::<Vec<_>>().join(" ")
        }
        Err(error) => format!("error: {error}"),
    }
}

fn run(session: &mut SessionHandle, sql: &str) -> String {
    text(send(session, Request::Script(sql.into())))
}

#[test]
fn values_of_every_type_come_back_unchanged() {
    let values = [
        SqlValue::Null,
        SqlValue::Integer(i64::MIN),
        SqlValue::Real(0.1),
        SqlValue::Text("żółw\0".into()),
        SqlValue::Blob(vec![0, 255].into()),
    ];
    let mut session = Node::new().open();
    let Reply::Ran(ran) = execute(&mut session, "SELECT ? AS a, ?, ?, ?, ?", &values) else {
        panic!("the statement did not run");
    };
    let result = ran.result.unwrap().remove(0);
    assert_eq!(result.columns[0], "a");
    assert_eq!(result.rows, [values.into()]);
}

#[test]
fn rows_have_the_encoding_that_earlier_members_read() {
    let row = [
        SqlValue::Null,
        SqlValue::Integer(-1),
        SqlValue::Text("a".into()),
        SqlValue::Blob([200].into()),
    ];
    let result = coracle_runtime::SqlRows {
        columns: Vec::new(),
        rows: vec![row.into()],
    };
    let bytes = [0, 1, 4, 0, 1, 1, 3, 1, b'a', 4, 1, 200];
    assert_eq!(coracle_base::wire::encode(&result), bytes);
    assert_eq!(coracle_base::wire::decode(&bytes), Ok(result));
}

#[test]
fn a_call_has_exactly_one_statement() {
    let mut session = Node::new().open();
    assert_eq!(text(execute(&mut session, "SELECT 1; -- done", &[])), "1");
    assert_eq!(
        text(execute(&mut session, "SELECT 1; SELECT 2", &[])),
        "error: a call may have only one statement"
    );
    assert_eq!(
        text(execute(&mut session, "SELECT 1\0 WHERE 0", &[])),
        "error: the statement has a NUL character"
    );
}

#[test]
fn a_script_runs_each_statement_once_whatever_stands_between_them() {
    let script = ";; /* ż; */ CREATE TABLE t (a); ; -- ?;
        PRAGMA synchronous = OFF; PRAGMA unknown; CREATE TABLE IF NOT EXISTS t (a);
        CREATE TRIGGER g AFTER DELETE ON t BEGIN SELECT 1; SELECT 2; END;
        SELECT 'ó;?';INSERT INTO t VALUES (1);;INSERT INTO t VALUES (2) ;
        CREATE VIRTUAL TABLE f USING fts5(body); DROP TABLE IF EXISTS absent; REINDEX;
        BEGIN; INSERT INTO t VALUES (3); COMMIT; DELETE FROM t RETURNING a -- done";
    assert_eq!(run(&mut Node::new().open(), script), "ó;? 1 2 3");
}

#[test]
fn what_applications_commonly_do_works() {
    let mut session = Node::new().open();
    for (sql, expected) in [
        ("PRAGMA journal_mode = WAL", "wal"),
        (
            "PRAGMA busy_timeout = 5000; PRAGMA synchronous = NORMAL",
            "",
        ),
        ("PRAGMA foreign_keys = ON; PRAGMA foreign_keys", "1"),
        ("PRAGMA user_version = 7; PRAGMA user_version", "7"),
        ("CREATE VIRTUAL TABLE f USING fts5(body)", ""),
        ("INSERT INTO f VALUES ('buy milk'), ('call home')", ""),
        ("SELECT body FROM f WHERE f MATCH 'milk'", "buy milk"),
        ("SELECT '{\"a\": [4]}' ->> '$.a[0]'", "4"),
        ("CREATE TEMP TABLE t AS SELECT 1; SELECT * FROM t", "1"),
        ("SELECT date('now') > '2020'", "1"),
        ("VACUUM; ANALYZE; PRAGMA integrity_check", "ok"),
    ] {
        assert_eq!(run(&mut session, sql), expected, "{sql}");
    }
}

#[test]
fn a_statement_reaches_no_other_file_and_cannot_change_the_setup() {
    let mut session = Node::new().open();
    for (sql, reason) in [
        ("ATTACH 'other.db' AS o", "reach other files"),
        ("ATTACH 'file:other.db?vfs=unix' AS o", "reach other files"),
        ("ATTACH 'other' || '.db' AS o", "reach other files"),
        ("VACUUM INTO 'other.db'", "reach other files"),
        ("SELECT LOAD_EXTENSION('x')", "extensions are not allowed"),
        ("PRAGMA journal_mode = DELETE", "always WAL"),
        ("PRAGMA locking_mode = EXCLUSIVE", "cannot be set"),
        ("PRAGMA Writable_Schema = ON", "cannot be set"),
        ("PRAGMA max_page_count = 1000000000", "cannot be set"),
        ("PRAGMA hard_heap_limit = 1", "cannot be set"),
        ("PRAGMA temp_store_directory = '.'", "cannot be set"),
    ] {
        let outcome = run(&mut session, sql);
        assert!(outcome.contains(reason), "{sql}: {outcome}");
    }
    assert_eq!(
        run(
            &mut session,
            "PRAGMA temp_store = MEMORY; PRAGMA temp_store"
        ),
        "1"
    );
}

#[test]
fn a_setting_can_be_repeated_in_another_session() {
    let node = Node::new();
    let Reply::Ran(ran) = execute(&mut node.open(), "PRAGMA foreign_keys = OFF", &[]) else {
        panic!("the statement did not run");
    };
    assert_eq!(run(&mut node.open(), "PRAGMA foreign_keys"), "1");
    let repeated = node.try_open("pod", &ran.settings, CancellationToken::new());
    assert_eq!(run(&mut repeated.unwrap(), "PRAGMA foreign_keys"), "0");
}

#[test]
fn a_client_that_exceeds_its_memory_gets_an_error_and_others_do_not() {
    let node = Node::new();
    let mut greedy = node.open();
    let rows = |count: u32| format!("{ENDLESS} SELECT i, randomblob(100000) FROM n LIMIT {count}");
    let in_memory = "PRAGMA temp.cache_size = 100000";
    let fill = |count| format!("{in_memory}; CREATE TEMP TABLE t{count} AS {}", rows(count));
    assert!(run(&mut greedy, &rows(1000)).contains("the result is larger than 4194304 bytes"));
    assert_eq!(run(&mut greedy, &fill(100)), "");
    assert!(run(&mut greedy, &fill(101)).contains("out of memory"));
    let other = node.try_open("other", &Settings::new(), CancellationToken::new());
    assert_eq!(run(&mut other.unwrap(), &fill(101)), "");
}

#[test]
fn the_unsent_results_of_a_client_share_its_memory() {
    let node = Node::new();
    // Each result has 3.5 MB, so four fit in 16 MiB and five do not.
    let query = format!("{ENDLESS} SELECT zeroblob(10000) FROM n LIMIT 350");
    let fits = |session: &mut SessionHandle| matches!(execute(session, &query, &[]), Reply::Ran(ran) if ran.result.is_ok());
    let mut fifth = node.open();
    let mut sessions: Vec<SessionHandle> = (0..4).map(|_| node.open()).collect();
    assert!(sessions.iter_mut().all(fits));
    assert!(!fits(&mut fifth));
    sessions.pop();
    assert!(fits(&mut fifth));
}

#[test]
fn busy_clients_leave_a_thread_for_one_that_has_none() {
    let node = Node::new();
    let take_all_threads = |number: u64| -> Vec<_> {
        let client = node.client(&number.to_string());
        std::iter::from_fn(|| client.thread().now_or_never()).collect()
    };
    let clients = RUNNING_MAX / CLIENT_RUNNING_MAX + 1;
    let threads: Vec<_> = (0..clients).map(take_all_threads).collect();
    assert_eq!(threads[0].len() as u64, CLIENT_RUNNING_MAX);
    assert!(threads.iter().all(|taken| !taken.is_empty()));
}

#[test]
fn a_canceled_statement_stops_and_admits_the_next_writer() {
    let node = Node::new();
    let cancel = CancellationToken::new();
    let session = node.try_open("pod", &Settings::new(), cancel.clone());
    let mut session = session.unwrap();
    run(&mut session, "CREATE TABLE t (a)");
    cancel.cancel();
    let outcome = run(&mut session, &format!("{ENDLESS} SELECT count(*) FROM n"));
    assert!(outcome.contains("interrupted"), "{outcome}");
    assert_eq!(run(&mut node.open(), "INSERT INTO t VALUES (1)"), "");
}

#[test]
fn concurrent_writers_take_turns_and_lose_no_update() {
    let node = Node::new();
    let mut session = node.open();
    run(&mut session, "CREATE TABLE t AS SELECT 0 AS n");
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut session = node.open();
                for _ in 0..20 {
                    assert_eq!(run(&mut session, "BEGIN IMMEDIATE"), "");
                    let n: i64 = run(&mut session, "SELECT n FROM t").parse().unwrap();
                    let update = format!("UPDATE t SET n = {}", n + 1);
                    assert_eq!(run(&mut session, &update), "");
                    assert_eq!(text(execute(&mut session, "COMMIT", &[])), "");
                }
            });
        }
    });
    assert_eq!(run(&mut session, "SELECT n FROM t"), "160");
}

#[test]
fn an_open_transaction_is_invisible_and_ends_with_its_session() {
    let node = Node::new();
    let mut reader = node.open();
    let mut writer = node.open();
    run(
        &mut writer,
        "CREATE TABLE t (a); BEGIN; INSERT INTO t VALUES (1)",
    );
    assert_eq!(run(&mut reader, "SELECT count(*) FROM t"), "0");
    assert!(run(&mut writer, "COMMIT").contains("cannot have BEGIN, COMMIT"));
    drop(writer);
    assert_eq!(
        run(&mut reader, "INSERT INTO t VALUES (2); SELECT * FROM t"),
        "2"
    );
}

#[test]
fn no_reply_shows_a_commit_that_a_failover_can_undo() {
    let volume = Arc::new(MemoryVolume::with_capacity(16 * MIB));
    let node = Node::on(volume.clone());
    let mut session = node.open();
    run(&mut session, "CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    volume.set_sync_error(Some(FileError::NoMajority));
    assert!(run(&mut node.open(), "INSERT INTO t VALUES (2)").starts_with("Lost"));
    assert!(run(&mut node.open(), "SELECT * FROM t").starts_with("Lost"));
    let mut transaction = node.open();
    assert_eq!(text(execute(&mut transaction, "BEGIN", &[])), "");
    assert!(text(execute(&mut transaction, "SELECT * FROM t", &[])).starts_with("Lost"));

    volume.set_sync_error(None);
    let next = Node::on(Arc::new(volume.fail_over()));
    assert!(run(&mut session, "SELECT * FROM t").starts_with("Ended"));
    assert_eq!(run(&mut next.open(), "SELECT * FROM t"), "1");
}

/// Takes a number of changes, and then fails as if its node had crashed.
#[derive(Debug)]
struct Crashing {
    volume: Arc<MemoryVolume>,
    remaining: AtomicUsize,
}

impl Backend for Crashing {
    fn tree(&self) -> Result<Tree, FileError> {
        self.volume.backend().tree()
    }

    fn capacity(&self) -> u64 {
        self.volume.backend().capacity()
    }

    fn submit(&self, operation: Operation) -> Result<Tree, FileError> {
        self.remaining
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            })
            .map_err(|_| FileError::Fenced)?;
        self.volume.backend().submit(operation)
    }

    fn read_block(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), FileError> {
        self.volume.backend().read_block(block, offset, buffer)
    }

    fn repair_block(&self, block: Block) -> Result<(), FileError> {
        self.volume.backend().repair_block(block)
    }

    fn sync(&self) -> Result<(), FileError> {
        self.volume.sync()
    }

    fn confirm(&self) -> Result<(), FileError> {
        self.volume.confirm()
    }
}

#[test]
fn a_crash_after_any_change_leaves_a_sound_database_with_every_acknowledged_commit() {
    let steps = [
        "CREATE TABLE t (a)",
        "INSERT INTO t VALUES (randomblob(9000)), (1)",
        "PRAGMA wal_checkpoint(RESTART)",
        "INSERT INTO t VALUES (randomblob(9000)), (2)",
        "VACUUM",
        "PRAGMA wal_checkpoint(TRUNCATE)",
        "INSERT INTO t VALUES (3), (4)",
        // This commit is too large for one change of the volume.
        "INSERT INTO t VALUES (randomblob(100000)), (5)",
        "PRAGMA wal_checkpoint(TRUNCATE)",
    ];
    for changes in 0.. {
        let volume = Arc::new(MemoryVolume::with_capacity(64 * MIB));
        let node = Node::on(Arc::new(Mount::new(Crashing {
            volume: Arc::clone(&volume),
            remaining: AtomicUsize::new(changes),
        })));
        let mut done = 0;
        if let Ok(mut session) = node.try_open("pod", &Settings::new(), CancellationToken::new()) {
            let succeeds = |sql: &&&str| matches!(execute(&mut session, sql, &[]), Reply::Ran(ran) if ran.result.is_ok());
            done = steps.iter().take_while(succeeds).count();
        }
        // Changes become durable in order, so the survivors have some prefix of them.
        volume.sync().unwrap();
        let mut next = Node::on(Arc::new(volume.fail_over())).open();
        assert_eq!(run(&mut next, "PRAGMA integrity_check"), "ok", "{changes}");
        if done > 0 {
            let rows: usize = run(&mut next, "SELECT count(*) FROM t").parse().unwrap();
            let inserts = steps[..done].iter().filter(|sql| sql.starts_with("INSERT"));
            assert_eq!(rows, 2 * inserts.count(), "{changes}");
        }
        if done == steps.len() {
            assert!(changes > 30, "only {changes} changes");
            break;
        }
        assert!(changes < 1000, "step {done} never succeeds");
    }
}

#[test]
fn a_full_database_refuses_rows_and_can_still_delete_them() {
    let mut session = Node::on(Arc::new(MemoryVolume::with_capacity(4 * MIB))).open();
    run(&mut session, "CREATE TABLE t (a)");
    let insert = "INSERT INTO t VALUES (randomblob(50000))";
    let rows = (0..100).take_while(|_| run(&mut session, insert).is_empty());
    let rows = rows.count();
    assert!((60..75).contains(&rows), "{rows}");
    assert!(run(&mut session, insert).contains("the database is full"));
    assert_eq!(run(&mut session, "DELETE FROM t WHERE rowid <= 2"), "");
    assert_eq!(run(&mut session, insert), "");
    assert_eq!(run(&mut session, "PRAGMA integrity_check"), "ok");
}

#[test]
fn a_wal_that_a_reader_has_let_fill_the_claim_is_truncated_afterward() {
    let node = Node::on(Arc::new(MemoryVolume::with_capacity(4 * MIB)));
    let mut writer = node.open();
    run(&mut writer, "CREATE TABLE t (a)");
    let mut reader = node.open();
    assert_eq!(run(&mut reader, "BEGIN; SELECT count(*) FROM t"), "0");
    let insert = "INSERT INTO t VALUES (randomblob(600000))";
    assert!((0..10).any(|_| run(&mut writer, insert).contains("the database is full")));
    drop(reader);
    // The WAL is truncated after a write, even a failed one.
    run(&mut writer, insert);
    assert_eq!(run(&mut writer, "DELETE FROM t WHERE rowid > 1"), "");
    assert_eq!(run(&mut writer, insert), "");
}

#[test]
fn the_number_of_virtual_tables_is_limited() {
    let node = Node::new();
    let mut session = node.open();
    run(&mut session, "CREATE TABLE t (a)");
    let create = |name: &str| format!("CREATE VIRTUAL TABLE IF NOT EXISTS {name} USING dbstat");
    for number in 0..256 {
        assert_eq!(run(&mut session, &create(&format!("temp.v{number}"))), "");
    }
    assert!(run(&mut session, &create("more")).contains("at most 256 virtual tables"));
    // The session still believes that this table exists when it compiles the statement.
    run(&mut node.open(), "DROP TABLE t");
    assert!(run(&mut session, &create("t")).starts_with("error"));
}

#[test]
fn an_export_is_a_plain_file_as_of_its_start_while_writers_go_on() {
    let node = Node::new();
    let mut writer = node.open();
    let table =
        format!("CREATE TABLE t AS {ENDLESS} SELECT 1 AS a, zeroblob(3000) FROM n LIMIT 700");
    assert_eq!(run(&mut writer, &table), "");
    let mut exporter = node.open();
    let mut bytes = Vec::new();
    loop {
        let Reply::Chunk(chunk) = send(&mut exporter, Request::Export) else {
            panic!("the export failed");
        };
        if chunk.is_empty() {
            break;
        }
        bytes.extend_from_slice(&chunk);
        assert_eq!(run(&mut writer, "UPDATE t SET a = a + 1"), "");
        run(&mut writer, "PRAGMA wal_checkpoint");
    }

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("copy.db");
    std::fs::write(&path, bytes).unwrap();
    let copy = rusqlite::Connection::open(path).unwrap();
    let read = |sql: &str| -> String { copy.query_row(sql, [], |row| row.get(0)).unwrap() };
    assert_eq!(read("PRAGMA integrity_check"), "ok");
    assert_eq!(read("PRAGMA journal_mode"), "delete");
    assert_eq!(read("SELECT CAST(sum(a) AS TEXT) FROM t"), "700");
}

#[test]
fn frames_that_were_rolled_back_never_overwrite_a_later_commit() {
    let node = Node::new();
    let mut first = node.open();
    let mut second = node.open();
    run(&mut first, "CREATE TABLE t (a); PRAGMA cache_size = 10");
    for bytes in [50_000, 70_000, 90_000, 300_000] {
        // The small cache makes SQLite write frames before the transaction ends.
        let insert = format!("INSERT INTO t VALUES (randomblob({bytes}))");
        assert_eq!(run(&mut first, &format!("BEGIN; {insert}; ROLLBACK")), "");
        assert_eq!(run(&mut second, &insert), "");
        // A checkpoint syncs the WAL.
        run(&mut first, "PRAGMA wal_checkpoint");
        assert_eq!(run(&mut node.open(), "PRAGMA integrity_check"), "ok");
    }
    assert_eq!(run(&mut first, "SELECT sum(length(a)) FROM t"), "510000");
}

#[test]
fn a_transaction_that_reads_and_rewrites_its_own_frames_survives_a_failover() {
    let volume = Arc::new(MemoryVolume::with_capacity(64 * MIB));
    let mut session = Node::on(volume.clone()).open();
    let script = format!(
        "PRAGMA cache_size = 10; BEGIN;
        CREATE TABLE t AS {ENDLESS} SELECT 1 AS a, zeroblob(3000) FROM n LIMIT 50;
        SAVEPOINT s; UPDATE t SET a = 7; ROLLBACK TO s;
        UPDATE t SET a = a + 1; COMMIT"
    );
    assert_eq!(run(&mut session, &script), "");
    let mut next = Node::on(Arc::new(volume.fail_over())).open();
    assert_eq!(run(&mut next, "SELECT sum(a) FROM t"), "100");
    assert_eq!(run(&mut next, "PRAGMA integrity_check"), "ok");
}

#[test]
fn a_small_commit_is_one_change_of_the_volume() {
    let volume = Arc::new(Mount::new(Crashing {
        volume: Arc::new(MemoryVolume::with_capacity(64 * MIB)),
        remaining: AtomicUsize::new(usize::MAX),
    }));
    let mut session = Node::on(volume.clone()).open();
    run(&mut session, "CREATE TABLE t (a)");
    volume.backend().remaining.store(1, Ordering::Relaxed);
    assert_eq!(
        run(&mut session, "INSERT INTO t VALUES (randomblob(9000))"),
        ""
    );
}

#[test]
fn a_reopened_database_does_not_write_its_last_checkpoint_again() {
    let volume = Arc::new(Mount::new(Crashing {
        volume: Arc::new(MemoryVolume::with_capacity(256 * MIB)),
        remaining: AtomicUsize::new(usize::MAX),
    }));
    // SQLite checkpoints a WAL of 1,000 pages.
    let fill = format!("CREATE TABLE t AS {ENDLESS} SELECT randomblob(3000) FROM n LIMIT 1100");
    assert_eq!(run(&mut Node::on(volume.clone()).open(), &fill), "");
    let remaining = || volume.backend().remaining.load(Ordering::Relaxed);
    let before = remaining();
    let mut reopened = Node::on(volume.clone()).open();
    assert_eq!(run(&mut reopened, "INSERT INTO t VALUES (1)"), "");
    let changes = before - remaining();
    assert!(changes < 10, "one row took {changes} changes");
    run(&mut reopened, "PRAGMA wal_checkpoint(TRUNCATE)");
    let mut reader = Node::on(volume.clone()).open();
    assert_eq!(run(&mut reader, "SELECT count(*) FROM t"), "1101");
}

fn is_reusable_after(session: &mut SessionHandle, sql: &str) -> bool {
    matches!(send(session, Request::Script(sql.into())), Reply::Ran(ran) if ran.is_reusable)
}

#[test]
fn a_session_with_state_of_its_own_is_never_reused() {
    let node = Node::new();
    run(&mut node.open(), "CREATE TABLE t (a)");
    for sql in [
        "BEGIN",
        "SAVEPOINT s",
        "PRAGMA foreign_keys = OFF",
        "PRAGMA defer_foreign_keys = ON",
        "BEGIN; PRAGMA query_only = ON; COMMIT",
        "CREATE TEMP TABLE mine (a)",
        "CREATE TABLE temp.mine (a)",
        "CREATE VIEW temp.mine AS SELECT 1",
        "CREATE TEMP TRIGGER mine AFTER INSERT ON t BEGIN SELECT 1; END",
        "CREATE VIRTUAL TABLE temp.mine USING dbstat",
        "ATTACH '' AS mine",
    ] {
        let mut session = node.open();
        assert!(!is_reusable_after(&mut session, sql), "{sql}");
        assert!(!is_reusable_after(&mut session, "SELECT 1"), "{sql}");
        assert!(!session.session().renew(), "{sql}");
    }
    let settings = Settings::from([("foreign_keys".into(), "OFF".into())]);
    let repeated = node.try_open("pod", &settings, CancellationToken::new());
    assert!(!repeated.unwrap().session().renew());
}

#[test]
fn a_renewed_session_counts_from_zero() {
    let counters = "SELECT changes(), total_changes(), last_insert_rowid()";
    let mut session = Node::new().open();
    let fill = "CREATE TABLE t (a); INSERT INTO t VALUES (1), (2), (3)";
    assert!(is_reusable_after(&mut session, fill));
    assert_eq!(run(&mut session, counters), "3 3 3");
    assert!(session.session().renew());
    let Reply::Ran(ran) = execute(&mut session, "SELECT 1", &[]) else {
        panic!("the statement did not run");
    };
    assert_eq!(ran.counters.changes, 0);
    assert_eq!(ran.counters.last_insert_rowid, 0);
    assert_eq!(run(&mut session, counters), "0 0 0");
    run(&mut session, "UPDATE t SET a = 0; INSERT INTO t VALUES (4)");
    assert_eq!(run(&mut session, counters), "1 4 4");
}

#[test]
fn a_renewed_session_has_the_current_schema() {
    let node = Node::new();
    let mut session = node.open();
    run(&mut session, "CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    run(&mut node.open(), "ALTER TABLE t ADD COLUMN b");
    assert!(session.session().renew());
    assert_eq!(run(&mut session, "INSERT INTO t VALUES (1, 2)"), "");
}

#[test]
fn a_client_that_is_short_of_memory_keeps_no_session() {
    let node = Node::new();
    let mut session = node.open();
    let mut greedy = node.open();
    run(
        &mut greedy,
        "CREATE TEMP TABLE t AS SELECT randomblob(3000000)",
    );
    assert!(!is_reusable_after(&mut session, "SELECT 1"));
    drop(greedy);
    assert!(is_reusable_after(&mut session, "SELECT 1"));
}
