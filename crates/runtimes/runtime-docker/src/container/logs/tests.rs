use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::fake_engine::{FakeEngine, FakeHost};
use crate::options::DockerOptions;
use crate::shared::Tracked;

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_secs(seconds)
}

fn stamp(millis: i64) -> String {
    Timestamp::from_nanos(millis * 1_000_000).rfc3339_nano()
}

/// Encodes a chunk as it appears in Docker's log.
fn frame(output: u8, millis: i64, text: &str) -> Vec<u8> {
    let text = format!("{} {text}", stamp(millis));
    let length = u32::try_from(text.len()).unwrap().to_be_bytes();
    [&[output, 0, 0, 0], &length[..], text.as_bytes()].concat()
}

const FOLLOWING: &str = "GET /containers/docker-id/logs?follow=true";
const ENDED: &[u8] = br#"{"Id":"docker-id","State":{"Running":false}}"#;

/// Returns the host's log of an exited container, once the runtime reports that it has read
/// everything.
async fn read(engine: &FakeEngine, tty: bool) -> [String; 2] {
    let host = read_into_host(engine, tty, rotation::FILE_BYTES).await;
    assert_eq!(*host.lost_before.lock().unwrap(), None);
    host.logs.lock().unwrap().clone()
}

async fn read_into_host(engine: &FakeEngine, tty: bool, log_file_bytes: u64) -> Arc<FakeHost> {
    let directory = tempfile::tempdir().unwrap();
    let host = Arc::new(FakeHost::default());
    let mut options = DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24));
    options.socket.clone_from(&engine.socket);
    let shared = Arc::new(Shared::new(
        options,
        directory.path().into(),
        directory.path().join("memory"),
        Arc::clone(&host) as _,
    ));
    shared.engine.connect().await.unwrap();
    let id = ContainerId {
        pod: "uid".into(),
        container: "web".into(),
        instance: 0,
    };
    let tracked = Tracked::new("docker-id".into(), State::Running, String::new());
    shared.track(
        id.clone(),
        Tracked {
            tty,
            log_file_bytes: Some(log_file_bytes),
            ..tracked
        },
    );
    follow(&shared, id.clone());
    let mut tracked = shared.container(&id).unwrap();
    let drained = tokio::time::timeout(
        Duration::from_secs(30),
        tracked.drained.wait_for(|drained| *drained),
    )
    .await;
    drained.expect("the log is read to its end").unwrap();
    host
}

#[tokio::test]
async fn lines_missed_while_following_are_read_after_the_container_exits() {
    // A stderr line appears in the log before a stdout line that was written a moment earlier.
    let delivered = [
        frame(1, 5_000, "first\n"),
        frame(2, 5_002, "oops\n"),
        frame(1, 5_001, "second\n"),
    ]
    .concat();
    let whole = [&delivered[..], &frame(1, 5_003, "last")].concat();
    let engine = FakeEngine::new(move |request| match request {
        request if request.starts_with(FOLLOWING) => (200, delivered.clone()),
        request if request.starts_with("GET /containers/docker-id/logs") => (200, whole.clone()),
        "GET /containers/docker-id/json" => (200, ENDED.to_vec()),
        _ => (404, Vec::new()),
    });
    assert_eq!(
        read(&engine, false).await,
        ["first\nsecond\nlast", "oops\n"]
    );
}

#[tokio::test]
async fn an_interrupted_log_is_requested_again_and_engine_errors_stay_out_of_it() {
    let first = frame(1, 5_000, "first\n");
    let last = frame(1, 6_000, "last");
    let words = b"Error grabbing logs: log reader evicted due to errors\n";
    let length = u32::try_from(words.len()).unwrap().to_be_bytes();
    let broken = [&first[..], &[3, 0, 0, 0], &length, words].concat();
    let whole = [first, last].concat();
    let broke = AtomicBool::new(false);
    let engine = FakeEngine::new(move |request| match request {
        request if request.starts_with(FOLLOWING) && !broke.swap(true, Ordering::Relaxed) => {
            (200, broken.clone())
        }
        request if request.starts_with("GET /containers/docker-id/logs") => (200, whole.clone()),
        "GET /containers/docker-id/json" => (200, ENDED.to_vec()),
        _ => (404, Vec::new()),
    });
    assert_eq!(read(&engine, false).await, ["first\nlast", ""]);
}

