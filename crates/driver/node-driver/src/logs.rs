//! Container logs. The store keeps the current instance, the first that failed and the last five
//! that terminated, each up to a size limit.
//!
//! With a directory, the store also appends each line to a file and reads it back after a restart.
//! This module makes no decisions about pods.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_api::Uid;
use coracle_base::Timestamp;
use coracle_member_handle::Error;
use coracle_os::watch;
use coracle_runtime::activity::ActivityFeed;
use coracle_runtime::{ContainerId, Exit, LogStream};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use self::backlog::Backlog;
use self::file::{load, path};
use self::unread::Unread;
use crate::trace::{Recorder, Trace, TraceKind};

mod backlog;
mod file;
pub mod fuel;
mod query;
mod readers;
mod unread;

pub use backlog::MissedLines;
pub use query::{Instance, InvalidInstance, LogQuery};

/// The maximum size of one instance's log, measured as in its file. The oldest lines are dropped
/// first. Kubernetes' default is 10 MiB per file.
const INSTANCE_BYTES_MAX: usize = 1 << 20;
/// A line's overhead in the file, and roughly in memory. It counts toward the limit, because a
/// guest may write nothing but newlines.
const HEAD_BYTES: usize = 41;
/// The number of terminated instances whose logs are kept, in addition to the first that failed.
const TERMINATED_INSTANCES_MAX: usize = 5;
/// The maximum length of a line. The store splits longer ones, as container runtimes do.
const LINE_BYTES_MAX: usize = 16 << 10;
/// How long lines that come in quick succession are collected for the file and the followers.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// A line, or one part of a line that was split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) at: Timestamp,
    pub(crate) stream: LogStream,
    /// The text includes its newline, unless the line was split or the container exited in the
    /// middle of it.
    pub(crate) text: Bytes,
}

/// The log of one instance.
#[derive(Debug)]
struct InstanceLog {
    lines: VecDeque<Line>,
    /// The bytes of all lines, with their prefixes.
    bytes: usize,
    /// The number of the first retained line, which is also the number of dropped lines.
    first: u64,
    /// The bytes of all lines without their prefixes, including the dropped lines.
    output_bytes: u64,
    /// How often the runtime has reported lost output.
    losses: u64,
    /// `Some` if the pod awaits a client for its output.
    unread: Option<Arc<Unread>>,
    followers: Vec<Weak<Mutex<Backlog>>>,
    /// Incomplete lines, by stream.
    unfinished: BTreeMap<u8, (Timestamp, Vec<u8>)>,
    terminated: bool,
    failed: bool,
    /// The fuel that the instance had used when it exited. The file does not have it.
    fuel: Option<u64>,
    /// The total number of lines saved to the file, and whether the instance had terminated by
    /// then. `None` if there is no file.
    saved: Option<(u64, bool)>,
    /// The length of the file.
    written: usize,
    /// Whether a failure to save the log has been reported.
    has_warned: bool,
    /// Whether a task will soon save the new lines and notify followers.
    is_batching: bool,
    /// Publishes the total number of lines, and whether the instance has terminated.
    changes: watch::Sender<(u64, bool)>,
}

/// The instances of one container, by number. They are boxed because most containers have only one,
/// while a B-tree node reserves room for eleven.
type Instances = BTreeMap<u32, Box<InstanceLog>>;

/// The instances of one container under their own lock, so that a slow disk only blocks that
/// container's writer.
type Shared = Arc<Mutex<Instances>>;

/// The logs of a node's containers.
#[derive(Debug, Default)]
pub struct LogStore {
    directory: OnceLock<PathBuf>,
    recorder: OnceLock<Recorder>,
    containers: Mutex<BTreeMap<(Uid, String), Shared>>,
    starts: Notify,
    /// The pods that still exist in the API. Their logs are kept even after all their containers
    /// have stopped.
    pods: Mutex<BTreeSet<Uid>>,
    /// The pods that await a client for their output, each with the runtime that limits that wait.
    awaiting: Mutex<BTreeMap<Uid, Handle>>,
    /// How many bytes of their output are unread.
    unread_bytes: Arc<AtomicUsize>,
    /// The size of all followers' backlogs.
    backlog_bytes: Arc<AtomicUsize>,
    /// The open files of the running instances that wrote most recently, with the latest at the
    /// back.
    open: Mutex<VecDeque<(ContainerId, File)>>,
    /// The directories of deleted pods that are queued for removal.
    gone: Arc<Mutex<VecDeque<PathBuf>>>,
}

impl LogStore {
    /// Also stores logs in this directory, and loads the ones that are already there.
    pub fn persist_in(&self, directory: &Path) -> Result<(), Error> {
        fs::create_dir_all(directory).map_err(|source| Error::file("create", directory, source))?;
        let found = load(directory).map_err(|source| Error::file("read", directory, source))?;
        self.containers.lock().extend(
            found
                .into_iter()
                .map(|(key, instances)| (key, Arc::new(Mutex::new(instances)))),
        );
        let _ = self.directory.set(directory.to_owned());
        Ok(())
    }

