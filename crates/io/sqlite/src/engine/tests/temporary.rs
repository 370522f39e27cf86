//! Statements that need more room than their client's memory.

use super::*;
use crate::engine::temporary::DISK_SPACE;

/// Returns a query for rows of 1,000 bytes.
fn rows(count: u32) -> String {
    format!("{ENDLESS} SELECT randomblob(1000) AS a FROM n LIMIT {count}")
}

#[test]
fn what_exceeds_the_memory_of_a_client_spills_to_files() {
    let mut node = Node::new();
    node.memory_limit = 4 * MIB;
    let mut session = node.open();
    for sql in [
        &format!("CREATE TABLE t AS {}", rows(5000)),
        "VACUUM",
        "SELECT a FROM t GROUP BY a HAVING count(*) > 1",
        "BEGIN; UPDATE t SET a = randomblob(1000); SAVEPOINT s; UPDATE t SET a = randomblob(1000); COMMIT",
        "BEGIN; SAVEPOINT s; DELETE FROM t WHERE rowid < 500; ROLLBACK TO s; COMMIT",
        "CREATE TEMP TABLE copy AS SELECT * FROM t",
    ] {
        assert_eq!(run(&mut session, sql), "", "{sql}");
    }
    assert_eq!(
        run(&mut session, "SELECT sum(length(a)) FROM copy"),
        "5000000"
    );
    assert_eq!(run(&mut session, "PRAGMA integrity_check"), "ok");
}

#[test]
fn the_sessions_of_a_client_share_its_disk_limit_until_they_end() {
    let mut node = Node::new();
    node.storage.limit = 6 * MIB;
    let fill = format!("CREATE TEMP TABLE t AS {}", rows(5500));
    let mut first = node.open();
    let mut second = node.open();
    assert_eq!(run(&mut first, &fill), "");
    let outcome = run(&mut second, &fill);
    assert!(
        outcome.contains("may hold at most 6291456 bytes"),
        "{outcome}"
    );
    let other = node.try_open("other", &Settings::new(), CancellationToken::new());
    let mut other = other.unwrap();
    assert_eq!(run(&mut other, &fill), "");
    assert!(node.databases.temporary_files("other").bytes > 3 * MIB);
    drop(other);
    assert_eq!(node.databases.temporary_files("other").bytes, 0);
    drop(first);
    assert_eq!(run(&mut second, &fill), "");
}

#[test]
fn a_vacuum_that_gets_no_file_says_why_and_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new();
    node.storage.directory = directory.path().join("missing");
    let mut session = node.open();
    run(&mut session, &format!("CREATE TABLE t AS {}", rows(3000)));
    let outcome = run(&mut session, "VACUUM");
    assert!(outcome.contains("cannot use a temporary file"), "{outcome}");
    assert_eq!(run(&mut session, "SELECT count(*) FROM t"), "3000");
}

#[test]
fn the_files_of_a_namespace_leave_disk_space_for_another() {
    let node = Node::new();
    let budget = node.budgets.of(DISK_SPACE, 8 * MIB);
    let fill = format!("CREATE TEMP TABLE t AS {}", rows(12_000));
    let mut greedy = node.open();
    let outcome = run(&mut greedy, &fill);
    assert!(
        outcome.contains("budget of SQL temporary files"),
        "{outcome}"
    );
    let other = Owner::pod("shop", "web");
    assert!(budget.available(&other) > MIB);
    drop(greedy);
    assert_eq!(budget.available(&other), 6 * MIB);
}
