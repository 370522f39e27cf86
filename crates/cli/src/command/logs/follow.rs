//! Follows the logs of several pods, across restarts of their containers and lost connections.
//!
//! To resume a log, it reads that log again and skips what it has printed. `sinceTime` would lose
//! lines, because their times are not in order. A node keeps at most 1 MiB of each log.

use anyhow::Result;
use coracle_api::json::items;
use coracle_base::Timestamp;
use tokio::task::JoinSet;

use super::together::{Instance, LOGS_MAX, Line, Selection, read};
use crate::connection::{Connection, RETRY, Refusal, encode};
use crate::terminal::{note, write};

/// How many terminated instances of a container have a log.
const KEPT_INSTANCES: i64 = 5;

/// Turns the lines of one log into output.
pub(crate) trait Format: Send + 'static {
    /// Returns the output for a line, which ends with a newline.
    fn line(&mut self, line: &str) -> String;

    /// Returns what has been held back when the log ends.
    fn finish(&mut self) -> String {
        String::new()
    }
}

/// Begins each line with its pod and container.
pub(super) struct Prefixed(String);

impl Prefixed {
    pub(super) fn boxed(instance: &Instance) -> Box<dyn Format> {
        Box::new(Self(instance.prefix()))
    }
}

impl Format for Prefixed {
    fn line(&mut self, line: &str) -> String {
        format!("{}{line}", self.0)
    }
}

/// Follows the log of every container as the pods come and go. Returns when stdout is closed.
pub(crate) async fn follow(
    connection: Connection,
    mut selection: Selection,
    format: fn(&Instance) -> Box<dyn Format>,
) {
    let mut watch = connection.watch(&selection.pods);
    let mut reading = JoinSet::<Follower>::new();
    let mut busy: Vec<Instance> = Vec::new();
    let mut idle: Vec<Follower> = Vec::new();
    let mut is_failing = false;
    let mut has_left_out = false;
    loop {
        tokio::select! {
            listed = watch.changed() => {
                if !is_failing && let Err(error) = &listed {
                    note(&format!("The pods cannot be listed; trying again: {error:#}"));
                }
                is_failing = listed.is_err();
            }
            Some(Ok(follower)) = reading.join_next() => {
                if !follower.has_reader {
                    return;
                }
                busy.retain(|it| !it.is_same_container(&follower.instance));
                idle.push(follower);
            }
        }
        if is_failing {
            continue;
        }
        // The followers that remain here have lost their pods.
        let mut earlier = std::mem::take(&mut idle);
        for instance in selection.instances(watch.objects()) {
            let is_same = |other: &Instance| other.is_same_container(&instance);
            if busy.iter().any(is_same) {
                continue;
            }
            let follower = match earlier.iter().position(|it| is_same(&it.instance)) {
                Some(index) => earlier.remove(index),
                None => Follower::new(&selection, &instance, format(&instance)),
            };
            if !instance.is_running && instance.restarts < follower.unfinished {
                idle.push(follower);
            } else if busy.len() < LOGS_MAX {
                busy.push(instance);
                reading.spawn(follower.run(connection.clone()));
            } else {
                idle.push(follower);
                if !std::mem::replace(&mut has_left_out, true) {
                    note(&format!("Following only {LOGS_MAX} logs at a time."));
                }
            }
        }
        // All lines of a later pod are new.
        selection.tail = None;
    }
}

/// Prints the logs of one container's instances.
struct Follower {
    selection: Selection,
    instance: Instance,
    format: Box<dyn Format>,
    /// The restart count of the first instance that may have more lines.
    unfinished: i64,
    printed: Position,
    has_started: bool,
    /// Set by a failure, until a line arrives again.
    is_interrupted: bool,
    /// Whether stdout is still open.
    has_reader: bool,
}

impl Follower {
    fn new(selection: &Selection, instance: &Instance, format: Box<dyn Format>) -> Self {
        Self {
            selection: selection.clone(),
            instance: instance.clone(),
            format,
            unfinished: instance.restarts,
            printed: Position::default(),
            has_started: false,
            is_interrupted: false,
            has_reader: true,
        }
    }