    /// Also records a trace of the pods that start from now on.
    pub fn record_trace(&self, activity: ActivityFeed) {
        self.recorder.get_or_init(|| Recorder::start(activity));
    }

    /// Returns the trace so far, which is empty unless it is being recorded.
    pub fn trace(&self) -> Trace {
        self.recorder().map_or_default(Recorder::snapshot)
    }

    /// Returns whether a container runs or has run. Its pod's status may show that only later.
    pub fn has_started(&self, pod: &Uid, container: &str) -> bool {
        self.instances(pod, container).is_some()
    }

    /// Waits until the next container starts.
    pub async fn next_start(&self) {
        self.starts.notified().await;
    }

    pub(crate) fn recorder(&self) -> Option<&Recorder> {
        self.recorder.get()
    }

    /// Marks a container as running, so that followers wait for its output.
    pub(crate) fn started(&self, id: &ContainerId) {
        self.change(id, |_| ());
        if let Some(recorder) = self.recorder() {
            recorder.record(id, TraceKind::Started);
        }
        self.starts.notify_waiters();
    }

    /// Modifies an instance's log, updates its file and notifies followers.
    fn change(&self, id: &ContainerId, change: impl FnOnce(&mut InstanceLog)) {
        let shared = Shared::clone(
            self.containers
                .lock()
                .entry((id.pod.clone(), id.container.clone()))
                .or_default(),
        );
        let mut instances = shared.lock();
        let log: &mut InstanceLog = instances.entry(id.instance).or_insert_with(|| {
            Box::new(InstanceLog {
                unread: self.new_queues(&id.pod),
                ..InstanceLog::default()
            })
        });
        let count_before = log.count();
        change(log);
        if let Some(recorder) = self.recorder() {
            let first_new = count_before.saturating_sub(log.first) as usize;
            for line in log.lines.range(first_new..) {
                recorder.record_line(id, &line.text);
            }
        }
        if !log.is_batching || log.terminated {
            self.publish(id, log);
        }
    }

    fn publish(&self, id: &ContainerId, log: &mut InstanceLog) {
        if let Some(directory) = self.directory.get() {
            self.save(directory, id, log);
        }
        log.notify();
    }

    /// Continues the log of a container that outlived the previous process.
    pub(crate) fn resumed(&self, id: &ContainerId) {
        self.change(id, |log| {
            log.terminated = false;
            log.is_batching = false;
        });
    }

    /// Returns the time of the last retained output on one of an instance's streams.
    pub(crate) fn written_until(&self, id: &ContainerId, stream: LogStream) -> Option<Timestamp> {
        let shared = self.instances(&id.pod, &id.container)?;
        let instances = shared.lock();
        let log = instances.get(&id.instance)?;
        let unfinished = log.unfinished.get(&(stream as u8)).map(|(at, _)| *at);
        let complete = log
            .lines
            .iter()
            .filter(|line| line.stream == stream)
            .map(|line| line.at);
        // If a stream has no retained line, all its lines may have been dropped.
        let dropped = || {
            log.lines
                .front()
                .filter(|_| log.first > 0)
                .map(|line| line.at)
        };
        complete.chain(unfinished).max().or_else(dropped)
    }

    /// Appends a container's output.
    pub(crate) fn append(&self, id: &ContainerId, stream: LogStream, bytes: &[u8], at: Timestamp) {
        self.change(id, |log| log.append(stream, bytes, at));
    }

    /// Like [`Self::append`], for a runtime that delivers each line separately, and that continues
    /// at [`Self::written_until`] after a crash. A burst reaches the file and the followers in
    /// batches.
    pub(crate) fn append_batched(
        self: &Arc<Self>,
        id: &ContainerId,
        stream: LogStream,
        bytes: &[u8],
        at: Timestamp,
    ) {
        self.change(id, |log| {
            let is_recent = |last: &Line| at.saturating_since(last.at) < BATCH_DELAY;
            if !log.is_batching && log.lines.back().is_some_and(is_recent) {
                log.is_batching = true;
                coracle_os::task::spawn(Arc::clone(self).finish_batch(id.clone()));
            }
            log.append(stream, bytes, at);
        });
    }

    async fn finish_batch(self: Arc<Self>, id: ContainerId) {
        tokio::time::sleep(BATCH_DELAY).await;
        if let Some(shared) = self.instances(&id.pod, &id.container)
            && let Some(log) = shared.lock().get_mut(&id.instance)
        {
            log.is_batching = false;
            self.publish(&id, log);
        }
    }