#[tokio::test]
async fn a_frame_that_breaks_off_is_logged_whole_from_the_next_request() {
    let whole = [frame(1, 5_000, "first\n"), frame(1, 6_000, "last\n")].concat();
    let broke = AtomicBool::new(false);
    let engine = FakeEngine::new(move |request| match request {
        request if request.starts_with(FOLLOWING) && !broke.swap(true, Ordering::Relaxed) => {
            (200, whole[..whole.len() - 2].to_vec())
        }
        request if request.starts_with("GET /containers/docker-id/logs") => (200, whole.clone()),
        "GET /containers/docker-id/json" => (200, ENDED.to_vec()),
        _ => (404, Vec::new()),
    });
    assert_eq!(read(&engine, false).await, ["first\nlast\n", ""]);
}

/// Follows a log whose lines are their numbers, each written this many milliseconds after `start`.
async fn follow_numbers(start: i64, numbers: &[i64]) -> String {
    let line = |number: &i64| frame(1, start + number, &format!("{number}\n"));
    let sent: Vec<u8> = numbers.iter().flat_map(line).collect();
    let engine = FakeEngine::new(move |request| match request {
        request if request.starts_with(FOLLOWING) => (200, sent.clone()),
        request if request.starts_with("GET /containers/docker-id/logs") => (200, Vec::new()),
        "GET /containers/docker-id/json" => (200, ENDED.to_vec()),
        _ => (404, Vec::new()),
    });
    let [stdout, _] = read(&engine, false).await;
    stdout.replace('\n', " ")
}

#[tokio::test]
async fn lines_that_are_sent_again_after_a_rotation_are_logged_once() {
    assert_eq!(follow_numbers(5_000, &[1, 2, 3, 2, 3, 4]).await, "1 2 3 4 ");
}

#[tokio::test]
async fn a_chunk_that_the_follower_repeats_or_damages_is_taken_from_the_file() {
    let [long, other] = ["x", "y"].map(|text| text.repeat(chunks::CHUNK_BYTES));
    let chunks = [
        (1, "one\n"),
        (2, &long),
        (2, &other),
        (2, "end\n"),
        (3, "three\n"),
    ];
    let frames = chunks.map(|(millis, text)| frame(1, 5_000 + millis, text));
    let whole: String = chunks.map(|(_, text)| text).concat();
    for (good, bad) in [
        (3, frames[2].clone()),
        (4, frames[2].clone()),
        (5, frames[4].clone()),
        (4, frame(1, 5_003, "th\0\0\x1c\x13\n\x06stdout\n")),
        (4, frame(1, 5_003, "thre\0\n")),
    ] {
        let damaged = [&frames[..good], &[bad], &frames[good..]].concat().concat();
        let file = frames.concat();
        let has_followed = AtomicBool::new(false);
        let engine = FakeEngine::new(move |request| match request {
            it if it.starts_with(FOLLOWING) && !has_followed.swap(true, Ordering::Relaxed) => {
                (200, damaged.clone())
            }
            it if it.starts_with("GET /containers/docker-id/logs") => (200, file.clone()),
            "GET /containers/docker-id/json" => (200, ENDED.to_vec()),
            _ => (404, Vec::new()),
        });
        let host = read_into_host(&engine, false, 50_000).await;
        assert!(host.logs.lock().unwrap()[0] == whole, "after {good} chunks");
    }
}

/// Follows lines of 10 KiB, of which a file holds about 1,000. Line N was written N milliseconds after
/// `start`. Returns what the host learns of a loss.
async fn loss(start: i64, followed: Vec<i64>, oldest: i64) -> Option<Timestamp> {
    let text = format!("{:10239}\n", "");
    let line = move |number: i64| frame(1, start + number, &text);
    let sent: Vec<u8> = followed.into_iter().flat_map(&line).collect();
    let engine = FakeEngine::new(move |request| match request {
        request if request.starts_with(FOLLOWING) => (200, sent.clone()),
        request if request.contains("since=0&") => (200, line(oldest)),
        request if request.starts_with("GET /containers/docker-id/logs") => (200, Vec::new()),
        "GET /containers/docker-id/json" => (200, ENDED.to_vec()),
        _ => (404, Vec::new()),
    });
    let host = read_into_host(&engine, false, rotation::FILE_BYTES).await;
    *host.lost_before.lock().unwrap()
}