    /// Prints new lines until the log ends or fails.
    async fn run(mut self, connection: Connection) -> Self {
        if let Err(error) = self.print_new(&connection).await
            && !std::mem::replace(&mut self.is_interrupted, true)
        {
            note(&format!(
                "The log of pod {} is interrupted; trying again: {error:#}",
                self.instance.pod
            ));
        }
        if self.has_reader {
            tokio::time::sleep(RETRY).await;
        }
        self
    }

    async fn print_new(&mut self, connection: &Connection) -> Result<()> {
        // After a lost connection, the watch may not know of a restart yet.
        if std::mem::replace(&mut self.has_started, true) && !self.refresh(connection).await? {
            return Ok(());
        }
        self.skip_to_tail(connection).await?;
        let terminated = self.instance.restarts + i64::from(!self.instance.is_running);
        let missed = (terminated - self.unfinished).min(KEPT_INSTANCES);
        for age in (1..=missed).rev() {
            match self.print(connection, &format!("&instance={age}")).await {
                // An instance that could not start has no log.
                Err(error)
                    if matches!(
                        error.downcast_ref::<Refusal>(),
                        Some(Refusal { code: 400, .. })
                    ) => {}
                outcome => outcome?,
            }
        }
        // A running instance stays unfinished, because a member that stops ends the stream too.
        self.print(connection, "&follow=true").await?;
        self.unfinished = terminated;
        Ok(())
    }

    /// Reads the container's status. Returns `false` if its pod is gone.
    async fn refresh(&mut self, connection: &Connection) -> Result<bool> {
        let name = encode(&format!("metadata.name={}", self.instance.pod));
        let path = format!("{}&fieldSelector={name}", self.selection.pods);
        let list = connection.get(&path).await?;
        let mut instances = self.selection.instances(items(&list, "items")).into_iter();
        let Some(instance) = instances.find(|it| it.is_same_container(&self.instance)) else {
            return Ok(false);
        };
        self.instance = instance;
        Ok(true)
    }

    /// Counts the lines before the tail as printed. `tailLines` would leave the position unknown.
    async fn skip_to_tail(&mut self, connection: &Connection) -> Result<()> {
        let Some(tail) = self.selection.tail else {
            return Ok(());
        };
        let mut times = Vec::new();
        let mut take = |line: Line| {
            times.push(line.time);
            true
        };
        read(connection, &self.instance, "", &mut take).await?;
        times.truncate(times.len().saturating_sub(tail as usize));
        for time in times {
            self.printed.advance(time);
        }
        self.selection.tail = None;
        Ok(())
    }

    async fn print(&mut self, connection: &Connection, parameters: &str) -> Result<()> {
        let pod = &self.instance.pod;
        let mut position = Position::default();
        let mut take = |line: Line| {
            position.advance(line.time);
            let was_interrupted = std::mem::take(&mut self.is_interrupted);
            if position <= self.printed {
                return true;
            }
            if was_interrupted && self.printed.latest.is_some() {
                note(&format!(
                    "The log of pod {pod} may have dropped lines in the meantime."
                ));
            }
            self.printed = position;
            let output = self.format.line(&self.selection.show(&line));
            self.has_reader &= write(output.as_bytes());
            self.has_reader
        };
        read(connection, &self.instance, parameters, &mut take).await?;
        self.has_reader &= write(self.format.finish().as_bytes());
        Ok(())
    }
}

/// A place in a container's logs. It grows with each line, and stays valid when a log drops its
/// oldest lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    latest: Option<Timestamp>,
    /// The number of lines since the first one that had this time.
    lines: u64,
}

impl Position {
    fn advance(&mut self, time: Option<Timestamp>) {
        if time > self.latest {
            *self = Self {
                latest: time,
                lines: 0,
            };
        }
        self.lines += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn after(seconds: &[u64]) -> Position {
        let mut position = Position::default();
        for second in seconds {
            position.advance(Some(Timestamp::EPOCH + Duration::from_secs(*second)));
        }
        position
    }

    #[test]
    fn a_position_grows_with_lines_of_any_time_and_outlasts_dropped_lines() {
        let log = [1, 3, 3, 2, 3, 4];
        for length in 0..log.len() {
            assert!(after(&log[..length]) < after(&log[..=length]));
        }
        assert_eq!(after(&log[1..4]), after(&log[..4]));
    }
}