    /// See [`coracle_runtime::RuntimeHost::log_lost`]. The followers fail, and the log keeps only
    /// the lines after the gap.
    pub(crate) fn lost(&self, id: &ContainerId, before: Timestamp) {
        self.change(id, |log| {
            log.losses += 1;
            while log.lines.len() > 1 && log.lines[0].at < before {
                log.drop_oldest();
            }
            // The file is written anew, without those lines.
            log.written = usize::MAX;
            log.saved = log.saved.map(|_| (0, false));
        });
    }

    /// Handles a runtime's report of an exit.
    pub(crate) fn exited(&self, id: &ContainerId, exit: &Exit) {
        self.mark_terminated(id, exit.code != 0);
        if let Some(recorder) = self.recorder() {
            let kind = TraceKind::Exited {
                code: exit.code,
                reason: coracle_node::exit_reason(exit),
            };
            recorder.record(id, kind);
        }
    }

    /// Marks a container as terminated. The store keeps its log for a while.
    pub(crate) fn mark_terminated(&self, id: &ContainerId, failed: bool) {
        self.change(id, |log| log.end(failed));
        let Some(shared) = self.instances(&id.pod, &id.container) else {
            return;
        };
        let mut instances = shared.lock();
        for instance in forgettable(&instances) {
            instances.remove(&instance);
            if let Some(directory) = self.directory.get() {
                let id = ContainerId {
                    instance,
                    ..id.clone()
                };
                report_removal(coracle_disk::directories::remove_file(&path(
                    directory, &id,
                )));
            }
        }
    }

    /// Returns the last whole lines of an instance's log, up to `lines` lines and `bytes` bytes. If
    /// the last line alone is too long, returns its end.
    pub(crate) fn tail(&self, id: &ContainerId, lines: usize, bytes: usize) -> Option<String> {
        let shared = self.instances(&id.pod, &id.container)?;
        let instances = shared.lock();
        let log = instances.get(&id.instance)?;
        let mut tail = VecDeque::new();
        let mut left = bytes;
        for line in log.lines.iter().rev().take(lines) {
            let text = &line.text;
            if text.len() > left {
                if tail.is_empty() {
                    tail.push_front(text.slice(text.len() - left..));
                }
                break;
            }
            left -= text.len();
            tail.push_front(text.clone());
        }
        drop(instances);
        let tail = tail.into_iter().collect::<Vec<_>>().concat();
        Some(String::from_utf8_lossy(&tail).into_owned()).filter(|tail| !tail.is_empty())
    }

    /// Records that a pod exists in the API.
    pub(crate) fn pod_exists(&self, pod: &Uid) {
        self.pods.lock().insert(pod.clone());
    }

    /// Removes the logs of a deleted pod. Later output is removed with the sandbox.
    pub(crate) fn pod_deleted(&self, pod: &Uid) {
        self.pods.lock().remove(pod);
        self.awaiting.lock().remove(pod);
        self.remove(pod);
    }

    /// Records that a pod's sandbox is gone. The logs of a terminated pod stay readable until the
    /// pod is deleted.
    pub(crate) fn sandbox_removed(&self, pod: &Uid) {
        if let Some(recorder) = self.recorder() {
            recorder.remove_pod(pod);
        }
        if !self.pods.lock().contains(pod) {
            self.remove(pod);
        }
    }

    /// Removes the logs of unknown pods, once the node has listed all pods.
    pub(crate) fn synced(&self) {
        let pods = self.pods.lock();
        let gone: BTreeSet<Uid> = self
            .containers
            .lock()
            .keys()
            .map(|(pod, _)| pod)
            .filter(|pod| !pods.contains(*pod))
            .cloned()
            .collect();
        drop(pods);
        for pod in &gone {
            self.remove(pod);
        }
    }

    /// Removes a pod's logs. Deleting a directory may take milliseconds and all node agents wait
    /// for this call, so a background task deletes them in order. The next process removes any
    /// leftovers in `synced`.
    fn remove(&self, pod: &Uid) {
        let mut containers = self.containers.lock();
        let own: Vec<(Uid, String)> = containers
            .range((pod.clone(), String::new())..)
            .map(|(key, _)| key)
            .take_while(|(uid, _)| uid == pod)
            .cloned()
            .collect();
        for key in &own {
            containers.remove(key);
        }
        drop(containers);
        self.open.lock().retain(|(id, _)| id.pod != *pod);
        let Some(directory) = self.directory.get() else {
            return;
        };
        let mut gone = self.gone.lock();
        gone.push_back(directory.join(pod.as_str()));
        if gone.len() > 1 {
            // A task is already running, and will remove this directory too.
            return;
        }
        drop(gone);
        let gone = Arc::clone(&self.gone);
        let remove = move || remove_all(&gone);
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }

