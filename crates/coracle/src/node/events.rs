//! Writes a node's Events: those about one Event object in the order in which they were recorded, the others side by side.
//!
//! The writer never blocks the node. It drops Events when the queue is full, and a failure only loses an Event.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::events::{EventType, EventWrite};
use coracle_api::resources::EVENTS;
use coracle_api::{Method, Request, UserInfo};
use coracle_base::{Instant, TokenBucket};
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::News;
use crate::member::watched;
use crate::process::Process;

/// The writes that may wait: a burst of a full node's pods, twice over.
const QUEUE_MAX: usize = 1024;
/// The writes that are under way at a time.
const WAVE_MAX: usize = 64;

/// The Events of one type that a member's nodes may write at once, and how far apart after that.
const BURST: u32 = 2_000;
const REFILL_MILLIS: u64 = 40;

/// Sheds Events under a flood: a pod's three Events cost more than the pod. Each type has its own token bucket, so that starting pods
/// hide no warning.
#[derive(Debug, Default)]
pub(super) struct EventBudget {
    buckets: BTreeMap<EventType, TokenBucket<BURST, REFILL_MILLIS>>,
}

impl EventBudget {
    /// Whether the bucket has a token.
    pub(super) fn allows(&self, kind: EventType, now: Instant) -> bool {
        self.buckets.get(&kind).is_none_or(|bucket| bucket.has_token(now))
    }

    /// Takes a token.
    pub(super) fn spend(&mut self, kind: EventType, now: Instant) {
        self.buckets.entry(kind).or_default().take(now);
    }
}

/// The writer of one node.
#[derive(Debug)]
pub(super) struct EventWriter {
    queue: mpsc::Sender<EventWrite>,
}

impl EventWriter {
    /// Starts the node's writer. It ends with this value.
    pub(super) fn start(process: Arc<Process>, news: mpsc::UnboundedSender<News>, node: &str) -> Self {
        let (queue, mut waiting) = mpsc::channel(QUEUE_MAX);
        let node = node.to_owned();
        let member = Arc::clone(&process);
        let writing = async move {
            let mut taken = Vec::new();
            while waiting.recv_many(&mut taken, WAVE_MAX).await > 0 {
                for wave in waves(std::mem::take(&mut taken)) {
                    join_all(wave.into_iter().map(|write| put(&process, &news, &node, write))).await;
                }
            }
        };
        tokio::spawn(watched("the writer of a node's Events", writing, move |why| member.fail(why)));
        Self { queue }
    }

    /// Writes it soon, or drops it when too much waits already.
    pub(super) fn write(&self, write: EventWrite) {
        if self.queue.try_send(write).is_err() {
            tracing::debug!("an event was dropped: too many wait");
        }
    }
}

async fn put(process: &Process, news: &mpsc::UnboundedSender<News>, node: &str, write: EventWrite) {
    let (user, events) = (UserInfo::node(node), &EVENTS.resource);
    let (counted, request) = match write {
        EventWrite::Create { namespace, object } => {
            (None, Request::new(Method::Post, format!("/api/v1/namespaces/{namespace}/{events}"), user).json(object))
        }
        EventWrite::Count { namespace, name, patch } => {
            let path = format!("/api/v1/namespaces/{namespace}/{events}/{name}");
            let request = Request::new(Method::Patch, path, user).content_type("application/merge-patch+json");
            (Some(name), request.json(patch))
        }
    };
    if let Some(status) = process.respond(request).await.failure() {
        tracing::debug!(node, %status, "an event was not recorded");
        if let Some(name) = counted {
            let _ = news.send(News::EventGone(name));
        }
    }
}

/// The writes in runs that have no Event twice.
fn waves(writes: Vec<EventWrite>) -> Vec<Vec<EventWrite>> {
    let mut waves = vec![Vec::new()];
    let mut names = BTreeSet::new();
    for write in writes {
        if !names.insert(name_of(&write)) {
            waves.push(Vec::new());
            names = BTreeSet::from([name_of(&write)]);
        }
        if let Some(wave) = waves.last_mut() {
            wave.push(write);
        }
    }
    waves
}

fn name_of(write: &EventWrite) -> (String, String) {
    match write {
        EventWrite::Create { namespace, object } => {
            (namespace.clone(), object["metadata"]["name"].as_str().unwrap_or_default().to_owned())
        }
        EventWrite::Count { namespace, name, .. } => (namespace.clone(), name.clone()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    #[test]
    fn a_flood_of_normal_events_is_shed_and_hides_no_warning() {
        let mut budget = EventBudget::default();
        for (now, tokens) in [(Instant::ZERO, BURST), (Instant::ZERO + Duration::from_secs(1), 25)] {
            for _ in 0..tokens {
                assert!(budget.allows(EventType::Normal, now));
                budget.spend(EventType::Normal, now);
            }
            assert!(!budget.allows(EventType::Normal, now));
            assert!(budget.allows(EventType::Warning, now));
        }
    }

    #[test]
    fn an_event_is_not_counted_before_it_is_made() {
        let create = |name: &str| EventWrite::Create {
            namespace: "default".into(),
            object: json!({"metadata": {"name": name}}),
        };
        let count = |name: &str| EventWrite::Count {
            namespace: "default".into(),
            name: name.into(),
            patch: json!({"count": 2}),
        };
        let waves = waves(vec![create("a"), create("b"), count("a"), create("c"), count("a"), count("b")]);
        let names: Vec<Vec<String>> =
            waves.iter().map(|wave| wave.iter().map(|write| name_of(write).1).collect()).collect();
        assert_eq!(names, [vec!["a", "b"], vec!["a", "c"], vec!["a", "b"]]);
    }
}
