//! Statements that run on their caller's thread.

use super::*;

/// A session whose caller may block, with an open transaction.
fn lending(node: &Node) -> SessionHandle {
    let mut session = node.open();
    let schema = "CREATE TABLE t (a); CREATE TABLE watched (a);
        CREATE TRIGGER copy AFTER INSERT ON watched BEGIN INSERT INTO t VALUES (new.a); END;
        BEGIN IMMEDIATE";
    assert_eq!(run(&mut session, schema), "");
    session.may_block = || true;
    session
}

/// Returns a statement's result, and whether it ran on this thread, whose time it does not report.
fn try_here(session: &mut SessionHandle, sql: &str) -> (String, bool) {
    let reply = execute(session, sql, &[]);
    let ran_here = matches!(&reply, Reply::Ran(ran) if ran.counters.cpu_nanos == 0);
    (text(reply), ran_here)
}

#[test]
fn only_plain_queries_and_inserts_of_one_row_run_on_their_callers_thread() {
    let node = Node::new();
    let mut session = lending(&node);
    assert_eq!(
        try_here(&mut session, "INSERT INTO t VALUES (1)"),
        (String::new(), true)
    );
    assert_eq!(
        try_here(&mut session, "SELECT a FROM t"),
        ("1".into(), true)
    );
    for sql in [
        "INSERT INTO t SELECT a FROM t",
        "INSERT INTO t VALUES (abs(-1))",
        "INSERT INTO watched VALUES (1)",
        "UPDATE t SET a = 2",
        "SELECT abs(a) FROM t WHERE a = 0",
        "COMMIT",
        "INSERT INTO t VALUES (2)",
    ] {
        assert_eq!(try_here(&mut session, sql), (String::new(), false), "{sql}");
    }
    assert_eq!(run(&mut session, "SELECT count(*), sum(a) FROM t"), "5 10");

    session.may_block = || false;
    assert!(!try_here(&mut session, "SELECT a FROM t").1);
}

#[test]
fn a_query_that_takes_longer_starts_again_elsewhere_and_keeps_its_transaction() {
    let node = Node::new();
    let mut session = lending(&node);
    try_here(&mut session, "INSERT INTO t VALUES (7)");
    let long =
        format!("SELECT * FROM ({ENDLESS} SELECT i FROM n LIMIT 300000) WHERE i % 100000 = 1");
    assert_eq!(
        try_here(&mut session, &long),
        ("1 100001 200001".into(), false)
    );
    assert_eq!(try_here(&mut session, "COMMIT").0, "");
    assert_eq!(run(&mut node.open(), "SELECT a FROM t"), "7");
}

#[test]
fn an_endless_query_does_not_hold_up_the_queue_of_its_pods_other_queries() {
    let node = Node::new();
    let open = || {
        let mut session = node.open();
        session.share_reader_threads();
        session
    };
    let mut endless = open();
    let sql = format!("SELECT * FROM ({ENDLESS} SELECT i FROM n) WHERE i = 0");
    let parameters = Parameters::new(&[]);
    let mut running = Box::pin(endless.run(Request::Execute { sql, parameters }));
    assert!(
        RUNTIME
            .block_on(async { running.as_mut().now_or_never() })
            .is_none()
    );

    // There are fewer queues than cores, so one of these shares that query's.
    for _ in 0..std::thread::available_parallelism().unwrap().get() {
        // It also reports its CPU time, which no caller has measured.
        assert_eq!(try_here(&mut open(), "SELECT 7"), ("7".into(), false));
    }
    drop(running);
    endless.close();
}

