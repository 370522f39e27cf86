//! Container output: followed from Docker's own log and given to the host, each line once.
//!
//! Docker's log has a timestamp for each piece. After a restart of the Engine or this process, the
//! reader resumes slightly before the last stored piece and skips duplicates. It does the same
//! after a container's exit, because an Engine may disconnect a follower before the last lines
//! (seen with 20.10).

use std::sync::Arc;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::query_parameters::LogsOptionsBuilder;
use coracle_base::Timestamp;
use coracle_runtime::{ContainerId, LogStream};
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::engine::{is_conflict, is_missing, pause};
use crate::shared::{Shared, State, Tracked};

mod terminal;

/// The silence after which the reader checks for missed output: after recent output, and at most.
/// An Engine that rotates its log under load may lose its follower for ever (seen with 20.10).
const SILENCE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(1));
/// How much later than its time a piece of one output may come into Docker's log, compared with the
/// other output.
const DISORDER: Duration = Duration::from_secs(2);
/// How often the log of a container that has ended is asked for in vain.
const FAILURES_MAX: u32 = 5;
/// The prefix of Docker's own errors in a terminal's log.
const ENGINE_ERROR: &[u8] = b"Error grabbing logs: ";

/// Follows a container's output until it has ended and everything was read. `drained` is told then.
pub(crate) fn follow(shared: &Arc<Shared>, id: ContainerId) {
    let Some(tracked) = shared.container(&id) else {
        return;
    };
    tracked.reading.send_replace(false);
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        let heard = [LogStream::Stdout, LogStream::Stderr]
            .map(|output| shared.host.logged_until(&id, output));
        let mut reader = Reader::new(heard, tracked.tty);
        let mut follows = true;
        loop {
            match reader.read(&shared, &id, &tracked, follows).await {
                Left::Something => pause().await,
                Left::Rest => follows = false,
                Left::Nothing => break,
            }
        }
        tracked.reading.send_replace(true);
    });
}

/// The output that remains when Docker's stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Left {
    /// Future output, or output that the reader failed to get.
    Something,
    /// The output that the follower missed before the container ended.
    Rest,
    Nothing,
}

#[derive(Debug)]
struct Reader {
    /// The positions in standard output and standard error. Docker reads them concurrently, so only
    /// the pieces of one stream are ordered.
    heard: [Heard; 2],
    /// Its output is a terminal's.
    tty: bool,
    /// How often the log could not be read since something came.
    failures: u32,
}

/// The host's position in one output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Heard {
    /// When the last piece was written.
    until: Option<Timestamp>,
    /// The number of stored pieces with exactly that time; `None`: presumably all.
    at_until: Option<usize>,
    /// The last piece is not the end of its line. The rest of the same line has the same time,
    /// however late it comes.
    in_line: bool,
}

impl Heard {
    fn hear(&mut self, at: Timestamp, text: &[u8]) {
        if self.until == Some(at) {
            self.at_until = self.at_until.map(|count| count + 1);
        } else {
            self.until = Some(at);
            self.at_until = Some(1);
        }
        self.in_line = !text.ends_with(b"\n");
    }

    /// Whether a piece was heard before. It is asked once for each piece from the beginning on.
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
    /// A reader for a host that has everything until then: of standard output, and of standard
    /// error.
    fn new(until: [Option<Timestamp>; 2], tty: bool) -> Self {
        Self {
            heard: until.map(|until| Heard {
                until,
                ..Heard::default()
            }),
            tty,
            failures: 0,
        }
    }

