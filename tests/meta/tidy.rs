//! File conventions: headers, forbidden words, and sorted tables.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use crate::layout::GROUPS;

/// Returns the root of the repository.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the tests are a directory of the repository")
}

/// Reads a file of the repository.
pub(crate) fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Lists the files with this extension relative to the root, excluding build output.
pub(crate) fn files(extension: &str) -> Vec<String> {
    fn walk(directory: &Path, extension: &str, found: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(directory).expect("a directory can be read") {
            let path = entry.expect("an entry can be read").path();
            let name = path
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default()
                .to_owned();
            if path.is_dir() && name != "target" && !name.starts_with('.') {
                walk(&path, extension, found);
            } else if path.extension().is_some_and(|found| found == extension) {
                found.push(path);
            }
        }
    }
    let mut found = Vec::new();
    walk(root(), extension, &mut found);
    let mut paths: Vec<String> = found
        .iter()
        .map(|path| {
            path.strip_prefix(root())
                .expect("below the top")
                .to_str()
                .expect("UTF-8")
                .replace('\\', "/")
        })
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "there are files ending in .{extension}");
    paths
}

/// The Rust files except these tests, which contain the words that they search for.
fn sources() -> Vec<String> {
    files("rs")
        .into_iter()
        .filter(|path| !path.starts_with("tests/meta/"))
        .collect()
}

/// Returns whether a path is `tests.rs` or is in a test directory.
pub(crate) fn is_test(path: &str) -> bool {
    path.ends_with("tests.rs") || path.contains("tests/")
}

/// Fails with a list of every line that contains one of these words.
#[track_caller]
fn check_absent(paths: &[String], words: &[&str], why: &str) {
    let mut found = String::new();
    for path in paths {
        for (number, line) in read(path).lines().enumerate() {
            for word in words.iter().filter(|word| line.contains(**word)) {
                let _ = writeln!(found, "{path}:{}: {word}", number + 1);
            }
        }
    }
    assert!(found.is_empty(), "{why}:\n{found}");
}

#[test]
fn every_module_has_a_doc_comment() {
    for path in files("rs")
        .iter()
        .filter(|path| !path.ends_with("tests.rs"))
    {
        let text = read(path);
        let first = text
            .lines()
            .find(|line| !line.trim().is_empty())
            .unwrap_or_default();
        assert!(first.starts_with("//!"), "{path} begins without //!");
    }
}

/// The code of the crates, without their tests.
pub(crate) fn production_code() -> impl Iterator<Item = (String, String)> {
    let is_production = |path: &String| path.starts_with("crates/") && !is_test(path);
    sources().into_iter().filter(is_production).map(|path| {
        let mut code = read(&path);
        let starts = [
            "#[cfg(test)]\nmod tests",
            "#[cfg(test)]\npub(super) mod tests {",
            "#[cfg(all(test, unix))]\nmod tests {",
        ];
        let tests = starts.into_iter().find_map(|start| code.find(start));
        code.truncate(tests.unwrap_or(code.len()));
        (path, code)
    })
}

#[test]
fn errors_are_types_instead_of_strings() {
    // This module is test support, and its errors are the messages of failed tests.
    let is_exempt = |path: &str| path.starts_with("crates/io/disk/src/faults/");
    for (path, code) in production_code().filter(|(path, _)| !is_exempt(path)) {
        for line in code.lines() {
            let returns_string = line.contains("-> Result<")
                && [", String> {", ", String>;"]
                    .iter()
                    .any(|end| line.ends_with(end));
            assert!(!returns_string, "{path}: {line}");
        }
    }
}

/// The code that never runs under virtual time, because it needs a socket, Docker or a terminal.
const ONLY_IN_REAL_TIME: &[&str] = &[
    "crates/cli/",
    "crates/io/network/src/dialer/datagrams.rs",
    "crates/io/network/src/dns/server.rs",
    "crates/io/network/src/host_network",
    "crates/io/network/src/ingress",
    "crates/io/network/src/services",
    "crates/io/outbound/",
    "crates/driver/peers/",
    "crates/runtimes/runtime-docker/",
    "crates/driver/server/src/http/listen.rs",
];

/// tokio's generator cannot be seeded. It orders the branches of `select!` and the receivers of a
/// `watch` channel.
#[test]
fn no_code_under_virtual_time_leaves_an_order_to_chance() {
    let mut found = String::new();
    for (path, code) in production_code() {
        if ONLY_IN_REAL_TIME
            .iter()
            .any(|start| path.starts_with(start))
        {
            continue;
        }
        let lines = code.lines().map(str::trim);
        let lines: Vec<&str> = lines.filter(|line| !line.starts_with("//")).collect();
        for pair in lines.windows(2) {
            if pair[0].ends_with("select! {") && pair[1] != "biased;" {
                let _ = writeln!(found, "{path}: put `biased;` before `{}`", pair[1]);
            }
            if pair[0].contains("tokio::sync::") && pair[0].contains("watch") {
                let _ = writeln!(found, "{path}: use `coracle_os::watch`");
            }
        }
    }
    assert!(found.is_empty(), "{found}");
}

