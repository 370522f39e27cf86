//! Runs every cell of "What works where" in `docs/reference/runtimes.md`, and checks that page
//! against the table.
//!
//! Each column has one cluster, in which its cells run concurrently, each in its own namespace.

mod cell;
mod host;
mod scenarios;

use std::process::{Command, ExitCode};
use std::time::Duration;

use futures_util::future::join_all;

use self::Outcome::{Refused, Works};
use self::cell::Cell;
use self::host::Host;
use crate::harness::{Address, finish_within};
use crate::tests;

tests! {
    each_capability_works_or_is_refused_in_a_guest: [WasmTargets],
    each_capability_works_or_is_refused_in_a_container: [Docker, Fuse],
    each_capability_works_or_is_refused_in_a_plugin: [WasmTargets],
    each_capability_works_or_is_refused_in_a_spin_application: [WasmTargets],
    each_capability_works_or_is_refused_on_a_worker: [WasmTargets, Members(2)],
    each_capability_works_or_is_refused_under_virtual_time: [WasmTargets],
    the_page_has_the_same_cells_and_messages: [],
}

/// The argument that makes this program run one column.
pub(crate) const COMMAND: &str = "run-column";
const PAGE: &str = include_str!("../../docs/reference/runtimes.md");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Column {
    Guest,
    Container,
    Plugin,
    Spin,
    Worker,
    VirtualTime,
}

const COLUMNS: [(Column, &str); 6] = [
    (Column::Guest, "guest"),
    (Column::Container, "container"),
    (Column::Plugin, "plugin"),
    (Column::Spin, "Spin application"),
    (Column::Worker, "on a worker"),
    (Column::VirtualTime, "under virtual time"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Capability {
    LocalClaim,
    ReplicatedClaim,
    Sqlite,
    KeyValue,
    Calls,
    SecretVariable,
    SecretFile,
    Traces,
    ScaleToZero,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Works,
    /// It does not work, and the user finds these words in an error, an Event or a log.
    Refused(&'static str),
}

struct Row {
    capability: Capability,
    title: &'static str,
    /// In the order of [`COLUMNS`].
    outcomes: [Outcome; 6],
}

const NO_MOUNT: Outcome = Refused("each component sees only its own files; remove the mount");
const NO_COPY: Outcome = Refused("didn't support replicated claims, which need a full member");
const NO_FILE: Outcome = Refused("holds a database, which pods cannot mount");
const DENIED: Outcome = Refused("coracle.dev/denied-capabilities denies databases");
const NO_IMPORT: Outcome = Refused("only WebAssembly can import the key-value store");
const NO_WASM: Outcome = Refused("only WebAssembly takes calls, and the pod runs none");
const NO_LIBRARY: Outcome = Refused("the pod runs no component that only exports functions");
const NO_SOCKET: Outcome = Refused("a cluster under virtual time cannot use `traces_from_env`");
const NO_SERVICE: Outcome = Refused("it has scaled to zero, and only its Service can start it");

const TABLE: [Row; 9] = [
    Row {
        capability: Capability::LocalClaim,
        title: "local claim",
        outcomes: [Works, Works, Works, NO_MOUNT, Works, Works],
    },
    Row {
        capability: Capability::ReplicatedClaim,
        title: "replicated claim",
        outcomes: [Works, Works, Works, NO_MOUNT, NO_COPY, Works],
    },
    Row {
        capability: Capability::Sqlite,
        title: "SQLite",
        outcomes: [Works, NO_FILE, DENIED, Works, Works, Works],
    },
    Row {
        capability: Capability::KeyValue,
        title: "key-value store",
        outcomes: [Works, NO_IMPORT, Works, Works, Works, Works],
    },
    Row {
        capability: Capability::Calls,
        title: "calls",
        outcomes: [Works, NO_WASM, Works, NO_LIBRARY, Works, Works],
    },
    Row {
        capability: Capability::SecretVariable,
        title: "Secret as a variable",
        outcomes: [Works, Works, Works, Works, Works, Works],
    },
    Row {
        capability: Capability::SecretFile,
        title: "Secret as a file",
        outcomes: [Works, Works, Works, NO_MOUNT, Works, Works],
    },
    Row {
        capability: Capability::Traces,
        title: "traces",
        outcomes: [Works, Works, Works, Works, Works, NO_SOCKET],
    },
    Row {
        capability: Capability::ScaleToZero,
        title: "scale to zero",
        outcomes: [Works, Works, NO_SERVICE, Works, Works, Works],
    },
];

fn each_capability_works_or_is_refused_in_a_guest() {
    check(Column::Guest);
}

fn each_capability_works_or_is_refused_in_a_container() {
    check(Column::Container);
}

fn each_capability_works_or_is_refused_in_a_plugin() {
    check(Column::Plugin);
}

fn each_capability_works_or_is_refused_in_a_spin_application() {
    check(Column::Spin);
}

fn each_capability_works_or_is_refused_on_a_worker() {
    check(Column::Worker);
}

fn each_capability_works_or_is_refused_under_virtual_time() {
    check(Column::VirtualTime);
}

fn the_page_has_the_same_cells_and_messages() {
    let titles = COLUMNS.map(|(_, title)| title).join(" | ");
    let mut table = vec![
        format!("| capability | {titles} |"),
        "| --- ".repeat(COLUMNS.len() + 1) + "|",
    ];
    for row in &TABLE {
        let cells = row.outcomes.map(|outcome| match outcome {
            Works => "works",
            Refused(_) => "**refused**",
        });
        table.push(format!("| {} | {} |", row.title, cells.join(" | ")));
        for (outcome, (_, column)) in row.outcomes.into_iter().zip(COLUMNS) {
            if let Refused(words) = outcome {
                let line = format!("| {} | {column} | {words} |", row.title);
                assert!(PAGE.contains(&line), "the page lacks:\n{line}");
            }
        }
    }
    let table = table.join("\n") + "\n\n";
    assert!(PAGE.contains(&table), "the page lacks:\n{table}");
}

/// Runs a column in another process, because only a host's environment can configure its traces.
fn check(column: Column) {
    let address = Address::claim();
    let endpoint = format!("http://{}:{}", address.ip, host::TRACES_PORT);
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args([COMMAND, &format!("{column:?}"), &address.ip.to_string()])
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
        // The requests of the other cells must leave no spans.
        .env("OTEL_TRACES_SAMPLER", "parentbased_always_off")
        .env("OTEL_BSP_SCHEDULE_DELAY", "100");
    let output = finish_within(Duration::from_mins(15), command);
    assert!(!output.stderr.contains("panicked"), "{output:?}");
    output.ok();
}

/// The process that [`check`] starts.
pub(crate) fn run_column() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let is_named = |(column, _): &(Column, _)| format!("{column:?}") == arguments[0];
    let index = COLUMNS.iter().position(is_named).unwrap();
    let (column, _) = COLUMNS[index];
    let ip = arguments[1].parse().unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(column == Column::VirtualTime)
        .build();
    runtime.unwrap().block_on(async {
        let host = Box::pin(Host::start(column, ip)).await;
        let cells = TABLE
            .iter()
            .map(|row| Cell::new(&host, row.capability, row.outcomes[index]));
        let results = join_all(cells.map(Cell::check)).await;
        host.stop().await;
        let failures: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        assert!(failures.is_empty(), "{failures:#?}");
    });
    ExitCode::SUCCESS
}
