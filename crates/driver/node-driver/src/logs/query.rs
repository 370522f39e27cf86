//! Reading a log: which instance, which lines, and whether to follow.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use coracle_api::Uid;
use coracle_apiserver::LogOptions;
use coracle_base::{Now, Timestamp};
use coracle_os::watch;
use coracle_runtime::LogStream;
use parking_lot::Mutex;

use super::backlog::{Backlog, MissedLines};
use super::{InstanceLog, Instances, Line, LogStore, SharedLogs};

/// The most that a follower takes from its backlog at once, because that no longer counts there.
const BACKLOG_CHUNK_BYTES: usize = 64 << 10;

/// Which instance of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instance {
    /// The newest instance.
    Current,
    /// The instance before the newest.
    Previous,
    /// The first instance that failed.
    FirstFailed,
    /// The nth most recently terminated instance, counting from 1.
    Terminated(usize),
}

/// The `instance` parameter of a log request does not select an instance.
#[derive(Debug, thiserror::Error)]
#[error("instance {0:?} is not \"first\" or a number from 1 to {max}", max = super::TERMINATED_INSTANCES_MAX)]
pub struct InvalidInstance(String);

/// A selection of log lines.
#[derive(Clone, Debug)]
pub struct LogQuery {
    pub(crate) pod: Uid,
    pub(crate) container: String,
    pub instance: Instance,
    pub(crate) options: LogOptions,
}

/// A log that is being read.
#[derive(Debug)]
pub struct Reader {
    logs: SharedLogs,
    query: LogQuery,
    number: u32,
    changes: watch::Receiver<(u64, bool)>,
    backlog: Arc<Mutex<Backlog>>,
    /// Whether the output so far ends in the middle of a line, in which case the next part gets no
    /// timestamp.
    in_line: bool,
    since: Option<Timestamp>,
    left: Option<u64>,
    done: bool,
    /// Takes the place of the log's lines for the client that a pod awaits.
    queue: Option<super::unread::QueueReader>,
    output_bytes: u64,
    /// The losses that precede what it reads.
    losses: u64,
}

impl LogQuery {
    /// Builds the query for a request.
    pub fn new(pod: &Uid, container: &str, options: LogOptions) -> Result<Self, InvalidInstance> {
        let instance = match options.instance.as_deref() {
            None if options.previous => Instance::Previous,
            None => Instance::Current,
            Some("first") => Instance::FirstFailed,
            Some(number) => match number.parse() {
                Ok(number @ 1..=super::TERMINATED_INSTANCES_MAX) => Instance::Terminated(number),
                _ => return Err(InvalidInstance(number.to_owned())),
            },
        };
        Ok(Self {
            pod: pod.clone(),
            container: container.to_owned(),
            instance,
            options,
        })
    }
}

impl LogStore {
    /// Starts reading a log. Returns `None` if there is no such instance.
    pub fn read(logs: &SharedLogs, query: LogQuery, now: Now) -> Option<Reader> {
        let shared = logs.instances(&query.pod, &query.container)?;
        let mut instances = shared.lock();
        let number = select(&instances, query.instance)?;
        let log = instances.get_mut(&number)?;
        let since = query.options.since_time.or_else(|| {
            let seconds = query.options.since_seconds?;
            Some(now.wall - std::time::Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
        });
        let next = first_line(log, &query, since);
        let changes = log.changes.subscribe();
        let left = query.options.limit_bytes;
        let output_bytes = log.output_bytes;
        let awaited = log.unread.as_ref().zip(whole_stream(&query.options));
        let queue = awaited.and_then(|(unread, stream)| unread.claim(stream));
        let losses = if queue.is_some() { 0 } else { log.losses };
        let backlog = Backlog::new(next, Arc::clone(&logs.backlog_bytes));
        let backlog = Arc::new(Mutex::new(backlog));
        if query.options.follow && queue.is_none() {
            log.followers.retain(|it| it.strong_count() > 0);
            log.followers.push(Arc::downgrade(&backlog));
        }
        drop(instances);
        let logs = SharedLogs::clone(logs);
        Some(Reader {
            logs,
            query,
            number,
            changes,
            backlog,
            in_line: false,
            since,
            left,
            done: false,
            queue,
            output_bytes,
            losses,
        })
    }
}

/// Returns the stream that a request follows in full and as it was written, if there is one.
fn whole_stream(options: &LogOptions) -> Option<LogStream> {
    let is_whole = options.follow
        && !options.timestamps
        && options.tail_lines.is_none()
        && options.limit_bytes.is_none()
        && options.since_time.is_none()
        && options.since_seconds.is_none();
    match options.stream.as_deref().filter(|_| is_whole)? {
        "Stdout" => Some(LogStream::Stdout),
        "Stderr" => Some(LogStream::Stderr),
        _ => None,
    }
}

fn select(instances: &Instances, instance: Instance) -> Option<u32> {
    let terminated = || {
        instances
            .iter()
            .rev()
            .filter(|(_, log)| log.terminated)
            .map(|(number, _)| *number)
    };
    match instance {
        Instance::Current => instances.keys().next_back().copied(),
        Instance::Previous => instances.keys().rev().nth(1).copied(),
        Instance::FirstFailed => instances
            .iter()
            .find(|(_, log)| log.failed)
            .map(|(number, _)| *number),
        Instance::Terminated(number) => terminated().nth(number - 1),
    }
}

/// Returns the number of the first line to send. `tailLines` counts only the selected lines.
fn first_line(log: &InstanceLog, query: &LogQuery, since: Option<Timestamp>) -> u64 {
    let Some(tail) = query.options.tail_lines else {
        return log.first;
    };
    let matching = log
        .lines
        .iter()
        .enumerate()
        .rev()
        .filter(|(_, line)| matches_query(query, since, line.stream, line.at));
    if tail == 0 {
        return log.first + log.lines.len() as u64;
    }
    let from = matching
        .take(usize::try_from(tail).unwrap_or(usize::MAX))
        .last()
        .map_or(log.lines.len(), |(index, _)| index);
    log.first + from as u64
}

fn matches_query(
    query: &LogQuery,
    since: Option<Timestamp>,
    stream: LogStream,
    at: Timestamp,
) -> bool {
    let named = match query.options.stream.as_deref() {
        Some("Stdout") => stream == LogStream::Stdout,
        Some("Stderr") => stream == LogStream::Stderr,
        _ => true,
    };
    named && since.is_none_or(|since| at >= since)
}

impl Reader {
    /// Returns how many bytes the instance had written when the reading began, including those that
    /// the log has dropped. A restart of the process forgets the dropped ones.
    pub fn output_bytes(&self) -> u64 {
        self.output_bytes
    }

