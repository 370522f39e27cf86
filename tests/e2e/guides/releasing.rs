//! Follows the guide to releases while a client writes to production.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use coracle_api::json::items;
use serde_json::Value;

use super::shell_guides::{Machines, follow, follow_on};
use crate::harness::{built_example, eventually};
use crate::tests;

tests! {
    the_guide_to_releases_loses_no_confirmed_write: [Namespaces, Program("curl"), WasmTargets],
}

const GUIDE: &str = include_str!("../../../docs/guides/releasing.md");
/// The heading of the first step that finds production running.
const SECOND_RELEASE: &str = "\n## 3.";
/// The pause between two writes. It keeps the list short, because each probe reads all of it.
const PACE: Duration = Duration::from_millis(20);
const WRITES_MAX: u32 = 30_000;
/// The writes between two steps. They are enough for some to reach the canary.
const WRITES_PER_STEP: usize = 30;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The items whose write was confirmed.
type Ledger = Mutex<Vec<String>>;

/// Adds an item, and returns the response.
fn post(port: u16, item: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let length = item.len();
    let request = format!(
        "POST / HTTP/1.1\r\nHost: todo\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{item}"
    );
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Adds items until the sender of `end` is dropped. It repeats none, as that would hide a loss.
fn write_until(end: Receiver<()>, port: u16, ledger: &Ledger) {
    for number in 0..WRITES_MAX {
        let item = format!("item {number}");
        if post(port, &item).is_ok_and(|response| response.starts_with("HTTP/1.1 200")) {
            ledger.lock().unwrap().push(item);
        }
        if end.recv_timeout(PACE) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

fn until_more_are_confirmed(ledger: &Ledger) {
    let before = ledger.lock().unwrap().len();
    eventually("production confirms further writes", || {
        let added = ledger.lock().unwrap().len() - before;
        (added >= WRITES_PER_STEP).then_some(()).ok_or(added)
    });
}

fn the_guide_to_releases_loses_no_confirmed_write() {
    let todo = built_example("todo", "todo.wasm");
    let machines = Machines::new();
    let read = |path: &str| {
        let command = format!("api /api/v1/namespaces/{path}");
        machines.run(0, &command).ok()
    };
    let object = |path: &str| serde_json::from_str::<Value>(&read(path)).unwrap();
    let (first_release, later_steps) = GUIDE.split_once(SECOND_RELEASE).unwrap();
    follow(&machines, first_release, &[("todo.wasm", todo.as_slice())]);

    let port = object("production/services/todo")["spec"]["ports"][0]["nodePort"].as_u64();
    let port = u16::try_from(port.unwrap()).unwrap();
    let ledger = Ledger::default();
    thread::scope(|scope| {
        let (_running, end) = mpsc::channel();
        let hosts = &machines.hosts;
        let ledger = &ledger;
        scope.spawn(move || hosts.inside(0, || write_until(end, port, ledger)));
        until_more_are_confirmed(ledger);
        for step in later_steps.split("\n## ") {
            follow_on(&machines, step);
            until_more_are_confirmed(ledger);
        }
    });

    let listed = read("production/services/todo:8080/proxy/");
    let listed: BTreeSet<&str> = listed.lines().collect();
    let mut lost = ledger.into_inner().unwrap();
    lost.retain(|item| !listed.contains(item.as_str()));
    assert!(lost.is_empty(), "production lacks {lost:?}");

    assert!(!listed.contains("try staging"));
    assert_eq!(read("staging/services/todo:8080/proxy/"), "try staging\n");
    let claims = object("production/persistentvolumeclaims");
    assert_eq!(items(&claims, "items").len(), 1, "{claims}");
}
