//! A day of coarse measurements of pods, workloads and Services, in a fixed amount of memory.
//!
//! Every member samples the whole cluster, so the history of a lost machine's pods survives on the
//! others. This module does no IO.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::events::incident::{self, is_incident};
use coracle_api::resources::{EVENTS, NAMESPACES, PODS, SERVICES};
use coracle_api::typed::{Event, Pod, Workload};
use coracle_api::{Fields, Object, ObjectKey, Uid, canonical_json};
use coracle_apiserver::{NodeUsage, Rates};
use coracle_base::Timestamp;
use coracle_network::traffic::{CountedAt, Requests};
use coracle_routes::types::Interval;
use coracle_runtime::HttpUsage;
use coracle_store::View;

/// The length of an interval, in seconds.
pub(crate) const INTERVAL_SECONDS: i64 = 300;
/// The intervals of a day. They take 27 KiB.
const INTERVALS: usize = 288;
/// The most pods that have a series, and the most other objects.
const SERIES_MAX: usize = 200;
/// After a longer pause, as when a laptop sleeps, nobody knows when a counter's requests came.
const PAUSE_MAX: Duration = Duration::from_mins(5);

/// The measurements of all nodes at one time.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    pub(crate) usage: Vec<NodeUsage>,
    pub(crate) requests: Vec<Requests>,
    /// Whether every member has reported its requests.
    pub(crate) is_complete: bool,
}

/// What one member remembers.
#[derive(Debug, Default)]
pub struct History {
    first_sample: Option<Timestamp>,
    last_sample: Option<Timestamp>,
    was_complete: bool,
    /// Pods have a table of their own, so that a large workload cannot displace other workloads.
    pods: Table,
    others: Table,
    /// The last reading of each counter: one for each container, and for each Service and member.
    readings: BTreeMap<Counter, Reading>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Counter {
    /// The pod or the Service.
    object: Uid,
    /// The name of the container, or of the Ingress's node.
    place: String,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Timestamp,
    /// A container's instance, each of which counts from zero.
    instance: u32,
    usage: HttpUsage,
}

/// At most [`SERIES_MAX`] series, by namespace and UID.
#[derive(Debug, Default)]
struct Table(BTreeMap<Arc<str>, BTreeMap<Uid, Ring>>);

/// The series of one object. An interval takes the place of the one that began a day earlier.
#[derive(Debug)]
struct Ring {
    intervals: Box<[Interval]>,
    generation: i64,
    /// A hash of the pod template at that generation.
    template: u64,
}

impl History {
    /// Returns whether the last sample is at least this old. A clock that was set back also calls
    /// for a new one.
    pub(crate) fn is_older_than(&self, age: Duration, now: Timestamp) -> bool {
        self.last_sample
            .is_none_or(|last| last + age <= now || now < last)
    }

    pub(crate) fn record(&mut self, view: &View, now: Timestamp, sample: &Sample) {
        self.first_sample.get_or_insert(now.truncate_to_secs());
        let last = self.last_sample.replace(now);
        let elapsed = last.map(|last| now.saturating_since(last));
        let elapsed = elapsed.filter(|elapsed| *elapsed <= PAUSE_MAX);
        let millis = u32::try_from(elapsed.unwrap_or_default().as_millis()).unwrap_or_default();

        self.readings
            .retain(|counter, _| view.by_uid(&counter.object).is_some());
        self.pods.forget_deleted(view);
        self.others.forget_deleted(view);
        self.record_usage(view, now, &sample.usage);
        for counts in &sample.requests {
            self.record_requests(view, now, counts);
        }
        self.was_complete = sample.is_complete;
        self.mark_incidents(view, now);
        for (uid, ring) in self.pods.rings().chain(self.others.rings()) {
            let has_new_template = view.by_uid(uid).is_some_and(|object| ring.follow(object));
            let interval = ring.at(now);
            interval.millis = interval.millis.saturating_add(millis);
            interval.rollout |= has_new_template;
        }
    }

    /// Returns an object's intervals of the last day, oldest first.
    pub(crate) fn of(&self, object: &Object, now: Timestamp) -> Option<Vec<Interval>> {
        let table = if is_pod(object) {
            &self.pods
        } else {
            &self.others
        };
        let rings = table.0.get(&object.key().namespace)?;
        let ring = rings.get(object.metadata().uid.as_ref()?)?;
        let ages = (0..INTERVALS as i64).rev();
        let starts = ages.map(|age| start_of(now) - age * INTERVAL_SECONDS);
        let intervals = starts.filter_map(|start| {
            Some(ring.intervals[place_of(start)]).filter(|interval| interval.start == start)
        });
        Some(intervals.collect())
    }

