//! Prints the logs of several pods together, line by line.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_api::json::items;
use coracle_api::typed::{ContainerStatus, Pod};
use coracle_base::Timestamp;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::connection::{Connection, encode};
use crate::terminal::{note, write};

/// How often the pods are listed. A log is printed from its beginning, so nothing is lost meanwhile.
const INTERVAL: Duration = Duration::from_millis(200);
/// The most logs that are read at once. Each takes a stream of the member, and some memory here.
const LOGS_MAX: usize = 64;
/// A longer line is printed in pieces.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Which logs to print.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The path that lists the pods.
    pub(crate) pods: String,
    /// `None` selects all containers but the init containers.
    pub(crate) container: Option<String>,
    /// The further parameters of `pods/log`, each with a leading `&`.
    pub(crate) parameters: String,
    /// How many of the existing lines of each log to print.
    pub(crate) tail: Option<u64>,
}

/// One run of a container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instance {
    namespace: String,
    pod: String,
    /// A StatefulSet gives a pod's replacement the same name.
    uid: String,
    container: String,
    restarts: i64,
}

/// Turns the lines of one log into output.
pub(crate) trait Format: Send + 'static {
    /// Returns the output for a line, which ends with a newline.
    fn line(&mut self, line: &str) -> String;

    /// Returns what has been held back when the log ends.
    fn finish(&mut self) -> String {
        String::new()
    }
}

/// Begins each line with its pod and container, as `kubectl logs --prefix` does.
pub(super) struct Prefixed(String);

impl Prefixed {
    pub(super) fn new(instance: &Instance) -> Self {
        Self(format!("[pod/{}/{}] ", instance.pod, instance.container))
    }
}

impl Format for Prefixed {
    fn line(&mut self, line: &str) -> String {
        format!("{}{line}", self.0)
    }
}

impl Selection {
    /// Returns the latest instance of each selected container that has started.
    fn instances(&self, list: &Value) -> BTreeSet<Instance> {
        let is_selected = |pod: Pod<'_>, status: &ContainerStatus<'_>| match &self.container {
            Some(name) => status.name() == name,
            None => pod
                .spec()
                .containers()
                .any(|spec| spec.name() == status.name()),
        };
        let has_log = |status: &ContainerStatus<'_>| {
            !status.state().waiting().exists() || status.last_state().terminated().exists()
        };
        let mut instances = BTreeSet::new();
        for pod in items(list, "items").iter().map(Pod) {
            let statuses = pod.status().init_and_main_statuses();
            let statuses = statuses.filter(|status| is_selected(pod, status) && has_log(status));
            instances.extend(statuses.map(|status| Instance {
                namespace: pod.metadata().namespace().into(),
                pod: pod.metadata().name().into(),
                uid: pod.metadata().uid().into(),
                container: status.name().into(),
                restarts: status.restart_count(),
            }));
        }
        instances
    }

    fn path(&self, instance: &Instance) -> String {
        let tail = self.tail.map(|tail| format!("&tailLines={tail}"));
        format!(
            "/api/v1/namespaces/{}/pods/{}/log?container={}{}{}",
            encode(&instance.namespace),
            encode(&instance.pod),
            encode(&instance.container),
            self.parameters,
            tail.unwrap_or_default()
        )
    }
}

/// A line of one of several logs.
pub(super) struct Line {
    time: Option<Timestamp>,
    prefix: String,
    /// The time as the node has written it.
    stamp: String,
    text: String,
}

impl Line {
    pub(super) fn plain(&self) -> String {
        format!("{}{}", self.prefix, self.text)
    }

    pub(super) fn with_time(&self) -> String {
        format!("{}{} {}", self.prefix, self.stamp, self.text)
    }
}

/// Returns the lines that the logs have now, in the order of their times. A log that cannot be read
/// gets a note, because the others matter most when a node is lost.
pub(super) async fn merged(connection: &Connection, selection: &Selection) -> Result<Vec<Line>> {
    let instances = selection.instances(&connection.get(&selection.pods).await?);
    ensure!(
        !instances.is_empty(),
        "no such container has started in any of the pods"
    );
    if instances.len() > LOGS_MAX {
        note(&format!(
            "Showing only {LOGS_MAX} of {} logs.",
            instances.len()
        ));
    }
    let mut reading = JoinSet::new();
    for instance in instances.into_iter().take(LOGS_MAX) {
        let path = format!("{}&timestamps=true", selection.path(&instance));
        reading.spawn(stamped_lines(connection.clone(), instance, path));
    }
    let logs: Vec<Vec<Line>> = reading.join_all().await.into_iter().flatten().collect();
    ensure!(!logs.is_empty(), "none of the logs could be read");
    let mut lines: Vec<Line> = logs.into_iter().flatten().collect();
    lines.sort_by_key(|line| line.time);
    Ok(lines)
}