    /// Returns the next chunk, or `None` at the end. With `follow`, waits for more output until the
    /// container terminates.
    pub async fn next(&mut self) -> Option<Result<Bytes, MissedLines>> {
        loop {
            if self.done {
                return None;
            }
            // Check for termination before reading, so that the final lines are not missed.
            let (_, terminated) = *self.changes.borrow_and_update();
            let chunk = self.take();
            if !chunk.as_ref().is_ok_and(Bytes::is_empty) {
                self.done = chunk.is_err() || !self.query.options.follow || self.left == Some(0);
                return Some(chunk);
            }
            self.done = !self.query.options.follow || terminated || self.left == Some(0);
            if !self.done && self.changes.changed().await.is_err() {
                return None; // the pod and its log are gone
            }
        }
    }

    /// Takes output that is available now. It is empty only if there is none.
    fn take(&mut self) -> Result<Bytes, MissedLines> {
        if self.query.options.follow && self.has_lost_output() {
            return Err(MissedLines);
        }
        if let Some(queue) = &self.queue {
            return Ok(queue.take());
        }
        let mut out = BytesMut::new();
        // After a gap, the lines before it go out first, and the next call fails.
        if let Err(missed) = self.write_lines(&mut out)
            && out.is_empty()
        {
            return Err(missed);
        }
        if let Some(left) = &mut self.left {
            out.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
            *left -= out.len() as u64;
        }
        Ok(out.freeze())
    }

    fn has_lost_output(&self) -> bool {
        let shared = self.logs.instances(&self.query.pod, &self.query.container);
        let losses = shared.and_then(|shared| Some(shared.lock().get(&self.number)?.losses));
        losses.is_some_and(|losses| losses > self.losses)
    }

    fn write_lines(&mut self, out: &mut BytesMut) -> Result<(), MissedLines> {
        let shared = self.logs.instances(&self.query.pod, &self.query.container);
        let instances = shared.as_ref().map(|shared| shared.lock());
        let backlog = Arc::clone(&self.backlog);
        let mut backlog = backlog.lock();
        while let Some(line) = backlog.pop() {
            self.write(&line, out);
            if out.len() >= BACKLOG_CHUNK_BYTES {
                return Ok(());
            }
        }
        let log = instances.as_ref().and_then(|it| it.get(&self.number));
        // A deleted log has dropped all of its lines.
        let first = log.map_or_else(|| self.changes.borrow().0, |log| log.first);
        if self.query.options.follow && backlog.next() < first {
            return Err(MissedLines);
        }
        if let Some(log) = log {
            let read = backlog.next().saturating_sub(first) as usize;
            for line in log.lines.iter().skip(read) {
                self.write(line, out);
            }
            backlog.skip_to(log.count());
        }
        Ok(())
    }

    fn write(&mut self, line: &Line, out: &mut BytesMut) {
        if !matches_query(&self.query, self.since, line.stream, line.at) {
            return;
        }
        if self.query.options.timestamps && !self.in_line {
            out.put_slice(line.at.rfc3339_nano().as_bytes());
            out.put_u8(b' ');
        }
        out.put_slice(&line.text);
        self.in_line = !line.text.ends_with(b"\n");
    }
}
