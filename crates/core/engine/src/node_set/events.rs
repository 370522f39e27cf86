//! Writes a node's Events. Writes to the same Event keep their order, and the others run
//! concurrently.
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

/// The capacity of the queue: twice the burst from a full node's pods.
const QUEUE_MAX: usize = 1024;
/// The maximum number of writes in flight.
const IN_FLIGHT_MAX: usize = 64;

/// The burst size and refill interval for Events of one type from a member's nodes.
const BURST: u32 = 2_000;
const REFILL_MILLIS: u64 = 40;

/// Drops Events under load, because a pod's three Events cost more than the pod itself. Each Event
/// type has its own token bucket, so that starting pods cannot crowd out warnings.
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

/// Identifies the Event that a write is for.
#[derive(Clone, Debug)]
pub(super) struct EventName {
    /// The Event's namespace and name.
    key: (String, String),
    /// Whether the write increments the count of an existing Event.
    counts: bool,
}

/// The writes of one node.
#[derive(Debug, Default)]
pub(super) struct EventQueue {
    waiting: VecDeque<(EventName, EventWrite)>,
    in_flight: BTreeSet<(String, String)>,
}

impl EventQueue {
    /// Queues a write, or drops it when the queue is full already.
    pub(super) fn push(&mut self, write: EventWrite) {
        if self.waiting.len() >= QUEUE_MAX {
            return tracing::debug!("an event was dropped: the queue is full");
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

    /// Takes the oldest write, unless one for the same Event is in flight or the limit is reached.
    fn pop(&mut self) -> Option<(EventName, EventWrite)> {
        let in_flight = &mut self.in_flight;
        self.waiting.pop_front_if(|(event, _)| {
            in_flight.len() < IN_FLIGHT_MAX && in_flight.insert(event.key.clone())
        })
    }
}

impl Node {
    /// Sends the writes that are ready.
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
    /// Completes a write. An Event whose count could not be updated is created again next time.
    pub(super) fn event_written(&mut self, name: &str, event: &EventName, response: &Response) {
        if let Some(status) = response.failure() {
            tracing::debug!(node = name, %status, "an event was not recorded");
            if event.counts {
                self.recorder.forget(&event.key.1);
            }
        }
        if let Some(node) = self.nodes.get_mut(name) {
            node.events.in_flight.remove(&event.key);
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
            queue.in_flight.clear();
            std::iter::from_fn(|| queue.pop())
                .map(|(event, _)| event.key.1)
                .collect::<Vec<_>>()
        });
        assert_eq!(names, [vec!["a", "b"], vec!["a", "c"], vec!["a", "b"]]);
    }
}
