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