    fn interval(&mut self, object: &Object, time: Timestamp) -> Option<&mut Interval> {
        let table = if is_pod(object) {
            &mut self.pods
        } else {
            &mut self.others
        };
        Some(table.ring(object)?.at(time))
    }

    fn record_usage(&mut self, view: &View, now: Timestamp, nodes: &[NodeUsage]) {
        let mut sums = BTreeMap::new();
        for container in nodes.iter().flat_map(|node| &node.containers) {
            let pod = view.by_uid(&container.pod);
            for object in pod.into_iter().flat_map(|pod| with_workload(view, pod)) {
                let nothing = Rates {
                    cpu_nanos: 0,
                    memory_bytes: 0,
                };
                let (_, sum) = sums.entry(object.key()).or_insert((object, nothing));
                sum.cpu_nanos = sum.cpu_nanos.saturating_add(container.rates.cpu_nanos);
                sum.memory_bytes = sum
                    .memory_bytes
                    .saturating_add(container.rates.memory_bytes);
            }
        }
        for (object, sum) in sums.into_values() {
            if let Some(interval) = self.interval(object, now) {
                let cpu = narrow(sum.cpu_nanos.div_ceil(1_000_000));
                let memory = narrow(sum.memory_bytes / 1024);
                interval.cpu_millis = interval.cpu_millis.max(Some(cpu));
                interval.memory_kib = interval.memory_kib.max(Some(memory));
            }
        }
    }

    fn record_requests(&mut self, view: &View, now: Timestamp, counts: &Requests) {
        let Some(object) = counted_object(view, counts) else {
            return;
        };
        let gain = self.gain(object, now, counts).unwrap_or_default();
        for object in with_workload(view, object) {
            let Some(interval) = self.interval(object, now) else {
                continue;
            };
            for (sum, gain) in interval.latencies.iter_mut().zip(gain.latencies) {
                *sum = sum.saturating_add(gain);
            }
            interval.server_errors = interval.server_errors.saturating_add(gain.server_errors);
        }
    }

    /// Returns what a counter has gained since its last reading, if that is known.
    fn gain(&mut self, object: &Object, now: Timestamp, counts: &Requests) -> Option<Gain> {
        let usage = counts.usage;
        let (place, instance) = match &counts.counted_at {
            CountedAt::Container(id) => (id.container.clone(), id.instance),
            CountedAt::Ingress { .. } => (counts.node.clone(), 0),
        };
        let counter = Counter {
            object: object.metadata().uid.clone()?,
            place,
        };
        let reading = Reading {
            at: now,
            instance,
            usage,
        };
        let is_older = object.metadata().creation_timestamp < self.first_sample;
        let before = match self.readings.insert(counter, reading) {
            Some(last) if now.saturating_since(last.at) > PAUSE_MAX => return None,
            Some(last)
                if last.instance == instance && last.usage.requests() <= usage.requests() =>
            {
                last.usage
            }
            // Such a counter may have been running for days before this member started.
            None if is_older && !self.was_complete => return None,
            _ => HttpUsage::default(),
        };
        let gained = |now: u64, before: u64| narrow(now.saturating_sub(before));
        let errors = |usage: HttpUsage| usage.outcomes[HttpUsage::SERVER_ERROR];
        Some(Gain {
            latencies: std::array::from_fn(|at| gained(usage.latencies[at], before.latencies[at])),
            server_errors: gained(errors(usage), errors(before)),
        })
    }

    /// Marks the first and the last occurrence of each incident. Repeated every minute, that also
    /// marks those between them.
    fn mark_incidents(&mut self, view: &View, now: Timestamp) {
        let events = view.list(&NAMESPACES, None).flat_map(|namespace| {
            view.list_prefixed(&EVENTS, &namespace.key().name, incident::NAME_PREFIX)
        });
        let oldest = start_of(now) - (INTERVALS as i64 - 1) * INTERVAL_SECONDS;
        for object in events.filter(|event| is_incident(event)) {
            let value = object.value(None);
            let event = Event(&value);
            let times = [event.first_timestamp(), event.last_timestamp()]
                .into_iter()
                .flatten();
            let times = times.filter(|time| oldest <= time.as_secs() && *time <= now);
            let subjects = [event.involved_object(), event.related()].into_iter();
            let subjects = subjects.filter_map(|subject| view.by_uid(&subject.uid().into()));
            // Whoever may write a namespace's Events must not mark the objects of another.
            for subject in subjects.filter(|it| it.key().namespace == object.key().namespace) {
                for time in times.clone() {
                    if let Some(interval) = self.interval(subject, time) {
                        interval.restart = true;
                    }
                }
            }
        }
    }
}

#[derive(Default)]
struct Gain {
    latencies: [u32; HttpUsage::BUCKETS],
    server_errors: u32,
}

impl Table {
    fn rings(&mut self) -> impl Iterator<Item = (&Uid, &mut Ring)> {
        self.0.values_mut().flatten()
    }

