//! A disk that is full: the process says so and ends, and with room again everything that was answered is there.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::json;

use crate::harness::{Cluster, Options};
use crate::tests;

tests! {
    a_full_disk_ends_the_process_with_a_line_and_loses_no_answered_write: [Program("bash")],
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The largest file that the process may write, in the kibibytes of bash's `ulimit`.
const FILE_KIBIBYTES: u32 = 8 << 10;

fn a_full_disk_ends_the_process_with_a_line_and_loses_no_answered_write() {
    let mut cluster = Cluster::with(&Options { arguments: &["--nodes", "0"], ..Options::default() });
    let address = cluster.address();
    cluster.signal("INT");
    // A file that may not grow fails a write as a full disk does, and needs no disk of its own.
    let script = format!("trap '' XFSZ; ulimit -f {FILE_KIBIBYTES}; exec \"$@\"");
    let mut command = Command::new("bash");
    command.args(["-c", &script, "bash", env!("CARGO_BIN_EXE_coracle-under-test")]);
    command.env("HOME", cluster.directory());
    cluster.run_program(command, &["up", "--nodes", "0", "--listen", &address]);
    let mut answered = BTreeSet::new();
    let mut refused = None;
    for number in 0..200 {
        let name = format!("map-{number}");
        let body = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": name}, "data": {"a": "x".repeat(200 << 10)}});
        match cluster.http().send("POST", MAPS, "application/json", body.to_string().into_bytes()) {
            Ok(answer) if answer.code == 201 => drop(answered.insert(name)),
            // An ended process does not answer.
            other => refused = Some(other),
        }
    }
    let status = cluster.ended();
    let printed = cluster.output();
    assert_eq!(status.code(), Some(1), "{printed}");
    let last = printed.lines().last().unwrap_or_default();
    assert!(last.starts_with("error: ") && last.contains("raft.log cannot be written: "), "{printed}");
    assert!(last.ends_with("make room on that disk, then start again"), "{printed}");
    assert!(!printed.contains("panicked"), "{printed}");
    assert!(answered.len() > 5, "{answered:?}, then {refused:?}");

    cluster.start(&["--nodes", "0", "--listen", &address]);
    let list = cluster.get(MAPS);
    let names: BTreeSet<String> = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["metadata"]["name"].as_str().unwrap().into())
        .collect();
    let lost: Vec<_> = answered.difference(&names).collect();
    assert!(lost.is_empty(), "{lost:?}");
}