#[test]
fn no_code_handles_poisoned_locks() {
    check_absent(&sources(), &["PoisonError"], "use parking_lot");
}

#[test]
fn no_test_passes_by_panicking() {
    check_absent(
        &sources(),
        &["#[should_panic"],
        "a test says what it expects",
    );
}

/// CI runs every ignored test, so a test cannot be ignored for being broken.
#[test]
fn a_test_is_ignored_only_for_its_time_or_for_what_it_needs() {
    const SLOW: &str = r#"#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]"#;
    for path in sources() {
        let text = read(&path);
        let lines = text.lines().map(str::trim);
        for attribute in lines.filter(|line| line.starts_with("#[ignore")) {
            let names_need = attribute.starts_with(r#"#[ignore = "needs "#);
            assert!(attribute == SLOW || names_need, "in {path}: {attribute}");
        }
    }
}

/// The files of tests that sleep in real time, each with its reason.
const REAL_SLEEPS: &[(&str, &str)] = &[
    ("tests/support/src/", "polls, and paces a load"),
    ("tests/stress/", "paces its faults and its clients"),
    ("src/tests/support/waiting.rs", "polls below the library"),
    ("engine/tests/waiting.rs", "polls below the library"),
    ("cluster/support/plugins.rs", "has a slow host function"),
    ("plugins/initialization.rs", "measures a guest's clock"),
    ("e2e/data/sqlite/bank.rs", "paces a client's retries"),
    ("e2e/guests/shop.rs", "paces a client"),
    ("e2e/guides/any_laptop.rs", "paces a client"),
    ("e2e/membership/kill_loop.rs", "kills at a random time"),
    ("e2e/what_works_where/cell.rs", "polls until a refusal"),
    ("e2e/workloads/alike.rs", "has a slow reader"),
];

/// Under virtual time a sleep advances the clock, for guests too.
#[test]
fn only_the_listed_tests_sleep_in_real_time() {
    let is_checked = |path: &String| {
        let is_listed = REAL_SLEEPS.iter().any(|(part, _)| path.contains(part));
        let is_guest = path.contains("/programs/");
        is_test(path) && !is_listed && !is_guest && !path.starts_with("tests/meta/")
    };
    let mut found = Vec::new();
    for path in sources().into_iter().filter(is_checked) {
        // rustfmt ends each top-level function with a brace in the first column.
        for item in read(&path).split("\n}\n") {
            let has_real_clock = path.contains("/e2e/") || item.contains("#[tokio::test");
            let has_real_clock = has_real_clock && !item.contains("start_paused = true");
            let sleeps = item.contains("time::sleep(") || item.contains(" sleep(");
            if item.contains("thread::sleep(") || (sleeps && has_real_clock) {
                found.push(path.clone());
            }
        }
    }
    assert!(
        found.is_empty(),
        "a test waits for what it expects, not for a time: {found:#?}"
    );
}

/// A newcomer runs the acceptance suite on a machine that may be busy with anything else.
#[test]
fn the_acceptance_suite_names_durations_only_under_virtual_time() {
    const WHY: &str = "use virtual time, or wait with `wait::TIMEOUT`";
    let directories = ["tests/acceptance/", "tests/cluster/support/"];
    for path in sources() {
        if !directories.iter().any(|it| path.starts_with(it)) {
            continue;
        }
        let text = read(&path);
        let reads_real_clock = |line: &str| {
            line.contains("SystemTime::now")
                || (line.contains("std::time") && line.contains("Instant"))
        };
        assert!(!text.lines().any(reads_real_clock), "{path}: {WHY}");

        // rustfmt ends each top-level function with a brace in the first column.
        for item in text.split("\n}\n") {
            let Some((_, test)) = item.split_once("#[tokio::test") else {
                continue;
            };
            let is_virtual = test.starts_with("(start_paused = true)");
            let names_time = test.contains("Duration::") || test.contains(".elapsed()");
            assert!(is_virtual || !names_time, "{path}: {WHY}:{test}");
        }
    }
}

/// The files outside the `disk` crate that sync or rename files themselves, each with its reason.
const OWN_WRITES: &[(&str, &str)] = &[
    (
        "crates/cli/src/server_file.rs",
        "overwrites a lock file in place, which works on a full disk",
    ),
    (
        "crates/driver/backup/src/repository/files.rs",
        "syncs new directories",
    ),
    ("crates/driver/server/src/audit.rs", "rotates a log"),
    (
        "crates/driver/node-driver/src/volumes.rs",
        "syncs new directories",
    ),
    (
        "crates/driver/node-driver/src/volumes/archive/snapshot.rs",
        "writes back a pod's mapped pages, so that its next write sets the file's times",
    ),
    (
        "crates/io/images/src/registry/layer.rs",
        "learns of a full disk before it reads a download",
    ),
    (
        "crates/io/fuse/src/mount_point.rs",
        "names a lock file that need not outlast a boot",
    ),
    (
        "crates/io/images/src/store/index.rs",
        "appends to a journal",
    ),
    (
        "crates/io/os/src/disk.rs",
        "has the system calls of the crate `disk`",
    ),
    (
        "crates/runtimes/runtime-docker/src/volume.rs",
        "switches projected files that the node writes again at its start",
    ),
    (
        "crates/io/sandbox/src/usage/sync.rs",
        "makes a guest's own calls",
    ),
];

#[test]
fn durable_files_are_replaced_through_the_disk_crate() {
    let is_checked = |path: &String| {
        path.starts_with("crates/") && !path.starts_with("crates/io/disk/") && !is_test(path)
    };
    for path in sources().into_iter().filter(is_checked) {
        let text = read(&path);
        let code = text
            .split("#[cfg(test)]\nmod tests")
            .next()
            .unwrap_or_default();
        let is_own = [
            "fs::rename(",
            "disk::rename(",
            "disk::sync_",
            "sync_all",
            "sync_data",
        ]
        .iter()
        .any(|call| code.contains(call));
        let has_reason = OWN_WRITES.iter().any(|(known, _)| *known == path);
        assert!(
            !is_own || has_reason,
            "{path}: use coracle_disk::write_file, or give a reason in OWN_WRITES"
        );
    }
}

#[test]
fn no_file_contains_a_machine_specific_path() {
    let mut paths = sources();
    for extension in ["md", "toml", "yaml", "json", "tsv", "txt", "wit"] {
        paths.extend(files(extension));
    }
    check_absent(
        &paths,
        &["/root/", "/Users/", "C:\\"],
        "paths are relative to the repository or to the user's directories",
    );
}

/// Three crates have their own lint lists, because system calls, loading compiled code and SQLite's
/// VFS need `unsafe`, which the workspace forbids.
#[test]
fn every_crate_takes_the_lints_of_the_workspace() {
    let own = [
        "crates/io/os/Cargo.toml",
        "crates/runtimes/runtime-wasm/Cargo.toml",
        "crates/io/sqlite/Cargo.toml",
    ];
    let is_member = |path: &String| {
        ![
            "/bank/",
            "/guests/",
            "/programs/",
            "/fuzz/",
            "/host/",
            "/shop/rules/",
            "/todo/",
        ]
        .iter()
        .any(|directory| path.contains(directory))
    };
    let members = files("toml")
        .into_iter()
        .filter(|path| path.ends_with("/Cargo.toml"))
        .filter(is_member);
    let has_code = |path: &String| path != "tests/features/Cargo.toml";
    for path in members.filter(|path| has_code(path) && !own.contains(&path.as_str())) {
        assert!(
            read(&path).contains("[lints]\nworkspace = true"),
            "{path} has no lints"
        );
    }
    for lint in [
        "missing_debug_implementations = \"warn\"",
        "unsafe_code = \"deny\"",
        "undocumented_unsafe_blocks = \"warn\"",
    ] {
        for path in own {
            assert!(read(path).contains(lint), "{path} is without {lint}");
        }
    }
}

/// Clippy reads only the nearest file, so a pure crate with its own file would lose the bans.
#[test]
fn each_group_has_one_set_of_lints_and_the_swarm_has_those_of_the_core() {
    const OF_SWARM: &str = "crates/testing/swarm/clippy.toml";
    let of_groups = GROUPS.map(|group| format!("crates/{group}/clippy.toml"));
    let mut expected = Vec::from(of_groups);
    expected.extend(["crates/clippy.toml", OF_SWARM].map(str::to_owned));
    expected.sort();
    let found: Vec<String> = files("toml")
        .into_iter()
        .filter(|path| path.ends_with("clippy.toml"))
        .collect();
    assert_eq!(found, expected);
    assert_eq!(read(OF_SWARM), read("crates/core/clippy.toml"));
}

/// In a sorted table, a new row has only one possible place, and duplicates are easy to see.
#[test]
fn the_table_of_types_is_in_order() {
    let text = read("crates/core/api/src/schema/builtin.tsv");
    let types: Vec<&str> = text
        .lines()
        .filter(|line| !line.starts_with(['#', '\t']) && !line.is_empty())
        .collect();
    assert!(types.len() > 100, "the table has types");
    for pair in types.windows(2) {
        assert!(pair[0] < pair[1], "{} comes before {}", pair[1], pair[0]);
    }
}

#[test]
fn the_table_of_kinds_names_each_kind_once() {
    let text = read("crates/core/api/src/registry/builtin.tsv");
    let mut kinds: Vec<Vec<&str>> = text
        .lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty())
        .map(|line| line.split('\t').take(3).collect())
        .collect();
    let all = kinds.len();
    kinds.sort_unstable();
    kinds.dedup();
    assert_eq!(kinds.len(), all, "a kind is there twice");
}
