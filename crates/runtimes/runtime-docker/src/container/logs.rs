//! Follows a container's output in Docker's log, and passes each line to the host exactly once.
//!
//! Docker's log has a timestamp for each chunk. After a restart of the Engine or of this process,
//! the reader resumes slightly before the last stored chunk and skips duplicates. It does the same
//! after a container exits, because the Engine may disconnect a follower before the last lines
//! (seen with 20.10).

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bollard::ClientVersion;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::query_parameters::LogsOptionsBuilder;
use coracle_base::Timestamp;
use coracle_runtime::{ContainerId, LogStream};
use futures_util::StreamExt as _;

use self::replay::Replay;
use self::rotation::Rotation;
use crate::engine::{is_conflict, is_missing, pause};
use crate::shared::{Shared, State, Tracked};

mod chunks;
mod replay;
pub(crate) mod rotation;

/// The initial and maximum idle time before the reader checks for missed output. An Engine that
/// rotates its log under load may permanently lose its follower (seen with 20.10).
const IDLE_TIMEOUT: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(1));
/// How far out of order the chunks of stdout and stderr may be in Docker's log, relative to each
/// other.
const REORDER_WINDOW: Duration = Duration::from_secs(2);
/// The maximum number of failed attempts to read the log of an exited container.
const FAILURES_MAX: u32 = 5;
/// The API of Docker Engine 20.10.
const DOCKER_20_10: ClientVersion = ClientVersion {
    major_version: 1,
    minor_version: 41,
};
/// The prefix of Docker's own errors in a terminal's log.
const ENGINE_ERROR: &[u8] = b"Error grabbing logs: ";

/// Follows a container's output until it has exited and everything has been read, and then signals
/// `reading`.
pub(crate) fn follow(shared: &Arc<Shared>, id: ContainerId) {
    let Some(tracked) = shared.container(&id) else {
        return;
    };
    tracked.reading.send_replace(false);
    let shared = Arc::clone(shared);
    coracle_os::task::spawn(async move {
        let cursors = [LogStream::Stdout, LogStream::Stderr]
            .map(|output| shared.host.logged_until(&id, output));
        let file_bytes = tracked.log_file_bytes.unwrap_or(rotation::FILE_BYTES);
        let mut reader = Reader::new(cursors, tracked.tty, file_bytes);
        let mut follows = true;
        loop {
            match reader.read(&shared, &id, &tracked, follows).await {
                Remaining::More => pause().await,
                Remaining::Suspect => {
                    // Whatever this leaves out, the next request finds.
                    reader.read(&shared, &id, &tracked, false).await;
                }
                Remaining::Rest => follows = false,
                Remaining::Nothing => break,
            }
        }
        reader.report_loss(&shared, &id, &tracked).await;
        tracked.reading.send_replace(true);
    });
}

/// The output that remains when Docker's stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remaining {
    /// There is future output, or output that the reader failed to get.
    More,
    /// The next chunk cannot be trusted to a request that follows the log.
    Suspect,
    /// The container has exited, but the follower may have missed its last output.
    Rest,
    Nothing,
}

#[derive(Debug)]
struct Reader {
    /// The positions in stdout and stderr. Docker reads them concurrently, so chunks are only
    /// ordered within one stream.
    cursors: [Cursor; 2],
    /// Whether the container has a terminal.
    tty: bool,
    /// The number of failed reads since output last arrived.
    failures: u32,
    rotation: Rotation,
    replays: [Replay; 2],
}

/// How much of one stream the host has received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cursor {
    /// The timestamp of the last chunk.
    until: Option<Timestamp>,
    /// The number of stored chunks with exactly that timestamp. `None` assumes that all of them are
    /// stored.
    at_until: Option<usize>,
    /// Whether the last chunk left its line unfinished. The rest of the line has the same
    /// timestamp, however late it arrives.
    in_line: bool,
    /// Whether the last chunk ended a long line without a newline. Either the `local` driver of
    /// Engine 20.10 has dropped that, or the output ends there, so only a further chunk tells.
    may_lack_newline: bool,
}

impl Cursor {
    fn advance(&mut self, at: Timestamp, text: &[u8]) {
        if self.until == Some(at) {
            self.at_until = self.at_until.map(|count| count + 1);
        } else {
            self.until = Some(at);
            self.at_until = Some(1);
        }
        self.in_line = !text.ends_with(b"\n");
    }