/// Returns `None` if nothing could be read.
async fn stamped_lines(
    connection: Connection,
    instance: Instance,
    path: String,
) -> Option<Vec<Line>> {
    let Prefixed(prefix) = Prefixed::new(&instance);
    let mut lines = Vec::new();
    let mut time = None;
    let is_complete = read(&connection, &instance, &path, |line| {
        let (stamp, text) = line.split_once(' ').unwrap_or_default();
        let parsed = Timestamp::parse(stamp).ok();
        // A log keeps its order if a clock is set back, or if a long line continues without a time.
        time = time.max(parsed);
        let (stamp, text) = if parsed.is_some() {
            (stamp, text)
        } else {
            ("", line)
        };
        lines.push(Line {
            time,
            prefix: prefix.clone(),
            stamp: stamp.to_owned(),
            text: text.to_owned(),
        });
        true
    })
    .await;
    (is_complete || !lines.is_empty()).then_some(lines)
}

/// Follows the log of every instance as the pods come and go. Returns when stdout is closed.
pub(crate) async fn follow<F: Format>(
    connection: Connection,
    mut selection: Selection,
    format: fn(&Instance) -> F,
) {
    let mut known = BTreeSet::new();
    let mut streams = JoinSet::new();
    let mut is_failing = false;
    let mut has_left_out = false;
    loop {
        match connection.get(&selection.pods).await {
            Ok(list) => {
                is_failing = false;
                let current = selection.instances(&list);
                known.retain(|instance| current.contains(instance));
                for instance in &current - &known {
                    if streams.len() >= LOGS_MAX {
                        if !std::mem::replace(&mut has_left_out, true) {
                            note(&format!("Following only {LOGS_MAX} logs at a time."));
                        }
                        break;
                    }
                    let path = format!("{}&follow=true", selection.path(&instance));
                    let format = format(&instance);
                    streams.spawn(print(connection.clone(), instance.clone(), path, format));
                    known.insert(instance);
                }
                // All lines of a later instance are new.
                selection.tail = None;
            }
            Err(error) if !std::mem::replace(&mut is_failing, true) => {
                note(&format!(
                    "The pods cannot be listed; trying again: {error:#}"
                ));
            }
            Err(_) => {}
        }
        while let Some(is_open) = streams.try_join_next() {
            if matches!(is_open, Ok(false)) {
                return;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns whether stdout is still open.
async fn print(
    connection: Connection,
    instance: Instance,
    path: String,
    mut format: impl Format,
) -> bool {
    let mut is_open = true;
    read(&connection, &instance, &path, |line| {
        is_open &= write(format.line(line).as_bytes());
        is_open
    })
    .await;
    is_open && write(format.finish().as_bytes())
}

/// Passes each line of a log, with its newline, to `take` until that returns `false`. Returns
/// `false` after a note if the log broke off.
async fn read(
    connection: &Connection,
    instance: &Instance,
    path: &str,
    mut take: impl FnMut(&str) -> bool,
) -> bool {
    let mut line = Vec::new();
    let mut flush = |line: &mut Vec<u8>| {
        if !line.ends_with(b"\n") {
            line.push(b'\n');
        }
        take(&String::from_utf8_lossy(&std::mem::take(line)))
    };
    let reading = connection.stream(path, |bytes| {
        bytes.split_inclusive(|byte| *byte == b'\n').all(|part| {
            line.extend_from_slice(part);
            let is_open = !line.ends_with(b"\n") && line.len() < LINE_BYTES_MAX;
            is_open || flush(&mut line)
        })
    });
    let result = reading.await;
    if !line.is_empty() {
        flush(&mut line);
    }
    if let Err(error) = &result {
        note(&format!(
            "The log of pod {} is incomplete: {error:#}",
            instance.pod
        ));
    }
    result.is_ok()
}
