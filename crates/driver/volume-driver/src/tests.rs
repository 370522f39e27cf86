//! Tests of three hosts over temporary directories. The harness takes the place of the API and of
//! the controller.

mod budget;
mod salvage;
mod support;

use std::fs;
use std::io::Write as _;
use std::sync::Arc;

use coracle_api::storage::kept::KeptReason;
use coracle_engine::member_controller::HistoryPoint;
use coracle_volume::placement::CopyState;
use coracle_volume::{FileError, InodeId, OpenError, Volumes as _};

use self::support::{A, B, C, Cluster, VOLUME, append, create, pattern, read};

#[test]
fn synced_writes_survive_the_loss_of_their_writer() {
    let mut cluster = Cluster::start();
    let first = cluster.mount_on(A);
    let file = create(&*first);
    append(&*first, file, b"acknowledged");
    cluster.stop(A);
    assert_eq!(first.sync(), Err(FileError::Fenced));
    assert_eq!(read(&*cluster.mount_on(B)), b"acknowledged");
}

#[test]
fn a_writer_that_was_cut_off_has_no_write_acknowledged() {
    let mut cluster = Cluster::start();
    let first = cluster.mount_on(A);
    let file = create(&*first);
    append(&*first, file, b"kept");
    cluster.set_linked(A, false);
    first.write(file, 0, b"lost").unwrap();
    let sync = std::thread::spawn(move || first.sync());
    let second = cluster.mount_on(B);
    cluster.set_linked(A, true);
    assert_eq!(sync.join().unwrap(), Err(FileError::Fenced));
    assert_eq!(read(&*second), b"kept");
    assert_eq!(read(&*cluster.point_in_time_on(A)), b"kept");
}

#[test]
fn a_copy_that_is_opened_during_a_handover_says_that_it_is_stopping() {
    let mut cluster = Cluster::start();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(cluster.host(B).hand_over());
    let state = cluster.until("the copy has started", |cluster| {
        let state = cluster.state_on(B)?;
        let is_starting = matches!(state, CopyState::Created | CopyState::CatchingUp);
        (!is_starting).then_some(state)
    });
    assert_eq!(state, CopyState::Stopping);
}

#[test]
fn a_session_has_one_file_system_and_other_nodes_have_none() {
    let mut cluster = Cluster::start();
    let first = cluster.mount_on(A);
    assert!(Arc::ptr_eq(&first, &cluster.mount_on(A)));
    let refused = cluster.host(B).mount(VOLUME, cluster.epoch());
    assert_eq!(refused.unwrap_err(), OpenError::NotWriter);
}

#[test]
fn a_volume_has_its_files_after_all_nodes_restart() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    let data = pattern(400_000);
    append(&*volume, create(&*volume), &data);
    for node in [A, B, C] {
        cluster.stop(node);
    }
    for node in [A, B, C] {
        cluster.start_node(node);
    }
    assert!(read(&*cluster.mount_on(C)) == data);
}

#[test]
fn a_node_that_was_away_catches_up() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    let file = create(&*volume);
    cluster.stop(C);
    let data = pattern(800_000);
    for part in data.chunks(100_000) {
        append(&*volume, file, part);
    }
    cluster.start_node(C);
    assert!(read(&*cluster.point_in_time_on(C)) == data);
}

#[test]
fn a_point_in_time_does_not_see_later_writes() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    let file = create(&*volume);
    append(&*volume, file, b"before");
    let frozen = cluster.point_in_time_on(B);
    append(&*volume, file, b" and after");
    assert_eq!(read(&*frozen), b"before");
    assert_eq!(frozen.write(file, 0, b"x"), Err(FileError::ReadOnly));
}

#[test]
fn a_damaged_block_is_repaired_while_it_is_read() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    let data = pattern(128 << 10);
    append(&*volume, create(&*volume), &data);
    let blocks = [A, B, C].map(|node| cluster.copy_directories(node)[0].join("blocks"));
    cluster.until("all copies have stored the blocks", |_| {
        let is_stored = |path| fs::metadata(path).unwrap().len() >= 128 << 10;
        blocks.iter().all(is_stored).then_some(())
    });
    let mut file = fs::File::options().write(true).open(&blocks[A]).unwrap();
    file.write_all(b"damage").unwrap();
    cluster.until("the block is repaired", |cluster| {
        assert!(read(&*volume) == data);
        (cluster.host(A).statuses()[0].repaired_blocks > 0).then_some(())
    });
}

#[test]
fn a_copy_without_its_log_is_replaced_and_its_files_are_deleted() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    append(&*volume, create(&*volume), b"rebuilt");
    cluster.stop(C);
    let damaged = cluster.copy_directories(C).remove(0);
    fs::remove_file(damaged.join("raft.log")).unwrap();
    cluster.start_node(C);
    cluster.until("the damaged copy is gone", |_| {
        (!damaged.exists()).then_some(())
    });
    assert_eq!(read(&*cluster.point_in_time_on(C)), b"rebuilt");
}

#[test]
fn stopping_a_node_releases_a_writer_that_waits_for_a_majority() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    let file = create(&*volume);
    cluster.set_linked(A, false);
    volume.write(file, 0, b"waiting").unwrap();
    let sync = std::thread::spawn(move || volume.sync());
    cluster.stop(A);
    assert_eq!(sync.join().unwrap(), Err(FileError::Fenced));
}

#[test]
fn a_flush_keeps_changes_that_were_not_synced() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    volume.write(create(&*volume), 0, b"unsynced").unwrap();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().build().unwrap();
    runtime.block_on(cluster.host(A).flush());
    cluster.stop(A);
    assert_eq!(read(&*cluster.mount_on(B)), b"unsynced");
}

#[test]
fn only_a_later_view_of_the_same_cluster_gives_up_the_copy_of_an_absent_volume() {
    let mut cluster = Cluster::start();
    let volume = cluster.mount_on(A);
    let now = cluster.now();
    let earlier = HistoryPoint {
        revision: coracle_api::Revision(0),
        ..now.clone()
    };
    let recovered = HistoryPoint {
        history: "recovered".into(),
        ..now.clone()
    };
    for unsure in [HistoryPoint::default(), earlier, recovered] {
        cluster.follow_absent(A, unsure);
        assert_eq!(cluster.copy_directories(A).len(), 1);
    }
    assert_eq!(volume.attributes(InodeId::ROOT), Err(FileError::Fenced));
    // The node may also learn of the deletion only after a restart.
    cluster.stop(B);
    cluster.start_node(B);
    for node in [A, B] {
        let copy = cluster.copy_directories(node).remove(0);
        cluster.follow_absent(node, now.clone());
        assert!(!copy.exists());
        let kept = crate::kept::list(copy.parent().unwrap()).unwrap();
        assert_eq!(kept[0].files.claim, "default/data");
    }
}

#[test]
fn the_copy_of_a_replaced_volume_is_kept_only_if_it_has_files() {
    for has_files in [false, true] {
        let mut cluster = Cluster::start();
        cluster.reason = KeptReason::Replaced;
        let volume = cluster.mount_on(A);
        if has_files {
            append(&*volume, create(&*volume), b"monday");
        }
        drop(volume);
        let copy = cluster.copy_directories(A).remove(0);
        cluster.follow_absent(A, cluster.now());
        assert!(!copy.exists());
        let kept = crate::kept::list(copy.parent().unwrap()).unwrap();
        assert_eq!(kept.len(), usize::from(has_files));
    }
}