    fn instances(&self, pod: &Uid, container: &str) -> Option<Shared> {
        self.containers
            .lock()
            .get(&(pod.clone(), container.to_owned()))
            .cloned()
    }
}

fn report_removal(removed: std::io::Result<()>) {
    if let Some(error) = removed
        .err()
        .filter(|error| error.kind() != std::io::ErrorKind::NotFound)
    {
        tracing::warn!(%error, "an old log of a container is not removed, and keeps its space");
    }
}

/// Removes queued directories until none are left.
fn remove_all(gone: &Mutex<VecDeque<PathBuf>>) {
    let mut next = gone.lock().front().cloned();
    while let Some(directory) = next {
        report_removal(coracle_disk::directories::remove_dir(&directory));
        // Pop and peek under one lock, or a caller in between would start a second task.
        let mut left = gone.lock();
        left.pop_front();
        next = left.front().cloned();
    }
}

impl Default for InstanceLog {
    fn default() -> Self {
        Self {
            lines: VecDeque::new(),
            bytes: 0,
            first: 0,
            output_bytes: 0,
            losses: 0,
            unread: None,
            followers: Vec::new(),
            unfinished: BTreeMap::new(),
            terminated: false,
            failed: false,
            fuel: None,
            saved: None,
            written: 0,
            has_warned: false,
            is_batching: false,
            changes: watch::channel((0, false)).0,
        }
    }
}

impl InstanceLog {
    fn append(&mut self, stream: LogStream, bytes: &[u8], at: Timestamp) {
        let (mut began, mut written) = self
            .unfinished
            .remove(&(stream as u8))
            .unwrap_or((at, Vec::new()));
        // The buffered part has no newline, so search only the new bytes.
        let mut from = written.len();
        written.extend_from_slice(bytes);
        // The lines share one buffer, because a single write may contain tens of thousands.
        let mut rest = Bytes::from(written);
        while !rest.is_empty() {
            let new = &rest[from..rest.len().min(LINE_BYTES_MAX)];
            let end = new
                .iter()
                .position(|byte| *byte == b'\n')
                .map(|newline| from + newline + 1);
            let is_long = rest.len() > LINE_BYTES_MAX;
            let Some(length) = end.or(is_long.then_some(LINE_BYTES_MAX)) else {
                self.unfinished.insert(stream as u8, (began, rest.into()));
                break;
            };
            self.push(Line {
                at: began,
                stream,
                text: rest.split_to(length),
            });
            from = 0;
            // The parts of a split line all keep the time at which the line began.
            if end.is_some() {
                began = at;
            }
        }
        // Output can arrive after the container's exit, and no second exit will follow to finish it.
        if self.terminated {
            self.finish_lines();
        }
    }

    fn end(&mut self, failed: bool) {
        self.finish_lines();
        self.terminated = true;
        self.failed = failed;
    }

    /// Flushes the incomplete lines, because no more output will follow.
    fn finish_lines(&mut self) {
        for (stream, (at, line)) in std::mem::take(&mut self.unfinished) {
            let stream = if stream == LogStream::Stdout as u8 {
                LogStream::Stdout
            } else {
                LogStream::Stderr
            };
            self.push(Line {
                at,
                stream,
                text: line.into(),
            });
        }
    }

    fn push(&mut self, line: Line) {
        if let Some(unread) = &self.unread {
            unread.push(line.stream, &line.text);
        }
        self.output_bytes += line.text.len() as u64;
        self.bytes += HEAD_BYTES + line.text.len();
        self.lines.push_back(line);
        while self.bytes > INSTANCE_BYTES_MAX {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let oldest = self.lines.pop_front().expect("the log has lines");
        self.bytes -= HEAD_BYTES + oldest.text.len();
        for follower in self.followers.iter().filter_map(Weak::upgrade) {
            follower.lock().offer(self.first, &oldest);
        }
        self.first += 1;
    }

    /// Returns the total number of lines, including dropped ones.
    fn count(&self) -> u64 {
        self.first + self.lines.len() as u64
    }

    fn notify(&self) {
        self.changes.send_replace((self.count(), self.terminated));
    }
}

/// Returns the terminated instances that can be dropped: all but the last five and the first that
/// failed.
fn forgettable(instances: &Instances) -> Vec<u32> {
    let terminated: Vec<u32> = instances
        .iter()
        .filter(|(_, log)| log.terminated)
        .map(|(instance, _)| *instance)
        .collect();
    let first_failed = instances
        .iter()
        .find(|(_, log)| log.failed)
        .map(|(instance, _)| *instance);
    let surplus = terminated.len().saturating_sub(TERMINATED_INSTANCES_MAX);
    terminated
        .into_iter()
        .take(surplus)
        .filter(|instance| Some(*instance) != first_failed)
        .collect()
}

/// The store that writers and readers share.
pub type SharedLogs = Arc<LogStore>;

#[cfg(test)]
mod tests;
