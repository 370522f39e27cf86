//! The node's budgets for the logs and the threads of its copies.

use std::time::Duration;

use coracle_runtime::budget::{Budget, Ledger as _, Owner, Resource, share_of};
use coracle_volume::copy::Limits;

use super::support::{A, B, C, Cluster, append, create, pattern, read};

const MIB: u64 = 1 << 20;

/// A cluster whose volume holds `data` in its logs, and never counts as idle.
fn with_logged(data: &[u8]) -> Cluster {
    let mut cluster = Cluster::with_limits(Limits {
        idle_time: Duration::from_hours(1),
        ..Limits::default()
    });
    let volume = cluster.mount_on(A);
    let file = create(&*volume);
    for part in data.chunks(200_000) {
        append(&*volume, file, part);
    }
    assert!(logs(&cluster, A).used() >= data.len() as u64);
    cluster
}

fn logs(cluster: &Cluster, node: usize) -> Budget {
    cluster.budgets[node].of(Resource::bytes("volume logs"), 0)
}

#[test]
fn copies_free_their_logs_for_other_claims_and_still_take_writes() {
    let data = pattern(2 << 20);
    let mut cluster = with_logged(&data);
    let greedy = Owner::claim("lab", "greedy");
    let _held = [A, B, C].map(|node| logs(&cluster, node).record(&greedy, 100 * MIB));
    cluster.until("the logs are freed", |cluster| {
        let is_freed = |node| logs(cluster, node).used() < 101 * MIB;
        [A, B, C].into_iter().all(is_freed).then_some(())
    });
    let volume = cluster.mount_on(A);
    let file = volume.list(coracle_volume::InodeId::ROOT).unwrap()[0].inode;
    append(&*volume, file, &data);
    assert!(read(&*cluster.point_in_time_on(C)) == data.repeat(2));
}

#[test]
fn a_copy_that_starts_with_too_long_a_log_frees_it_before_another_is_opened() {
    let data = pattern(2 << 20);
    let mut cluster = with_logged(&data);
    cluster.stop(A);
    assert_eq!(logs(&cluster, A).used(), 0);
    logs(&cluster, A).set_limit(MIB);
    cluster.start_node(A);
    cluster.until("the copy runs", |cluster| cluster.host(A).statuses().pop());
    assert!(logs(&cluster, A).used() < MIB);
    assert!(read(&*cluster.point_in_time_on(A)) == data);
}

#[test]
fn a_commit_waits_for_the_nodes_threads_but_not_for_those_of_one_namespace() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    let file = create(&*volume);
    let resource = Resource::counted("volume commit threads");
    let threads = [A, B, C].map(|node| cluster.budgets[node].of(resource, 0));
    let greedy = Owner::claim("lab", "greedy");
    let _shares = threads
        .each_ref()
        .map(|budget| budget.record(&greedy, share_of(budget.limit())));
    append(&*volume, file, b"a");

    std::thread::scope(|scope| {
        let _all = threads
            .each_ref()
            .map(|budget| budget.record(&greedy, budget.limit()));
        scope.spawn(|| append(&*volume, file, b"b"));
        cluster.until("the commit waits", |_| {
            (threads[A].report().waiting > 0).then_some(())
        });
    });
    assert_eq!(read(&*volume), b"ab");
}

#[test]
fn long_writes_stay_intact_on_a_follower_that_frees_its_log_many_times() {
    let mut cluster = Cluster::start();
    for node in [A, B, C] {
        logs(&cluster, node).set_limit(4 * MIB);
    }
    let volume = cluster.mount_on(A);
    let file = create(&*volume);
    let data = pattern(6 << 20);
    for part in data.chunks(512 << 10) {
        append(&*volume, file, part);
    }
    assert!(read(&*cluster.point_in_time_on(B)) == data);
    cluster.stop(B);
    cluster.start_node(B);
    assert!(read(&*cluster.point_in_time_on(B)) == data);
    assert_eq!(cluster.host(B).statuses()[0].repaired_blocks, 0);
}
