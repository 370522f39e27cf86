#[cfg(all(target_os = "linux", feature = "wasm"))]
use std::time::Instant;

use coracle_apiserver::LogOptions;
use coracle_base::Now;

use super::file::{OPEN_FILES_MAX, load_instance};
use super::*;

fn id(instance: u32) -> ContainerId {
    ContainerId {
        pod: Uid::from("uid"),
        container: "web".into(),
        instance,
    }
}

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_secs(seconds)
}

async fn read(logs: &SharedLogs, options: LogOptions) -> Option<String> {
    let query = LogQuery::new(&Uid::from("uid"), "web", options).unwrap();
    let mut reader = LogStore::read(
        logs,
        query,
        Now {
            wall: at(100),
            ..Now::default()
        },
    )?;
    let mut text = String::new();
    while let Some(piece) = reader.next().await {
        text.push_str(&String::from_utf8_lossy(&piece.unwrap()));
    }
    Some(text)
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_saved_in_batches_and_in_full_at_the_exit() {
    let directory = tempfile::tempdir().unwrap();
    let logs = SharedLogs::default();
    logs.persist_in(directory.path()).unwrap();
    let write = |second| logs.append_batched(&id(0), LogStream::Stdout, b"line\n", at(second));
    let saved = || {
        load_instance(&path(directory.path(), &id(0)))
            .unwrap()
            .count()
    };
    [1, 2, 2, 2].into_iter().for_each(write);
    assert_eq!(saved(), 2);
    let shared = logs.instances(&id(0).pod, "web").unwrap();
    let mut follower = shared.lock()[&0].changes.subscribe();
    follower.changed().await.unwrap();
    assert_eq!((follower.borrow().0, saved()), (4, 4));
    write(2);
    logs.mark_terminated(&id(0), false);
    assert_eq!((*follower.borrow(), saved()), ((5, true), 5));
}

#[tokio::test]
async fn lines_come_out_as_they_were_written_with_times_and_tails() {
    let logs = SharedLogs::default();
    logs.append(&id(0), LogStream::Stdout, b"one\ntwo", at(1));
    logs.append(&id(0), LogStream::Stderr, b"oops\n", at(2));
    logs.append(&id(0), LogStream::Stdout, b" and a half\nthree\n", at(90));
    let all = read(&logs, LogOptions::default()).await.unwrap();
    assert_eq!(all, "one\noops\ntwo and a half\nthree\n");
    let options = LogOptions {
        tail_lines: Some(1),
        timestamps: true,
        ..LogOptions::default()
    };
    assert_eq!(
        read(&logs, options).await.unwrap(),
        "1970-01-01T00:01:30.000000000Z three\n"
    );
    let options = LogOptions {
        since_seconds: Some(20),
        ..LogOptions::default()
    };
    assert_eq!(read(&logs, options).await.unwrap(), "three\n");
    let options = LogOptions {
        stream: Some("Stderr".into()),
        ..LogOptions::default()
    };
    assert_eq!(read(&logs, options).await.unwrap(), "oops\n");
    let options = LogOptions {
        limit_bytes: Some(5),
        ..LogOptions::default()
    };
    assert_eq!(read(&logs, options).await.unwrap(), "one\no");
}

#[tokio::test]
async fn a_line_that_was_cut_has_its_time_once() {
    let logs = SharedLogs::default();
    let long = "x".repeat(LINE_BYTES_MAX + 1);
    logs.append(&id(0), LogStream::Stdout, long.as_bytes(), at(1));
    logs.append(&id(0), LogStream::Stdout, b"\nnext\n", at(2));
    let all = read(
        &logs,
        LogOptions {
            timestamps: true,
            ..LogOptions::default()
        },
    )
    .await
    .unwrap();
    assert_eq!(
        all,
        format!("1970-01-01T00:00:01.000000000Z {long}\n1970-01-01T00:00:02.000000000Z next\n")
    );
}

#[tokio::test]
async fn a_last_line_without_its_newline_is_there_even_when_it_is_read_after_the_end() {
    let logs = SharedLogs::default();
    logs.append(&id(0), LogStream::Stdout, b"first\n", at(1));
    logs.mark_terminated(&id(0), false);
    logs.append(&id(0), LogStream::Stdout, b"last", at(2));
    assert_eq!(
        read(&logs, LogOptions::default()).await.unwrap(),
        "first\nlast"
    );
}

#[tokio::test]
async fn an_exit_while_the_member_was_down_is_recorded() {
    let directory = tempfile::tempdir().unwrap();
    let logs = SharedLogs::default();
    logs.persist_in(directory.path()).unwrap();
    logs.append(&id(0), LogStream::Stdout, b"before\n", at(1));
    let next = SharedLogs::default();
    next.persist_in(directory.path()).unwrap();
    next.mark_terminated(&id(0), true);
    let last = SharedLogs::default();
    last.persist_in(directory.path()).unwrap();
    let first = LogOptions {
        instance: Some("first".into()),
        ..LogOptions::default()
    };
    assert_eq!(read(&last, first).await.unwrap(), "before\n");
}

#[tokio::test]
async fn a_line_that_a_full_disk_has_cut_is_dropped_at_the_next_start() {
    let directory = tempfile::tempdir().unwrap();
    let start = || {
        let logs = SharedLogs::default();
        logs.persist_in(directory.path()).unwrap();
        logs
    };
    start().append(
        &id(0),
        LogStream::Stdout,
        b"whole\nthis line is much longer than the record of the end\n",
        at(1),
    );
    let file = File::options()
        .write(true)
        .open(path(directory.path(), &id(0)))
        .unwrap();
    file.set_len(file.metadata().unwrap().len() - 2).unwrap();
    let next = start();
    assert_eq!(read(&next, LogOptions::default()).await.unwrap(), "whole\n");
    next.mark_terminated(&id(0), true);
    let first = LogOptions {
        instance: Some("first".into()),
        ..LogOptions::default()
    };
    assert_eq!(read(&start(), first).await.unwrap(), "whole\n");
}

#[tokio::test]
async fn the_first_failure_and_the_last_five_instances_are_kept() {
    let logs = SharedLogs::default();
    for instance in 0..10 {
        logs.append(
            &id(instance),
            LogStream::Stdout,
            format!("run {instance}\n").as_bytes(),
            at(1),
        );
        if instance < 9 {
            logs.mark_terminated(&id(instance), instance >= 2);
        }
    }
    assert_eq!(read(&logs, LogOptions::default()).await.unwrap(), "run 9\n");
    let of = |instance: &str| LogOptions {
        instance: Some(instance.into()),
        ..LogOptions::default()
    };
    assert_eq!(read(&logs, of("first")).await.unwrap(), "run 2\n");
    assert_eq!(read(&logs, of("1")).await.unwrap(), "run 8\n");
    assert_eq!(read(&logs, of("5")).await.unwrap(), "run 4\n");
    assert_eq!(
        read(
            &logs,
            LogOptions {
                previous: true,
                ..LogOptions::default()
            }
        )
        .await
        .unwrap(),
        "run 8\n"
    );
    assert!(LogQuery::new(&Uid::from("uid"), "web", of("6")).is_err());
}

#[tokio::test]
async fn lost_output_fails_the_followers_and_leaves_no_gap_in_the_log_or_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let logs = SharedLogs::default();
    logs.persist_in(directory.path()).unwrap();
    let follow = || {
        let options = LogOptions {
            follow: true,
            ..LogOptions::default()
        };
        let query = LogQuery::new(&Uid::from("uid"), "web", options).unwrap();
        LogStore::read(&logs, query, Now::default()).unwrap()
    };
    logs.append(&id(0), LogStream::Stdout, b"1\n", at(1));
    let mut follower = follow();
    assert_eq!(follower.next().await.unwrap().unwrap(), "1\n");
    logs.append(&id(0), LogStream::Stdout, b"8\n9\n", at(8));
    logs.lost(&id(0), at(5));

    assert_eq!(follower.next().await, Some(Err(MissedLines)));
    assert_eq!(follow().next().await.unwrap().unwrap(), "8\n9\n");
    let saved = load_instance(&path(directory.path(), &id(0))).unwrap();
    assert_eq!(saved.count(), 2);
}