#[test]
fn a_query_in_a_queue_gives_what_its_own_connection_would() {
    let node = Node::new();
    let mut session = node.open();
    session.share_reader_threads();
    let mut ask = |sql| text(execute(&mut session, sql, &[]));
    ask("CREATE TABLE t (a)");
    ask("INSERT INTO t (rowid, a) VALUES (5, 1)");
    assert_eq!(ask("SELECT a FROM t"), "1");
    assert_eq!(ask("SELECT last_insert_rowid(), changes()"), "5 1");
    assert_eq!(ask("SELECT b FROM t"), "error: no such column: b");

    // Each of these statements fails to compile with the earlier schema.
    run(&mut node.open(), "ALTER TABLE t ADD b");
    assert_eq!(ask("SELECT a, b FROM t"), "1 Null");
    assert_eq!(ask("INSERT INTO t VALUES (2, 3)"), "");
    run(&mut node.open(), "ALTER TABLE t ADD c");
    assert_eq!(
        ask("SELECT * FROM t WHERE a = 2 UNION SELECT 2, 3, NULL"),
        "2 3 Null"
    );

    for number in ["1", "2"] {
        let view = format!("DROP VIEW IF EXISTS v; CREATE VIEW v AS SELECT {number}");
        run(&mut node.open(), &view);
        assert_eq!([(); 2].map(|()| ask("SELECT * FROM v")), [number; 2]);
    }

    ask("CREATE TEMP TABLE t (a)");
    assert_eq!(ask("SELECT a FROM t"), "");
}

#[test]
fn a_queue_serves_only_the_sessions_of_its_own_database() {
    let node = Node::new();
    let other: Arc<dyn FileSystem> = Arc::new(MemoryVolume::with_capacity(MIB));
    let databases = [&node.volume, &other].map(|volume| node.databases.database(volume));
    let client = node.client("pod");
    let assign = |database| -> Vec<_> {
        (0..1_000)
            .map(|_| client.readers.assign(database))
            .collect()
    };
    let [first, second] = databases.each_ref().map(assign);
    assert!(first.iter().all(|reader| Arc::strong_count(reader) > 1));
    assert!(
        first
            .iter()
            .all(|reader| !second.iter().any(|it| Arc::ptr_eq(it, reader)))
    );
}

/// A session whose caller's thread also serves others.
fn on_shared_thread(node: &Node) -> SessionHandle {
    let mut session = node.open();
    session.share_reader_threads();
    session
}

#[test]
fn no_query_runs_on_a_thread_that_serves_others() {
    let node = Node::new();
    let schema = "CREATE TABLE t (a, b AS (a LIKE '1')); INSERT INTO t VALUES (1)";
    run(&mut node.open(), schema);
    let mut session = on_shared_thread(&node);
    // From the second time on, the pages are in memory.
    for sql in ["SELECT a FROM t", "SELECT b FROM t"].repeat(2) {
        assert_eq!(try_here(&mut session, sql), ("1".into(), false), "{sql}");
    }

    // A commit is seen at once, and a single query may be a script.
    run(&mut node.open(), "UPDATE t SET a = 3");
    assert_eq!(try_here(&mut session, "SELECT a FROM t").0, "3");
    let script = send(&mut session, Request::Script("SELECT a FROM t;\n".into()));
    assert!(matches!(&script, Reply::Ran(ran) if ran.counters.cpu_nanos > 0));
    assert_eq!(text(script), "3");
    assert_eq!(run(&mut session, "SELECT 1; SELECT 2"), "1 2");
}

#[test]
fn a_setting_after_a_query_does_not_reach_the_pods_other_connections() {
    let node = Node::new();
    let mut other = on_shared_thread(&node);
    run(
        &mut other,
        "CREATE TABLE t (a); INSERT INTO t VALUES (1), (2)",
    );
    // There are fewer queues than cores, so one of these shares the other's.
    let cores = std::thread::available_parallelism().unwrap().get();
    let mut sessions: Vec<_> = (0..cores).map(|_| on_shared_thread(&node)).collect();
    for session in &mut sessions {
        execute(
            session,
            "SELECT 1; PRAGMA reverse_unordered_selects = 1",
            &[],
        );
    }
    assert_eq!(try_here(&mut other, "SELECT a FROM t").0, "1 2");
}
