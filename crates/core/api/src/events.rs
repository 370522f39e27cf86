//! Records Events. Identical events are counted, similar ones are combined, and floods are dropped.
//!
//! The recorder only returns the writes to make. It does no IO and reads no clock. The rules follow
//! client-go's legacy recorder (`k8s.io/client-go/tools/record`).

pub mod incident;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{Instant, Now, Rng, Timestamp, TokenBucket};
use serde_json::{Value, json};

use crate::resources::kind_of;
use crate::{ObjectKey, Uid};

/// The size of each cache of events, groups of similar events, and sources, as in client-go.
const CACHE_ENTRIES_MAX: usize = 4096;
/// The number of distinct messages with one reason that are recorded individually within
/// [`AGGREGATION_WINDOW`].
const SIMILAR_MAX: usize = 10;
/// A group of similar events is reset after this long without a new event.
const AGGREGATION_WINDOW: Duration = Duration::from_mins(10);
/// The number of events that one source may record about one object in a burst.
const BURST: u32 = 25;
/// After a burst, one more event is allowed every five minutes.
const REFILL_MILLIS: u64 = 300_000;
/// An Event that was last written this long ago is created again instead of patched. Events expire
/// after an hour, so it may no longer exist.
const PATCH_WINDOW: Duration = Duration::from_mins(55);
/// The message prefix of a combined event.
const COMBINED: &str = "(combined from similar events): ";

/// The type of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventType {
    /// An expected occurrence.
    Normal,
    /// Something needs attention.
    Warning,
}

impl fmt::Display for EventType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        })
    }
}

/// An Event to record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRecord {
    /// The object that the Event is about.
    pub regarding: ObjectKey,
    /// The UID of that object. For a node, this is the node's name, as with kubelets.
    pub uid: Option<Uid>,
    /// The part of the object that the Event is about, such as `spec.containers{web}`.
    pub field_path: Option<String>,
    /// Normal or warning.
    pub event_type: EventType,
    /// A machine-readable reason, as one CamelCase word.
    pub reason: &'static str,
    /// A human-readable description.
    pub message: String,
}

impl EventRecord {
    /// Creates an event about a whole object.
    pub fn new(
        regarding: &ObjectKey,
        uid: Option<&Uid>,
        event_type: EventType,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        let message = message.into();
        Self {
            regarding: regarding.clone(),
            uid: uid.cloned(),
            field_path: None,
            event_type,
            reason,
            message,
        }
    }
}

/// The API request that records an Event.
#[derive(Clone, Debug, PartialEq)]
pub enum EventWrite {
    /// POST this `v1` Event to this namespace.
    Create {
        /// The namespace.
        namespace: String,
        /// The Event, with `kind` and `apiVersion`.
        object: Value,
    },
    /// Update an earlier Event with a merge PATCH.
    Count {
        /// The namespace.
        namespace: String,
        /// The Event's name.
        name: String,
        /// The patch.
        patch: Value,
    },
}