#[tokio::test]
async fn a_follower_waits_for_the_first_output() {
    let logs = SharedLogs::default();
    logs.started(&id(0));
    let query = LogQuery::new(
        &Uid::from("uid"),
        "web",
        LogOptions {
            follow: true,
            ..LogOptions::default()
        },
    )
    .unwrap();
    let mut reader = LogStore::read(&logs, query, Now::default()).unwrap();
    let writer = SharedLogs::clone(&logs);
    tokio::spawn(async move { writer.append(&id(0), LogStream::Stdout, b"a\n", at(1)) });
    assert_eq!(reader.next().await.unwrap().unwrap(), "a\n");
}

#[tokio::test]
async fn a_follower_receives_everything_until_the_container_exits() {
    let logs = SharedLogs::default();
    logs.append(&id(0), LogStream::Stdout, b"a\n", at(1));
    let query = LogQuery::new(
        &Uid::from("uid"),
        "web",
        LogOptions {
            follow: true,
            ..LogOptions::default()
        },
    )
    .unwrap();
    let mut reader = LogStore::read(&logs, query, Now::default()).unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap(), "a\n");
    let writer = SharedLogs::clone(&logs);
    tokio::spawn(async move {
        writer.append(&id(0), LogStream::Stdout, b"b\nc", at(2));
        writer.mark_terminated(&id(0), false);
    });
    let mut rest = String::new();
    while let Some(piece) = reader.next().await {
        rest.push_str(&String::from_utf8_lossy(&piece.unwrap()));
    }
    assert_eq!(rest, "b\nc");
}

