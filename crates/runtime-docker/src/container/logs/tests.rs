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
    let folder = tempfile::tempdir().unwrap();
    let host = Arc::new(FakeHost::default());
    let mut options = DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24));
    options.socket.clone_from(&engine.socket);
    let shared = Arc::new(Shared::new(
        options,
        folder.path().into(),
        Arc::clone(&host) as _,
    ));
    shared.engine.connect().await.unwrap();
    let id = ContainerId {
        pod: "uid".into(),
        container: "web".into(),
        instance: 0,
    };
    let tracked = Tracked::new("docker-id".into(), State::Running, String::new());
    shared.track(id.clone(), Tracked { tty, ..tracked });
    follow(&shared, id.clone());
    let mut tracked = shared.container(&id).unwrap();
    let drained = tokio::time::timeout(
        Duration::from_secs(30),
        tracked.drained.wait_for(|drained| *drained),
    )
    .await;
    drained.expect("the log is read to its end").unwrap();
    host.logs.lock().unwrap().clone()
}

#[tokio::test]
async fn what_an_engine_did_not_tell_its_follower_before_the_container_ended_is_read_after_it() {
    // A stderr line appears in the log before a stdout line that was written a moment earlier.
    let told = [
        frame(1, 5_000, "first\n"),
        frame(2, 5_002, "oops\n"),
        frame(1, 5_001, "second\n"),
    ]
    .concat();
    let whole = [&told[..], &frame(1, 5_003, "last")].concat();
    let engine = FakeEngine::new(move |request| match request {
        request if request.starts_with(FOLLOWING) => (200, told.clone()),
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
async fn a_log_that_breaks_off_is_asked_for_again_and_the_engines_own_words_are_not_the_containers()
{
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
async fn a_long_line_of_a_terminal_has_no_times_in_it() {
    let stamp = stamp(5_000);
    let long = "x".repeat(terminal::PIECE_BYTES);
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
fn a_piece_is_told_from_its_time() {
    let (time, text) = stamped(b"2026-01-02T03:04:05.000000006Z two words\n");
    assert_eq!(
        (time.unwrap().rfc3339_nano().as_str(), text),
        ("2026-01-02T03:04:05.000000006Z", &b"two words\n"[..])
    );
    assert_eq!(stamped(b"no time\n"), (None, &b"no time\n"[..]));
}

#[test]
fn after_a_break_only_what_is_newer_is_read_and_as_much_of_the_last_moment_as_was_not() {
    let mut heard = Heard {
        until: Some(at(5)),
        at_until: Some(2),
        in_line: false,
    };
    let told: Vec<bool> = [4, 5, 5, 5, 6]
        .map(|second| !heard.skips(at(second)))
        .into();
    assert_eq!(told, [false, false, false, true, true]);
    let mut all = Heard {
        until: Some(at(5)),
        ..Heard::default()
    };
    assert!(all.skips(at(5)) && all.skips(at(5)) && !all.skips(at(6)));
    assert!(!Heard::default().skips(at(1)));
}

#[test]
fn docker_is_asked_from_a_little_before_the_last_piece_on_and_from_the_beginning_of_a_line_that_goes_on()
 {
    let mut reader = Reader::new([None; 2], false);
    assert_eq!(reader.since(), 0);
    reader.heard[0].hear(at(50), b"the beginning");
    reader.heard[1].hear(at(100), b"whole\n");
    assert_eq!(reader.since(), 50);
    reader.heard[0].hear(at(50), b" and the end\n");
    assert_eq!(reader.since(), 98);
}