/// The reporter and the object: the key of the spam filter.
type Source = (Arc<str>, Option<Arc<str>>, ObjectKey, Option<Uid>);
/// The key of similar events.
type Group = (Source, Option<String>, EventType, &'static str);
/// The key of identical events. Combined events have no message in their key.
type Identity = (Group, Option<String>);

#[derive(Debug)]
struct SimilarEvents {
    messages: BTreeSet<String>,
    last: Timestamp,
}

#[derive(Debug)]
struct WrittenEvent {
    name: String,
    count: u64,
    last: Timestamp,
}

type RateLimiter = TokenBucket<BURST, REFILL_MILLIS>;

/// Turns occurrences into Event writes. Its state has a limited size and can safely be lost.
#[derive(Debug, Default)]
pub struct EventRecorder {
    similar: LruCache<Group, SimilarEvents>,
    written: LruCache<Identity, WrittenEvent>,
    tokens: LruCache<Source, RateLimiter>,
    /// The number in the most recent name. It always increases, so that sorting by name gives
    /// chronological order.
    last_number: u64,
}

impl EventRecorder {
    /// Returns the write for one event from `component`, or `None` if the source is over its rate
    /// limit. A node's agent also passes its `host`.
    pub fn record(
        &mut self,
        component: &str,
        host: Option<&str>,
        record: &EventRecord,
        now: Now,
        rng: &mut Rng,
    ) -> Option<EventWrite> {
        let source: Source = (
            component.into(),
            host.map(Arc::from),
            record.regarding.clone(),
            record.uid.clone(),
        );
        let group: Group = (
            source.clone(),
            record.field_path.clone(),
            record.event_type,
            record.reason,
        );
        let combined = self.should_aggregate(&group, &record.message, now.wall);
        let message = if combined {
            format!("{COMBINED}{}", record.message)
        } else {
            record.message.clone()
        };
        let identity: Identity = (group, (!combined).then(|| record.message.clone()));
        if !self.take_token(source, now.mono) {
            return None;
        }
        let namespace = namespace_of(record).to_owned();
        if let Some(written) = self.written.get(&identity)
            && now.wall.saturating_since(written.last) < PATCH_WINDOW
        {
            written.count += 1;
            written.last = now.wall;
            let patch = json!({"count": written.count, "lastTimestamp": now.wall.rfc3339(), "message": message});
            return Some(EventWrite::Count {
                namespace,
                name: written.name.clone(),
                patch,
            });
        }
        let name = self.event_name(record, now.wall, rng);
        let object = event_object(component, host, record, &name, &message, now.wall);
        self.written.insert(
            identity,
            WrittenEvent {
                name,
                count: 1,
                last: now.wall,
            },
        );
        Some(EventWrite::Create { namespace, object })
    }

    /// Forgets an Event that [`EventWrite::Count`] found missing, so that the next identical event
    /// creates a new one.
    pub fn forget(&mut self, name: &str) {
        self.written.retain(|written| written.name != name);
    }

    fn should_aggregate(&mut self, group: &Group, message: &str, now: Timestamp) -> bool {
        let Some(similar) = self.similar.get(group) else {
            let messages = BTreeSet::from([message.to_owned()]);
            self.similar.insert(
                group.clone(),
                SimilarEvents {
                    messages,
                    last: now,
                },
            );
            return false;
        };
        if now.saturating_since(similar.last) > AGGREGATION_WINDOW {
            similar.messages.clear();
        }
        similar.last = now;
        if similar.messages.contains(message) {
            return false;
        }
        if similar.messages.len() >= SIMILAR_MAX {
            return true;
        }
        similar.messages.insert(message.to_owned());
        false
    }

    /// Returns `<object>.<nanoseconds in hexadecimal>`. The low 16 bits (about 65 microseconds) are
    /// random to avoid collisions, because other components also record events and virtual time may
    /// stand still.
    fn event_name(&mut self, record: &EventRecord, now: Timestamp, rng: &mut Rng) -> String {
        let drawn = now.as_nanos().cast_unsigned() & !0xffff | rng.below(1 << 16);
        self.last_number = drawn.max(self.last_number.saturating_add(1));
        format!("{}.{:x}", record.regarding.name, self.last_number)
    }

    fn take_token(&mut self, source: Source, now: Instant) -> bool {
        if let Some(tokens) = self.tokens.get(&source) {
            return tokens.take(now);
        }
        let mut tokens = RateLimiter::default();
        tokens.take(now);
        self.tokens.insert(source, tokens);
        true
    }
}

/// Events about cluster-scoped objects live in `default`.
fn namespace_of(record: &EventRecord) -> &str {
    if record.regarding.namespace.is_empty() {
        "default"
    } else {
        &record.regarding.namespace
    }
}

fn event_object(
    component: &str,
    host: Option<&str>,
    record: &EventRecord,
    name: &str,
    message: &str,
    now: Timestamp,
) -> Value {
    let mut regarding = json!({"name": &*record.regarding.name});
    if let Some(gvk) = kind_of(&record.regarding.resource) {
        regarding["kind"] = gvk.kind.as_ref().into();
        regarding["apiVersion"] = gvk.api_version().into();
    }
    if !record.regarding.namespace.is_empty() {
        regarding["namespace"] = (*record.regarding.namespace).into();
    }
    if let Some(uid) = &record.uid {
        regarding["uid"] = uid.as_str().into();
    }
    if let Some(path) = &record.field_path {
        regarding["fieldPath"] = path.as_str().into();
    }
    let mut source = json!({"component": component});
    if let Some(host) = host {
        source["host"] = host.into();
    }
    json!({
        "kind": "Event",
        "apiVersion": "v1",
        "metadata": {"name": name, "namespace": namespace_of(record)},
        "involvedObject": regarding,
        "reason": record.reason,
        "message": message,
        "source": source,
        "firstTimestamp": now.rfc3339(),
        "lastTimestamp": now.rfc3339(),
        "count": 1,
        "type": record.event_type.to_string(),
        "eventTime": null,
        "reportingComponent": component,
        "reportingInstance": host.unwrap_or_default(),
    })
}

/// An LRU cache with at most [`CACHE_ENTRIES_MAX`] entries.
#[derive(Debug)]
struct LruCache<K, V> {
    entries: BTreeMap<K, (u64, V)>,
    by_use: BTreeMap<u64, K>,
    uses: u64,
}

impl<K, V> Default for LruCache<K, V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            by_use: BTreeMap::new(),
            uses: 0,
        }
    }
}

impl<K: Ord + Clone, V> LruCache<K, V> {
    fn get(&mut self, key: &K) -> Option<&mut V> {
        let (used, value) = self.entries.get_mut(key)?;
        let key = self.by_use.remove(used)?;
        self.uses += 1;
        *used = self.uses;
        self.by_use.insert(self.uses, key);
        Some(value)
    }

    fn insert(&mut self, key: K, value: V) {
        self.uses += 1;
        if let Some((used, _)) = self.entries.insert(key.clone(), (self.uses, value)) {
            self.by_use.remove(&used);
        }
        self.by_use.insert(self.uses, key);
        if self.entries.len() > CACHE_ENTRIES_MAX
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.entries.remove(&oldest);
        }
    }

    fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        self.entries.retain(|_, (_, value)| keep(value));
        self.by_use.retain(|_, key| self.entries.contains_key(key));
    }
}

#[cfg(test)]
mod tests;