#[tokio::test]
async fn a_follower_gets_every_line_of_a_burst_or_an_error() {
    for (lines, is_whole) in [(5_000, true), (15_000, false)] {
        let logs = SharedLogs::default();
        logs.started(&id(0));
        let options = LogOptions {
            follow: true,
            ..LogOptions::default()
        };
        let query = LogQuery::new(&Uid::from("uid"), "web", options).unwrap();
        let mut reader = LogStore::read(&logs, query, Now::default()).unwrap();
        let burst: Vec<u8> = (0..lines)
            .flat_map(|number| format!("{number:999}\n").into_bytes())
            .collect();
        logs.append(&id(0), LogStream::Stdout, &burst, at(1));
        logs.mark_terminated(&id(0), false);

        let mut read = Vec::new();
        let mut end = Ok(());
        while let Some(piece) = reader.next().await {
            end = piece.map(|piece| read.extend(piece));
        }
        assert!(read.len() >= 5_000_000 && burst.starts_with(&read));
        assert_eq!((read == burst, end.is_ok()), (is_whole, is_whole));
        let kept = logs
            .backlog_bytes
            .load(std::sync::atomic::Ordering::Relaxed);
        assert_eq!(kept, 0);
    }
}

#[tokio::test]
async fn logs_outlive_the_process() {
    let directory = tempfile::tempdir().unwrap();
    let logs = SharedLogs::default();
    logs.persist_in(directory.path()).unwrap();
    logs.append(&id(0), LogStream::Stdout, b"before\n", at(1));
    logs.mark_terminated(&id(0), true);
    let again = SharedLogs::default();
    again.persist_in(directory.path()).unwrap();
    let first = LogOptions {
        instance: Some("first".into()),
        ..LogOptions::default()
    };
    assert_eq!(read(&again, first).await.unwrap(), "before\n");
    // Without a tokio runtime, the files are removed before the call returns.
    std::thread::spawn(move || again.pod_deleted(&Uid::from("uid")))
        .join()
        .unwrap();
    assert!(fs::read_dir(directory.path()).unwrap().next().is_none());
}

#[tokio::test]
async fn a_file_has_the_end_of_what_was_written_and_is_never_longer_than_twice_that() {
    let directory = tempfile::tempdir().unwrap();
    let logs = SharedLogs::default();
    logs.persist_in(directory.path()).unwrap();
    let lines = [&[b'x'; 1_000][..], b"\n"].concat();
    let ends_of_lines = [b'\n'; 1_000];
    for (bytes, times) in [(&ends_of_lines[..], 100), (&lines, 3_000)] {
        for _ in 0..times {
            logs.append(&id(0), LogStream::Stdout, bytes, at(1));
            assert!(
                fs::metadata(path(directory.path(), &id(0))).unwrap().len()
                    <= 2 * INSTANCE_BYTES_MAX as u64
            );
        }
    }
    logs.append(&id(0), LogStream::Stdout, b"the last one\n", at(2));
    let again = SharedLogs::default();
    again.persist_in(directory.path()).unwrap();
    let kept = read(&again, LogOptions::default()).await.unwrap();
    assert!(
        kept.len() > INSTANCE_BYTES_MAX / 2 && kept.ends_with("x\nthe last one\n"),
        "{}",
        kept.len()
    );
}