    /// Returns whether the stream has gone back to an earlier chunk. After a rotation, Docker 20.10
    /// may send the start of the new file twice. A new chunk is earlier than the last one only if
    /// the clock was set back, and then that one lies in the future.
    fn is_repeated(&self, at: Timestamp) -> bool {
        let now = || Timestamp::from(SystemTime::now());
        self.until.is_some_and(|until| at < until && until <= now())
    }

    /// Returns whether a chunk has already been received. Call this once for each chunk, in order.
    fn skips(&mut self, at: Timestamp) -> bool {
        let Some(until) = self.until else {
            return false;
        };
        if at != until {
            return at < until;
        }
        match &mut self.at_until {
            None => true,
            Some(0) => false,
            Some(left) => {
                *left -= 1;
                true
            }
        }
    }
}

impl Reader {
    /// Creates a reader for a host that already has stdout and stderr up to the given times.
    fn new(until: [Option<Timestamp>; 2], tty: bool, file_bytes: u64) -> Self {
        Self {
            rotation: Rotation::new(file_bytes, until.into_iter().max().flatten()),
            cursors: until.map(|until| Cursor {
                until,
                ..Cursor::default()
            }),
            tty,
            failures: 0,
            replays: Default::default(),
        }
    }

    /// Reads until Docker's stream ends. If `follows` is set, this includes future output.
    async fn read(
        &mut self,
        shared: &Arc<Shared>,
        id: &ContainerId,
        tracked: &Tracked,
        follows: bool,
    ) -> Remaining {
        let client = shared.engine.connected().await;
        let docker = tracked.docker.as_str();
        let socket = &shared.options.socket;
        let mut stream = chunks::request(socket, docker, self.since(), follows, self.tty).boxed();
        let is_old_docker = client.client_version() <= DOCKER_20_10 && !shared.engine.is_podman();
        // Work on a copy, which counts down the chunks that the host already has.
        let mut delivered = self.cursors;
        // Start with the long timeout, because only a container with a lot of output rotates its
        // log.
        let mut idle_timeout = IDLE_TIMEOUT.1;
        loop {
            let Ok(next) = tokio::time::timeout(idle_timeout, stream.next()).await else {
                self.report_loss(shared, id, tracked).await;
                if !follows || self.is_behind(&client, docker).await {
                    return Remaining::More;
                }
                idle_timeout = (idle_timeout * 2).min(IDLE_TIMEOUT.1);
                continue;
            };
            idle_timeout = IDLE_TIMEOUT.0;
            // Unframed data is either the Engine's own message or a frame truncated by a closed
            // connection.
            if let Some(Ok(LogOutput::Console { message })) = &next
                && (!self.tty || message.starts_with(ENGINE_ERROR))
            {
                if !self.tty && stamped(message).0.is_some() {
                    // At startup, the Engine may not have reported in time that this is a terminal.
                    self.tty = true;
                    return Remaining::More;
                }
                tracing::debug!(container = %id, message = %String::from_utf8_lossy(message), "a log stream was interrupted");
                return self.failed(shared, id, None);
            }
            let (output, message) = match next {
                Some(Ok(LogOutput::StdErr { message })) => (LogStream::Stderr, message),
                Some(Ok(LogOutput::StdOut { message } | LogOutput::Console { message })) => {
                    (LogStream::Stdout, message)
                }
                Some(Ok(LogOutput::StdIn { .. })) => continue,
                Some(Err(error)) => return self.failed(shared, id, Some(&error)),
                None if !follows => return Remaining::Nothing,
                // The stream ends when the container exits, but also when the Engine stops.
                None => {
                    return if is_running(&client, docker).await {
                        Remaining::More
                    } else {
                        Remaining::Rest
                    };
                }
            };
            tracked.reading.send_replace(false);
            let (at, text) = stamped(&message);
            let Some(at) = at else {
                shared.host.log(id, output, text);
                continue;
            };
            if !delivered[output as usize].skips(at) {
                let cursor = &mut self.cursors[output as usize];
                if cursor.is_repeated(at) {
                    delivered[output as usize] = *cursor;
                    delivered[output as usize].skips(at);
                    continue;
                }
                if is_old_docker
                    && self.replays[output as usize].is_suspect(at, text)
                    && follows
                    && self.rotation.is_past_start
                {
                    return Remaining::Suspect;
                }
                self.failures = 0;
                if let Some(until) = cursor.until.filter(|_| cursor.may_lack_newline) {
                    shared.host.log_at(id, output, until, b"\n");
                }
                // Podman's chunks have any length.
                let is_local = !self.tty && !shared.engine.is_podman();
                let is_last = is_local && cursor.in_line && text.len() < chunks::CHUNK_BYTES;
                cursor.may_lack_newline = is_last && !text.ends_with(b"\n");
                cursor.advance(at, text);
                shared.host.log_at(id, output, at, text);
                if self.rotation.advance(at, text) {
                    self.report_loss(shared, id, tracked).await;
                }
            }
        }
    }