#[tokio::test]
async fn a_file_that_the_follower_has_skipped_is_reported() {
    let start = 4_102_444_800_000;
    assert_eq!(loss(start, (0..1_500).collect(), 0).await, None);
    let with_gap = (0..1_000).chain(2_000..2_010).collect();
    let lost = loss(start, with_gap, 1_000).await;
    assert_eq!(lost, Some(at(start / 1_000 + 1)));
}

#[tokio::test]
async fn output_that_cannot_be_checked_counts_as_lost() {
    let sent = frame(1, 5_000, &"x".repeat(12_000));
    let engine = FakeEngine::new(move |request| match request {
        request if request.starts_with(FOLLOWING) => (200, sent.clone()),
        "GET /containers/docker-id/json" => (200, ENDED.to_vec()),
        _ => (404, Vec::new()),
    });
    let host = read_into_host(&engine, false, 50_000).await;
    assert_eq!(*host.lost_before.lock().unwrap(), Some(Timestamp::EPOCH));
}

#[tokio::test]
async fn a_follower_that_finds_a_whole_file_may_have_missed_the_first() {
    assert_eq!(loss(5_000, (0..900).collect(), 0).await, None);
    assert_eq!(loss(5_000, (0..1_100).collect(), 0).await, Some(at(5)));
}

#[tokio::test]
async fn no_line_is_lost_when_the_clock_is_set_back() {
    let year_2100 = 4_102_444_800_000;
    assert_eq!(follow_numbers(year_2100, &[8, 9, 1, 2]).await, "8 9 1 2 ");
}

#[tokio::test]
async fn a_long_terminal_line_contains_no_timestamps() {
    let stamp = stamp(5_000);
    let long = "x".repeat(chunks::CHUNK_BYTES);
    let whole = format!("{stamp} {long}{stamp} {long}{stamp} end\r\n{stamp} last").into_bytes();
    let engine = FakeEngine::new(move |request| match request {
        request if request.starts_with("GET /containers/docker-id/logs") => (200, whole.clone()),
        "GET /containers/docker-id/json" => (200, ENDED.to_vec()),
        _ => (404, Vec::new()),
    });
    assert_eq!(
        read(&engine, true).await,
        [format!("{long}{long}end\r\nlast"), String::new()]
    );
}

#[test]
fn a_chunk_is_split_from_its_timestamp() {
    let (time, text) = stamped(b"2026-01-02T03:04:05.000000006Z two words\n");
    assert_eq!(
        (time.unwrap().rfc3339_nano().as_str(), text),
        ("2026-01-02T03:04:05.000000006Z", &b"two words\n"[..])
    );
    assert_eq!(stamped(b"no time\n"), (None, &b"no time\n"[..]));
}

#[test]
fn after_a_reconnect_only_unread_chunks_are_delivered() {
    let mut cursors = Cursor {
        until: Some(at(5)),
        at_until: Some(2),
        ..Cursor::default()
    };
    let delivered: Vec<bool> = [4, 5, 5, 5, 6]
        .map(|second| !cursors.skips(at(second)))
        .into();
    assert_eq!(delivered, [false, false, false, true, true]);
    let mut all = Cursor {
        until: Some(at(5)),
        ..Cursor::default()
    };
    assert!(all.skips(at(5)) && all.skips(at(5)) && !all.skips(at(6)));
    assert!(!Cursor::default().skips(at(1)));
}

#[test]
fn reading_resumes_shortly_before_the_last_chunk_or_at_an_unfinished_line() {
    let mut reader = Reader::new([None; 2], false, rotation::FILE_BYTES);
    assert_eq!(reader.since(), 0);
    reader.cursors[0].advance(at(50), b"the beginning");
    reader.cursors[1].advance(at(100), b"whole\n");
    assert_eq!(reader.since(), 50);
    reader.cursors[0].advance(at(50), b" and the end\n");
    assert_eq!(reader.since(), 98);
}

#[tokio::test(start_paused = true)]
async fn an_exit_waits_for_output_as_long_as_that_keeps_arriving() {
    let tracked = Tracked::new("main".into(), State::Running, "SIGTERM".into());
    tracked.reading.send_replace(false);
    let reading = async {
        for is_last in [false, false, false, true] {
            tokio::time::sleep(Duration::from_secs(8)).await;
            tracked.reading.send_replace(is_last);
        }
    };
    let reporting = async {
        crate::watch::drained(tracked.clone()).await;
        assert!(*tracked.drained.borrow());
    };
    tokio::join!(reading, reporting);
}