#[tokio::test]
async fn lines_that_could_not_be_written_are_written_with_the_next() {
    let directory = tempfile::tempdir().unwrap();
    let logs = SharedLogs::default();
    logs.persist_in(directory.path()).unwrap();
    let pod = directory.path().join("uid");
    fs::write(&pod, "in the way of the pod's directory").unwrap();
    logs.append(&id(0), LogStream::Stdout, b"first\n", at(1));
    fs::remove_file(&pod).unwrap();
    logs.append(&id(0), LogStream::Stdout, b"second\n", at(2));
    let again = SharedLogs::default();
    again.persist_in(directory.path()).unwrap();
    assert_eq!(
        read(&again, LogOptions::default()).await.unwrap(),
        "first\nsecond\n"
    );
}

#[test]
fn the_tail_has_complete_lines_within_both_limits() {
    let logs = LogStore::default();
    assert_eq!(logs.tail(&id(0), 80, 2048), None);
    logs.append(&id(0), LogStream::Stdout, b"first\nsecond\n", at(1));
    logs.append(&id(0), LogStream::Stderr, b"third", at(2));
    logs.mark_terminated(&id(0), true);
    assert_eq!(logs.tail(&id(0), 80, 2048).unwrap(), "first\nsecond\nthird");
    assert_eq!(logs.tail(&id(0), 2, 2048).unwrap(), "second\nthird");
    assert_eq!(logs.tail(&id(0), 80, 14).unwrap(), "second\nthird");
    assert_eq!(logs.tail(&id(0), 80, 3).unwrap(), "ird");
}

#[test]
fn the_log_of_a_terminated_pod_stays_until_the_pod_is_deleted() {
    let logs = SharedLogs::default();
    let pod = Uid::from("uid");
    let kept = || logs.containers.lock().len();
    logs.pod_exists(&pod);
    logs.append(&id(0), LogStream::Stdout, b"done\n", at(1));
    logs.mark_terminated(&id(0), false);
    logs.sandbox_removed(&pod);
    assert_eq!(kept(), 1);
    logs.pod_deleted(&pod);
    assert_eq!(kept(), 0);
    logs.append(&id(0), LogStream::Stdout, b"still stopping\n", at(2));
    logs.sandbox_removed(&pod);
    assert_eq!(kept(), 0);
    logs.append(
        &id(0),
        LogStream::Stdout,
        b"of before the process was started again\n",
        at(2),
    );
    logs.synced();
    assert_eq!(kept(), 0);
}

#[cfg(all(target_os = "linux", feature = "wasm"))]
#[test]
fn a_slow_disk_does_not_block_other_logs() {
    let directory = tempfile::tempdir().unwrap();
    let logs = LogStore::default();
    logs.persist_in(directory.path()).unwrap();
    // Opening a pipe for writing blocks until it has a reader.
    let pipe = path(directory.path(), &id(0));
    fs::create_dir_all(pipe.parent().unwrap()).unwrap();
    rustix::fs::mkfifoat(
        rustix::fs::CWD,
        &pipe,
        rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR,
    )
    .unwrap();
    let other = ContainerId {
        container: "other".into(),
        ..id(0)
    };
    let deadline = Instant::now() + Duration::from_secs(10);
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| logs.append(&id(0), LogStream::Stdout, b"slow\n", at(1)));
        while logs
            .instances(&id(0).pod, "web")
            .is_none_or(|shared| shared.try_lock().is_some())
        {
            std::thread::yield_now();
        }
        let fast = scope.spawn(|| logs.append(&other, LogStream::Stdout, b"fast\n", at(1)));
        while !fast.is_finished() && Instant::now() < deadline {
            std::thread::yield_now();
        }
        let in_order = (fast.is_finished(), slow.is_finished());
        fs::read(&pipe).unwrap();
        assert_eq!(
            in_order,
            (true, false),
            "who writes elsewhere does not wait"
        );
    });
}

#[test]
fn only_the_latest_writers_keep_their_files_open_until_their_pod_goes() {
    let directory = tempfile::tempdir().unwrap();
    let logs = LogStore::default();
    logs.persist_in(directory.path()).unwrap();
    for instance in 0..20 {
        logs.started(&id(instance));
        logs.append(&id(instance), LogStream::Stdout, b"line\n", at(1));
    }
    logs.mark_terminated(&id(19), false);
    assert_eq!(logs.open.lock().len(), OPEN_FILES_MAX - 1);
    logs.pod_deleted(&id(0).pod);
    assert!(logs.open.lock().is_empty());
}