    /// Tells the host if Docker may have deleted output before it was read.
    async fn report_loss(&mut self, shared: &Shared, id: &ContainerId, tracked: &Tracked) {
        // Podman empties its only file, so its oldest chunk proves nothing.
        if shared.engine.is_podman() {
            return;
        }
        let socket = &shared.options.socket;
        if let Some(before) = self.rotation.check(socket, &tracked.docker, self.tty).await {
            shared.host.log_lost(id, before);
        }
    }

    /// Returns the Unix time in seconds from which Docker may have output that the host lacks.
    fn since(&self) -> i32 {
        let last = self
            .cursors
            .iter()
            .filter_map(|cursor| cursor.until)
            .max()
            .map(|last| last - REORDER_WINDOW);
        let open = self
            .cursors
            .iter()
            .filter(|cursor| cursor.in_line)
            .filter_map(|cursor| cursor.until);
        let since = last.into_iter().chain(open).min();
        since.map_or(0, |since| {
            i32::try_from(since.as_secs().max(0)).unwrap_or(i32::MAX)
        })
    }

    /// Returns whether the last entry in Docker's log has not been received.
    async fn is_behind(&self, client: &bollard::Docker, docker: &str) -> bool {
        let options = LogsOptionsBuilder::new()
            .stdout(true)
            .stderr(true)
            .timestamps(true)
            .tail("1")
            .build();
        let last = std::pin::pin!(client.logs(docker, Some(options)))
            .next()
            .await;
        let Some(Ok(last)) = last else { return false };
        let output = if matches!(last, LogOutput::StdErr { .. }) {
            LogStream::Stderr
        } else {
            LogStream::Stdout
        };
        let until = self.cursors[output as usize].until;
        stamped(&last.into_bytes())
            .0
            .is_some_and(|at| until.is_none_or(|until| at > until))
    }

    /// Handles a failed read. The log of an exited container gets only a few more attempts.
    fn failed(&mut self, shared: &Shared, id: &ContainerId, error: Option<&Error>) -> Remaining {
        self.failures += 1;
        let is_gone = error.is_some_and(|error| is_missing(error) || is_conflict(error));
        match shared.container(id) {
            Some(tracked) if !is_gone && !matches!(tracked.state, State::Exited(_)) => {
                Remaining::More
            }
            Some(_) if !is_gone && self.failures < FAILURES_MAX => Remaining::More,
            _ => Remaining::Nothing,
        }
    }
}

async fn is_running(client: &bollard::Docker, docker: &str) -> bool {
    let found = client
        .inspect_container(
            docker,
            None::<bollard::query_parameters::InspectContainerOptions>,
        )
        .await;
    match found {
        Ok(found) => found.state.and_then(|state| state.running) == Some(true),
        // If in doubt, assume that it is running, so that the reader tries again.
        Err(error) => !is_missing(&error),
    }
}

/// Splits a chunk into its timestamp and its text.
fn stamped(bytes: &[u8]) -> (Option<Timestamp>, &[u8]) {
    let Some(space) = bytes.iter().position(|byte| *byte == b' ') else {
        return (None, bytes);
    };
    let at = std::str::from_utf8(&bytes[..space])
        .ok()
        .and_then(|text| Timestamp::parse(text).ok());
    match at {
        Some(at) => (Some(at), &bytes[space + 1..]),
        None => (None, bytes),
    }
}

#[cfg(test)]
mod tests;
