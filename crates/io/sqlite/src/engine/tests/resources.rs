//! The node's memory and CPU time that statements use.

use std::time::{Duration, Instant};

use super::*;

/// Keeps 100 kB for each row in the connection's cache.
fn fill(session: &mut SessionHandle, rows: u32) -> String {
    let rows = format!("{ENDLESS} SELECT randomblob(100000) FROM n LIMIT {rows}");
    let sql = format!("PRAGMA temp.cache_size = 100000; CREATE TEMP TABLE t AS {rows}");
    run(session, &sql)
}

#[test]
fn a_statement_within_its_limit_fails_alone_if_the_node_has_no_spare_memory() {
    let mut node = Node::new();
    node.memory_limit = 256 * MIB;
    let spare = node.budgets.spare_memory();
    spare.set_limit(16 * MIB);
    let mut greedy = node.open();
    let error = fill(&mut greedy, 200);
    assert!(
        error.contains("out of memory: the node's budget of spare memory has no room"),
        "{error}"
    );
    assert_eq!(fill(&mut greedy, 100), "");
    assert!(spare.lent() > 9 * MIB);

    spare.set_limit(0);
    let other = node.try_open("other", &Settings::new(), CancellationToken::new());
    assert_eq!(fill(&mut other.unwrap(), 10), "");
}

#[test]
fn the_node_recalls_the_memory_of_a_large_client_and_spares_a_small_one() {
    let node = Node::new();
    let open = |name: &str| {
        let cancel = node.client(name).cancellation();
        (
            node.try_open(name, &Settings::new(), cancel.clone())
                .unwrap(),
            cancel,
        )
    };
    let _clients = ["large", "small"].map(|name| node.client(name));
    let (mut large, large_cancel) = open("large");
    let (mut small, small_cancel) = open("small");
    fill(&mut large, 100);
    fill(&mut small, 10);
    let spare = node.budgets.spare_memory();
    assert!(spare.recall(100 * MIB, 0) > 9 * MIB);
    assert!(large_cancel.is_cancelled() && !small_cancel.is_cancelled());
    drop(large);
    assert!(spare.lent() < 4 * MIB);
    assert_eq!(run(&mut open("large").0, "SELECT 1"), "1");
}

#[test]
fn a_vacuum_of_30_megabytes_leaves_little_memory_in_use() {
    let mut node = Node::new();
    node.memory_limit = 256 * MIB;
    let mut session = node.open();
    let rows = format!("{ENDLESS} SELECT zeroblob(100000) FROM n LIMIT 300");
    assert_eq!(
        run(&mut session, &format!("CREATE TABLE t AS {rows}; VACUUM")),
        ""
    );
    let lent = node.budgets.spare_memory().lent();
    assert!(lent < 5 * MIB, "{lent}");
}

#[test]
fn a_statement_obeys_its_pods_cpu_limit_while_it_runs() {
    let mut node = Node::new();
    node.cpu_millis = Some(100);
    let sql = format!("SELECT count(*) FROM ({ENDLESS} SELECT i FROM n LIMIT 100000)");
    let began = Instant::now();
    let Reply::Ran(ran) = execute(&mut node.open(), &sql, &[]) else {
        panic!("the statement did not run");
    };
    assert!(ran.result.is_ok());
    let cpu_time = Duration::from_nanos(ran.counters.cpu_nanos);
    let allowed = began.elapsed() / 5 + Duration::from_millis(10);
    assert!(cpu_time < allowed, "{cpu_time:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn statements_run_below_the_priority_of_the_process() {
    let niceness = || -> i32 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        let fields = stat.rsplit_once(") ").unwrap().1;
        fields.split(' ').nth(16).unwrap().parse().unwrap()
    };
    let (sender, running) = tokio::sync::oneshot::channel();
    crate::engine::threads::Threads::LowPriority(RUNTIME.handle().clone())
        .spawn(move || sender.send(niceness()).unwrap());
    let expected = niceness() + crate::engine::threads::NICENESS;
    assert_eq!(RUNTIME.block_on(running).unwrap(), expected.min(19));
}

#[test]
fn idle_sessions_do_not_each_keep_the_pages_that_they_have_written() {
    let mut node = Node::new();
    node.memory_limit = 256 * MIB;
    let mut sessions: Vec<_> = (0..12).map(|_| node.open()).collect();
    run(&mut sessions[0], "CREATE TABLE t (a)");
    for session in &mut sessions {
        assert_eq!(run(session, "INSERT INTO t VALUES (zeroblob(1000000))"), "");
    }
    let lent = node.budgets.spare_memory().lent();
    assert!(lent < 6 * MIB, "{lent}");
}
