//! Writes a node's Events: those about one Event object in the order in which they were recorded,
//! the others side by side.
//!
//! The writer never blocks the node. It drops Events when the queue is full, and a failure only
//! loses an Event.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use coracle_api::events::{EventType, EventWrite};
use coracle_api::resources::EVENTS;
use coracle_api::{Method, Request, Response, UserInfo};
use coracle_base::{Instant, TokenBucket};

use super::{Node, NodeRequest, NodeSet, NodeSetOutput, Requester};

/// The writes that may wait: a burst of a full node's pods, twice over.
const QUEUE_MAX: usize = 1024;
/// The writes that are under way at a time.
const UNDER_WAY_MAX: usize = 64;

/// The Events of one type that a member's nodes may write at once, and how far apart after that.
const BURST: u32 = 2_000;
const REFILL_MILLIS: u64 = 40;

/// Sheds Events under a flood: a pod's three Events cost more than the pod. Each type has its own
/// token bucket, so that starting pods hide no warning.
#[derive(Debug, Default)]
pub(super) struct EventBudget {
    buckets: BTreeMap<EventType, TokenBucket<BURST, REFILL_MILLIS>>,
}

impl EventBudget {
    /// Whether the bucket has a token.
    pub(super) fn allows(&self, kind: EventType, now: Instant) -> bool {
        self.buckets
            .get(&kind)
            .is_none_or(|bucket| bucket.has_token(now))
    }

    /// Takes a token.
    pub(super) fn spend(&mut self, kind: EventType, now: Instant) {
        self.buckets.entry(kind).or_default().take(now);
    }
}

/// The Event of a write.
#[derive(Clone, Debug)]
pub(super) struct EventName {
    /// Its namespace and name.
    key: (String, String),
    /// Whether the write counts an Event up that was written before.
    counts: bool,
}

/// The writes of one node.
#[derive(Debug, Default)]
pub(super) struct EventQueue {
    waiting: VecDeque<(EventName, EventWrite)>,
    under_way: BTreeSet<(String, String)>,
}

impl EventQueue {
    /// Queues a write, or drops it when too many wait already.
    pub(super) fn push(&mut self, write: EventWrite) {
        if self.waiting.len() >= QUEUE_MAX {
            return tracing::debug!("an event was dropped: too many wait");
        }
        let (namespace, name, counts) = match &write {
            EventWrite::Create { namespace, object } => (
                namespace,
                object["metadata"]["name"].as_str().unwrap_or_default(),
                false,
            ),
            EventWrite::Count {
                namespace, name, ..
            } => (namespace, name.as_str(), true),
        };
        self.waiting.push_back((
            EventName {
                key: (namespace.clone(), name.to_owned()),
                counts,
            },
            write,
        ));
    }

    /// The oldest write, unless one for the same Event is under way, or too many are.
    fn pop(&mut self) -> Option<(EventName, EventWrite)> {
        let under_way = &mut self.under_way;
        self.waiting.pop_front_if(|(event, _)| {
            under_way.len() < UNDER_WAY_MAX && under_way.insert(event.key.clone())
        })
    }
}

impl Node {
    /// Sends the writes whose turn has come.
    pub(super) fn write_events(&mut self, out: &mut Vec<(Arc<str>, NodeSetOutput)>) {
        while let Some((event, write)) = self.events.pop() {
            let user = UserInfo::node(&self.name);
            let (namespace, name) = &event.key;
            let events = format!("/api/v1/namespaces/{namespace}/{}", EVENTS.resource);
            let request = match write {
                EventWrite::Create { object, .. } => {
                    Request::new(Method::Post, events, user).json(object)
                }
                EventWrite::Count { patch, .. } => {
                    Request::new(Method::Patch, format!("{events}/{name}"), user)
                        .content_type("application/merge-patch+json")
                        .json(patch)
                }
            };
            let id = NodeRequest(Requester::Event(Box::new(event)));
            out.push((Arc::clone(&self.name), NodeSetOutput::Request(id, request)));
        }
    }
}

impl NodeSet {
    /// Ends a write. An Event that could not be counted is made anew the next time.
    pub(super) fn event_written(&mut self, name: &str, event: &EventName, response: &Response) {
        if let Some(status) = response.failure() {
            tracing::debug!(node = name, %status, "an event was not recorded");
            if event.counts {
                self.recorder.forget(&event.key.1);
            }
        }
        if let Some(node) = self.nodes.get_mut(name) {
            node.events.under_way.remove(&event.key);
            node.write_events(&mut self.out);
        }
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
        for (now, tokens) in [
            (Instant::ZERO, BURST),
            (Instant::ZERO + Duration::from_secs(1), 25),
        ] {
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
        let mut queue = EventQueue::default();
        for write in [
            create("a"),
            create("b"),
            count("a"),
            create("c"),
            count("a"),
            count("b"),
        ] {
            queue.push(write);
        }
        let names = [(); 3].map(|()| {
            queue.under_way.clear();
            std::iter::from_fn(|| queue.pop())
                .map(|(event, _)| event.key.1)
                .collect::<Vec<_>>()
        });
        assert_eq!(names, [vec!["a", "b"], vec!["a", "c"], vec!["a", "b"]]);
    }
}