    /// Reads as long as Docker gives something. A following reader waits for future output.
    async fn read(
        &mut self,
        shared: &Arc<Shared>,
        id: &ContainerId,
        tracked: &Tracked,
        follows: bool,
    ) -> Left {
        let client = shared.engine.connected().await;
        let docker = tracked.docker.as_str();
        let since = self.since();
        let mut stream = if self.tty {
            let pieces = terminal::pieces(&shared.options.socket, docker, since, follows);
            pieces
                .map_ok(|message| LogOutput::Console { message })
                .boxed()
        } else {
            let options = LogsOptionsBuilder::new()
                .follow(follows)
                .stdout(true)
                .stderr(true)
                .timestamps(true);
            client
                .logs(docker, Some(options.since(since).build()))
                .boxed()
        };
        // Skip as many recent pieces as the host already has.
        let mut told = self.heard;
        // Only a container with much output rotates its log.
        let mut patience = SILENCE.1;
        loop {
            let Ok(next) = tokio::time::timeout(patience, stream.next()).await else {
                if !follows || self.is_behind(&client, docker).await {
                    return Left::Something;
                }
                patience = (patience * 2).min(SILENCE.1);
                continue;
            };
            patience = SILENCE.0;
            // Unframed data is the Engine's own message, or a frame that the connection's end cut
            // off.
            if let Some(Ok(LogOutput::Console { message })) = &next
                && (!self.tty || message.starts_with(ENGINE_ERROR))
            {
                if !self.tty && stamped(message).0.is_some() {
                    // After a start the Engine may not have said in time that this is a terminal.
                    self.tty = true;
                    return Left::Something;
                }
                tracing::debug!(container = %id, message = %String::from_utf8_lossy(message), "a log breaks off");
                return self.failed(shared, id, None);
            }
            let (output, message) = match next {
                Some(Ok(LogOutput::StdErr { message })) => (LogStream::Stderr, message),
                Some(Ok(LogOutput::StdOut { message } | LogOutput::Console { message })) => {
                    (LogStream::Stdout, message)
                }
                Some(Ok(LogOutput::StdIn { .. })) => continue,
                Some(Err(error)) => return self.failed(shared, id, Some(&error)),
                None if !follows => return Left::Nothing,
                // The end of the log is that of the container, unless it is the Engine's own.
                None => {
                    return if is_running(&client, docker).await {
                        Left::Something
                    } else {
                        Left::Rest
                    };
                }
            };
            let (at, text) = stamped(&message);
            let Some(at) = at else {
                shared.host.log(id, output, text);
                continue;
            };
            if !told[output as usize].skips(at) {
                self.failures = 0;
                let heard = &mut self.heard[output as usize];
                // The driver `local` of Engine 20.10 drops the line end from the last piece of a
                // long line.
                let is_last = !self.tty && heard.in_line && text.len() < terminal::PIECE_BYTES;
                let mended = (is_last && !text.ends_with(b"\n")).then(|| [text, b"\n"].concat());
                let text = mended.as_deref().unwrap_or(text);
                heard.hear(at, text);
                shared.host.log_at(id, output, at, text);
            }
        }
    }

    /// From which second on Docker has something that was not heard.
    fn since(&self) -> i32 {
        let last = self
            .heard
            .iter()
            .filter_map(|heard| heard.until)
            .max()
            .map(|last| last - DISORDER);
        let open = self
            .heard
            .iter()
            .filter(|heard| heard.in_line)
            .filter_map(|heard| heard.until);
        let since = last.into_iter().chain(open).min();
        since.map_or(0, |since| {
            i32::try_from(since.as_secs().max(0)).unwrap_or(i32::MAX)
        })
    }

    /// Whether Docker's log ends with something that was not heard.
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
        let until = self.heard[output as usize].until;
        stamped(&last.into_bytes())
            .0
            .is_some_and(|at| until.is_none_or(|until| at > until))
    }

    /// Handles a failed read. The log of an ended container gets a few more attempts.
    fn failed(&mut self, shared: &Shared, id: &ContainerId, error: Option<&Error>) -> Left {
        self.failures += 1;
        let is_gone = error.is_some_and(|error| is_missing(error) || is_conflict(error));
        match shared.container(id) {
            Some(tracked) if !is_gone && !matches!(tracked.state, State::Ended(_)) => {
                Left::Something
            }
            Some(_) if !is_gone && self.failures < FAILURES_MAX => Left::Something,
            _ => Left::Nothing,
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
        Err(error) => !is_missing(&error),
    }
}

/// A piece without its time, and the time.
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