    fn forget_deleted(&mut self, view: &View) {
        self.0.retain(|_, rings| {
            rings.retain(|uid, _| view.by_uid(uid).is_some());
            !rings.is_empty()
        });
    }

    /// Returns an object's series, and begins it if there is room.
    fn ring(&mut self, object: &Object) -> Option<&mut Ring> {
        let namespace = &object.key().namespace;
        let uid = object.metadata().uid.as_ref()?;
        let own = self.0.get(namespace);
        let is_known = own.is_some_and(|own| own.contains_key(uid));
        if !is_known && self.0.values().map(BTreeMap::len).sum::<usize>() >= SERIES_MAX {
            // A namespace with more than its share gives one up.
            let own = own.map_or(0, BTreeMap::len);
            let largest = self.0.values_mut().max_by_key(|rings| rings.len());
            largest.filter(|rings| rings.len() > own + 1)?.pop_last();
        }
        let rings = self.0.entry(Arc::clone(namespace)).or_default();
        Some(
            rings
                .entry(uid.clone())
                .or_insert_with(|| Ring::new(object)),
        )
    }
}

impl Ring {
    fn new(object: &Object) -> Self {
        Self {
            intervals: vec![Interval::default(); INTERVALS].into(),
            generation: object.metadata().generation,
            template: template_of(object),
        }
    }

    fn at(&mut self, time: Timestamp) -> &mut Interval {
        let start = start_of(time);
        let interval = &mut self.intervals[place_of(start)];
        if interval.start != start {
            *interval = Interval {
                start,
                ..Interval::default()
            };
        }
        interval
    }

    /// Returns whether the object's pod template has changed. A rollback reuses an old ReplicaSet,
    /// so the ages of a workload's revisions would not show it.
    fn follow(&mut self, object: &Object) -> bool {
        let generation = object.metadata().generation;
        if std::mem::replace(&mut self.generation, generation) == generation {
            return false;
        }
        let template = template_of(object);
        std::mem::replace(&mut self.template, template) != template
    }
}

/// Returns the pod or the Service that a node has counted requests for.
pub(crate) fn counted_object<'a>(view: &'a View, counts: &Requests) -> Option<&'a Arc<Object>> {
    match &counts.counted_at {
        // A worker must not speak for the pods of other nodes, or invent containers.
        CountedAt::Container(id) => view
            .by_uid(&id.pod)
            .filter(|pod| is_pod(pod) && pod.attribute("spec.nodeName") == counts.node)
            .filter(|pod| has_container(pod, &id.container)),
        CountedAt::Ingress { namespace, service } => {
            view.object(&ObjectKey::new(SERVICES, namespace, service))
        }
    }
}

fn has_container(pod: &Object, name: &str) -> bool {
    const NAMES: Fields = Fields::Only(&[("name", Fields::All)]);
    const SPEC: Fields = Fields::Only(&[("initContainers", NAMES), ("containers", NAMES)]);
    let value = pod.fields(Fields::Only(&[("spec", SPEC)]));
    let mut containers = Pod(&value).spec().init_and_main_containers();
    containers.any(|container| container.name() == name)
}

/// Returns an object, and also its workload if it is a pod that has one.
fn with_workload<'a>(view: &'a View, object: &'a Object) -> impl Iterator<Item = &'a Object> {
    let workload = is_pod(object).then(|| view.workload_of(object));
    std::iter::once(object).chain(workload.filter(|workload| !is_pod(workload)))
}

fn is_pod(object: &Object) -> bool {
    object.key().resource == PODS
}

fn template_of(object: &Object) -> u64 {
    let value = object.fields(Fields::Only(&[("spec", Fields::All)]));
    let mut hasher = DefaultHasher::new();
    canonical_json(Workload(&value).spec().template().json()).hash(&mut hasher);
    hasher.finish()
}

fn start_of(time: Timestamp) -> i64 {
    time.as_secs() - time.as_secs().rem_euclid(INTERVAL_SECONDS)
}

fn place_of(start: i64) -> usize {
    let place = (start / INTERVAL_SECONDS).rem_euclid(INTERVALS as i64);
    usize::try_from(place).unwrap_or_default()
}

fn narrow(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
