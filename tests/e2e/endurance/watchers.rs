//! Clients that watch: each goes from member to member, and must be told of every write once, in
//! order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use http_body_util::BodyExt as _;
use serde_json::Value;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

use super::shared::{Phase, Shared};
use super::writers::collection;

/// The longest that a watch goes through one member, in seconds.
const SECONDS_MAX: u64 = 60;
/// The writers never rest for long: a watch that is silent for so long goes through a member that
/// sleeps, or is alone.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The window drops changes after five minutes. A client that heard of a revision within this time
/// must be able to go on behind it.
const KEPT: Duration = Duration::from_mins(2);
/// How many of the last revisions are remembered: the acknowledgement of a write may come long
/// after its event.
const REMEMBERED: usize = 50_000;
/// How long a watch may take to the last write when nothing fails any more.
const HEALING: Duration = Duration::from_mins(1);
/// The pause before the next try.
const AGAIN: Duration = Duration::from_millis(200);

/// One client.
pub(super) struct Watcher {
    shared: Arc<Shared>,
    rng: Rng,
    /// Revisions that were acknowledged to their writers.
    written: UnboundedReceiver<u64>,
    /// Where its last list was.
    begin: u64,
    /// Everything up to here was told.
    position: u64,
    heard: Instant,
    told: BTreeSet<u64>,
    /// Acknowledged revisions that are still to be told.
    due: BTreeSet<u64>,
    /// The existing objects, according to the events.
    objects: BTreeMap<String, u64>,
}

impl Watcher {
    pub(super) fn new(shared: Arc<Shared>, seed: u64, written: UnboundedReceiver<u64>) -> Self {
        Self {
            shared,
            rng: Rng::with_seed(seed),
            written,
            begin: 0,
            position: 0,
            heard: Instant::now(),
            told: BTreeSet::new(),
            due: BTreeSet::new(),
            objects: BTreeMap::new(),
        }
    }

    /// Watches until everything up to the revision `last` was told, which is known once the writers
    /// have ended; returns the objects that are there.
    pub(super) async fn run(
        mut self,
        mut last: tokio::sync::watch::Receiver<Option<u64>>,
    ) -> Result<BTreeMap<String, u64>, String> {
        let mut deadline = None;
        while self.shared.phase() < Phase::End {
            if self.begin == 0 {
                self.list().await?;
            } else {
                self.watch(&mut last).await?;
            }
            let end = *last.borrow_and_update();
            if end.is_some_and(|end| self.position >= end) {
                return Ok(self.objects);
            }
            if end.is_some() && Instant::now() > *deadline.get_or_insert(Instant::now() + HEALING) {
                return Err(format!(
                    "a watch came to revision {} only, and the last write is {end:?}",
                    self.position
                ));
            }
            tokio::time::sleep(AGAIN).await;
        }
        Ok(self.objects)
    }

    /// Starts again with a list.
    async fn list(&mut self) -> Result<(), String> {
        let shared = Arc::clone(&self.shared);
        let answer = shared.server(&mut self.rng).get(&collection()).await;
        let Some(answer) = answer.ok().filter(|answer| answer.code == 200) else {
            return Ok(());
        };
        let list: Value = serde_json::from_str(&answer.text)
            .map_err(|error| format!("a list is no JSON: {error}"))?;
        let revision = revision(&list).ok_or("a list has no revision")?;
        if revision < self.position {
            return Err(format!(
                "a list is of revision {revision}, after a watch had told of {}",
                self.position
            ));
        }
        let items = list["items"].as_array().into_iter().flatten();
        self.objects = items
            .filter_map(|item| Some((name(item)?, self::revision(item)?)))
            .collect();
        self.begin = revision;
        self.position = revision;
        self.heard = Instant::now();
        self.due = self.due.split_off(&(revision + 1));
        self.told.clear();
        Ok(())
    }

    /// Goes on through any member until that ends.
    async fn watch(
        &mut self,
        last: &mut tokio::sync::watch::Receiver<Option<u64>>,
    ) -> Result<(), String> {
        let shared = Arc::clone(&self.shared);
        let seconds = self.rng.u64(5..=SECONDS_MAX);
        let path = format!(
            "{}?watch=true&allowWatchBookmarks=true&resourceVersion={}&timeoutSeconds={seconds}",
            collection(),
            self.position
        );
        let server = shared.server(&mut self.rng);
        let Ok(response) = server.stream(&path).await else {
            return Ok(());
        };
        if response.status() == 410 {
            return self.forgotten(&server.address);
        }
        if response.status() != 200 {
            return Ok(());
        }
        shared.count("watches begun");
        let mut body = response.into_body();
        let mut text = Vec::new();
        while shared.phase() < Phase::End {
            let frame = tokio::select! {
                frame = timeout(SILENCE_MAX, body.frame()) => frame,
                // The last write may have been told of already.
                _ = last.changed() => return Ok(()),
            };
            let Ok(Some(Ok(frame))) = frame else {
                return Ok(());
            };
            if let Some(data) = frame.data_ref() {
                text.extend_from_slice(data);
            }
            while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = text.drain(..=end).collect();
                let event = serde_json::from_slice(&line)
                    .map_err(|error| format!("an event is no JSON: {error}"))?;
                self.take_written(&server.address)?;
                if !self.take(&event, &server.address)? {
                    return Ok(());
                }
            }
            if last.borrow().is_some_and(|last| self.position >= last) {
                return self.take_written(&server.address);
            }
        }
        Ok(())
    }

    /// The member says that it has forgotten the changes after the position.
    fn forgotten(&mut self, address: &str) -> Result<(), String> {
        if self.heard.elapsed() < KEPT {
            let position = self.position;
            let ago = self.heard.elapsed();
            return Err(format!(
                "{address} has forgotten what came behind revision {position}, told {ago:?} ago"
            ));
        }
        self.shared.count("watches that had to list anew");
        self.begin = 0;
        Ok(())
    }

    /// Takes an event. Whether the watch goes on.
    fn take(&mut self, event: &Value, address: &str) -> Result<bool, String> {
        let kind = event["type"].as_str().unwrap_or_default();
        let object = &event["object"];
        if kind == "ERROR" {
            if object["code"] == 410 {
                self.forgotten(address)?;
            }
            return Ok(false);
        }
        let revision =
            revision(object).ok_or_else(|| format!("an event has no revision: {event}"))?;
        let position = self.position;
        let is_bookmark = kind == "BOOKMARK";
        if revision < position || (revision == position && !is_bookmark) {
            return Err(format!(
                "{address} told of revision {revision} after {position}: {kind} {:?}",
                name(object)
            ));
        }
        if !is_bookmark {
            self.shared.count("events of watches");
            self.told.insert(revision);
            if self.told.len() > REMEMBERED {
                self.told.pop_first();
            }
            self.due.remove(&revision);
            if let Some(name) = name(object) {
                let before = if kind == "DELETED" {
                    self.objects.remove(&name)
                } else {
                    self.objects.insert(name.clone(), revision)
                };
                if (kind == "ADDED") != before.is_none() {
                    return Err(format!(
                        "{address} told {kind} of {name} at {revision}, which was at {before:?} before"
                    ));
                }
            }
        }
        self.position = revision;
        self.heard = Instant::now();
        match self.due.first() {
            Some(missed) if *missed <= revision => Err(format!(
                "{address} told of revision {revision} and not of {missed} before, behind {position}"
            )),
            _ => Ok(true),
        }
    }

    /// Checks the newly acknowledged writes.
    fn take_written(&mut self, address: &str) -> Result<(), String> {
        while let Ok(revision) = self.written.try_recv() {
            let may_be_forgotten =
                self.told.len() >= REMEMBERED && self.told.first() > Some(&revision);
            if revision > self.position {
                self.due.insert(revision);
            } else if revision > self.begin && !self.told.contains(&revision) && !may_be_forgotten {
                let position = self.position;
                return Err(format!(
                    "a watch was told all up to {position}, at last by {address}, and not of {revision}"
                ));
            }
        }
        Ok(())
    }
}

fn revision(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

fn name(object: &Value) -> Option<String> {
    object["metadata"]["name"].as_str().map(str::to_owned)
}
