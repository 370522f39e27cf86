//! Plans the faults that a search tries: single faults from the journal of a fault-free run, and
//! second faults from the journals of runs with one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::resources::LEASES;
use coracle_base::{Collect as _, OrderBy as _, Rng};
use coracle_server::fault::injector::{Exchange, Record, Recorded};
use coracle_server::fault::{Effect, Fault, Subject};

use super::pace::Pace;
use super::run::Run;

/// The longest that a fault holds a watch in each step. This unblocks a step that waits for the
/// controller.
const HOLD_MAX: Duration = Duration::from_mins(1);

/// The resources that do not count as work. The search does not compare them, and even a broken
/// controller renews its Lease and reports its failures.
const BOOKKEEPING: [&str; 3] = [
    "events",
    "events.events.k8s.io",
    "leases.coordination.k8s.io",
];

pub(crate) fn is_bookkeeping(subject: &Subject) -> bool {
    BOOKKEEPING.contains(&subject.resource.as_str())
}

/// A request or event of a run.
#[derive(Clone, Copy)]
pub(crate) struct Seen<'a> {
    /// Its position in the journal.
    index: usize,
    pub(crate) step: usize,
    pub(crate) exchange: &'a Exchange,
}

impl<'a> Seen<'a> {
    fn subject(&self) -> &'a Subject {
        &self.exchange.subject
    }
}

/// The requests and events of a journal.
pub(crate) fn exchanges(journal: &[Record]) -> impl Iterator<Item = Seen<'_>> {
    let mut step = 0;
    journal
        .iter()
        .enumerate()
        .filter_map(move |(index, record)| {
            if let Recorded::Step(next) = record.what {
                step = next;
            }
            Some(Seen {
                index,
                step,
                exchange: record.exchange()?,
            })
        })
}

/// What a request has in common with its repetitions. They most likely come from the same line of
/// the controller, so most faults are tried at only one of them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    step: usize,
    verb: &'static str,
    resource: String,
    name: String,
}

/// A fault, and the faults that could hit the controller while it recovers from that one.
pub(crate) struct ErrorPath {
    first: Fault,
    seconds: Vec<Second>,
}

struct Second {
    fault: Fault,
    place: Place,
}

/// A fault, and the step in which it begins.
pub(crate) struct Single {
    pub(crate) fault: Fault,
    pub(crate) step: usize,
}

pub(crate) struct Planner<'a> {
    fault_free: Vec<Seen<'a>>,
    /// The places of `fault_free`.
    usual: BTreeSet<Place>,
    /// The names in a run with another seed. Any other name is random.
    names: BTreeSet<&'a str>,
    last_step: usize,
    pace: Pace,
}

impl<'a> Planner<'a> {
    /// `other` is a fault-free run with another seed.
    pub(crate) fn new(fault_free: &'a Run, other: &'a Run, pace: Pace) -> Self {
        let names = exchanges(&other.journal).map(|seen| seen.subject().name.as_str());
        let mut planner = Self {
            fault_free: exchanges(&fault_free.journal).collect(),
            usual: BTreeSet::new(),
            names: names.collect(),
            last_step: fault_free.step,
            pace,
        };
        let places = planner.fault_free.iter().map(|seen| planner.place(*seen));
        planner.usual = places.collect();
        planner
    }

    /// Returns the single faults. Those that find the most bugs and give the shortest reports come
    /// first.
    pub(crate) fn singles(&self) -> Vec<Single> {
        let mut faults = self.at_writes_and_events();
        faults.extend(self.restarts());
        faults.extend(self.crashes_before_writes());
        faults.extend(self.at_reads());
        faults.extend(self.at_published_events());
        faults.extend(self.outages());
        faults
    }

    /// The exchanges without those of Events and Leases. Leader election renews its Lease every few
    /// seconds, which would flood the search.
    fn work(&self) -> impl Iterator<Item = Seen<'a>> {
        let all = self.fault_free.iter().copied();
        all.filter(|seen| !is_bookkeeping(seen.subject()))
    }

    fn at_writes_and_events(&self) -> Vec<Single> {
        let mut faults = Vec::new();
        for seen in self.work() {
            let kinds = if seen.subject().is_write() {
                kinds_for_write(seen.exchange)
            } else if seen.subject().is_event() {
                self.kinds_for_event(seen)
            } else {
                continue;
            };
            for kind in kinds {
                faults.push(self.single(kind, seen));
            }
        }
        // Start with the faults that stay within one step.
        faults.order_by_key(|single| single.fault.steps.unwrap_or_default());
        faults
    }

    fn kinds_for_event(&self, event: Seen<'_>) -> Vec<Fault> {
        let hold = |effect, steps: u32| Fault::for_steps(effect, steps, HOLD_MAX * (steps + 1));
        let has_next_step = event.step < self.last_step;
        let mut kinds = vec![hold(Effect::Lag, 0), hold(Effect::Relist, 0)];
        if has_next_step && !self.is_short_lived(event) {
            kinds.extend([hold(Effect::Lag, 1), hold(Effect::Relist, 1)]);
        }
        let accepts_stale = self.fault_free.iter().any(|list| {
            list.exchange.accepts_stale && list.subject().resource == event.subject().resource
        });
        if accepts_stale {
            kinds.push(hold(Effect::OlderView, u32::from(has_next_step)));
        }
        kinds
    }

    /// Returns whether this is the creation of an object that the next step deletes. If a fault
    /// covers both steps, the controller never sees the object and is right to do nothing.
    fn is_short_lived(&self, event: Seen<'_>) -> bool {
        let subject = event.subject();
        subject.verb == "added"
            && self.fault_free.iter().any(|later| {
                later.step == event.step + 1
                    && later.exchange.is_terminating
                    && later.subject().resource == subject.resource
                    && later.subject().name == subject.name
            })
    }

    /// One restart after each step in which the controller changes something.
    fn restarts(&self) -> Vec<Single> {
        let changes = self.work().filter(|seen| seen.exchange.outcome.has_changed);
        let steps: BTreeSet<usize> = changes.map(|seen| seen.step).collect_set();
        let restart = |step: usize| Single {
            fault: Fault::restart_after(step as u32),
            step,
        };
        steps.into_iter().map(restart).collect()
    }

    fn crashes_before_writes(&self) -> Vec<Single> {
        let changes = self.work().filter(|seen| seen.exchange.outcome.has_changed);
        changes
            .map(|seen| self.single(Fault::crash_before(), seen))
            .collect()
    }

    fn at_reads(&self) -> Vec<Single> {
        let mut failed = BTreeSet::new();
        let mut delayed = BTreeSet::new();
        let mut faults = Vec::new();
        for seen in self.work().filter(|seen| self.is_read(seen.subject())) {
            // Taking an error for absence is only wrong if the object exists, so a read that finds
            // it counts apart from one that does not.
            if failed.insert((self.place(seen), seen.exchange.outcome.code)) {
                faults.push(self.single(Fault::error(500), seen));
            }
            if delayed.insert((seen.subject().verb, &seen.subject().resource)) {
                let delay = Fault::delay(self.pace.slow_read);
                faults.push(self.single(delay, seen));
            }
        }
        faults
    }

    /// Returns whether a request reads the current state. A watch does if it streams its list.
    fn is_read(&self, subject: &Subject) -> bool {
        match subject.verb {
            "get" | "list" => true,
            "watch" => !self.fault_free.iter().any(|list| {
                list.subject().verb == "list" && list.subject().resource == subject.resource
            }),
            _ => false,
        }
    }

    /// An error at the first Kubernetes Event that the controller publishes in each step.
    fn at_published_events(&self) -> Vec<Single> {
        let leases = LEASES.to_string();
        let mut steps = BTreeSet::new();
        let mut faults = Vec::new();
        for &seen in &self.fault_free {
            let subject = seen.subject();
            let is_published =
                subject.is_write() && is_bookkeeping(subject) && subject.resource != leases;
            if is_published && steps.insert(seen.step) {
                faults.push(self.single(Fault::error(500), seen));
            }
        }
        faults
    }

    /// For each step, the outages that start in it, with and without the next step meanwhile.
    fn outages(&self) -> Vec<Single> {
        let mut faults = Vec::new();
        for step in 1..=self.last_step {
            let work: Vec<_> = self.work().filter(|seen| seen.step == step).collect();
            let writes = || work.iter().filter(|seen| seen.subject().is_write());
            // Of several replicas, the one that writes is the leader.
            let first = work
                .iter()
                .find(|seen| seen.exchange.replica.is_none() || seen.subject().is_write());
            let first_admitted = writes().find(|seen| seen.exchange.outcome.has_called_webhook);
            let starts = [
                (Effect::ControllerOutage, first),
                (Effect::ApiOutage, writes().next()),
                (Effect::WebhookOutage, first_admitted),
            ];
            let can_cover_next_step =
                step < self.last_step && !work.iter().any(|seen| self.is_short_lived(*seen));
            for (effect, start) in starts {
                let Some(&start) = start else { continue };
                for steps in 0..=u32::from(can_cover_next_step) {
                    let outage = Fault::for_steps(effect, steps, self.pace.outage);
                    faults.push(self.single(outage, start));
                }
            }
        }
        faults
    }

    /// Finds the requests with which the controller recovers in a run with a single fault.
    pub(crate) fn error_path(&self, run: &Run) -> Option<ErrorPath> {
        let [first] = &run.happened[..] else {
            return None;
        };
        // An outage fails the recovery by itself. After a fault that covers several steps, the
        // recovery cannot be told from the work of the next step.
        if first.effect().is_outage() || first.steps.is_some_and(|steps| steps > 0) {
            return None;
        }
        let start = run.journal.iter().position(Record::is_fault)?;
        let next_step = run.journal[start..]
            .iter()
            .position(|record| matches!(record.what, Recorded::Step(_)));
        let end = next_step.map_or(run.journal.len(), |length| start + length);
        let all: Vec<_> = exchanges(&run.journal).collect();
        let refused = all
            .iter()
            .find(|seen| seen.index == start && seen.subject().is_write())
            .filter(|_| first.effect() == Effect::Error)
            .map(|seen| self.place(*seen));
        let mut places = BTreeSet::new();
        let mut seconds = Vec::new();
        for &seen in &all {
            let is_recovery =
                (start + 1..end).contains(&seen.index) && !is_bookkeeping(seen.subject());
            if !is_recovery {
                continue;
            }
            let place = self.place(seen);
            if !places.insert(place.clone()) {
                continue;
            }
            let kinds = if refused.as_ref() == Some(&place) {
                vec![Fault::error(500)]
            } else if first.effect() == Effect::Restart && self.is_read(seen.subject()) {
                self.kinds_for_first_read(seen.subject())
            } else if self.usual.contains(&place) {
                continue;
            } else {
                kinds_for_unusual(seen.exchange)
            };
            for kind in kinds {
                seconds.push(Second {
                    fault: self.aim(kind, seen, &all),
                    place: place.clone(),
                });
            }
        }
        Some(ErrorPath {
            first: first.clone(),
            seconds,
        })
    }

    /// The faults for a read after a restart. Unlike at the first start, the cluster now has
    /// objects that a controller with an empty cache can damage.
    fn kinds_for_first_read(&self, read: &Subject) -> Vec<Fault> {
        let mut kinds = Vec::new();
        if read.verb != "get" {
            kinds.push(Fault::delay(self.pace.slow_read));
        }
        kinds.push(Fault::error(500));
        kinds
    }

    /// Returns the subject's name, or nothing if it is random and would not recur.
    fn stable_name<'s>(&self, subject: &'s Subject) -> &'s str {
        if self.names.contains(subject.name.as_str()) {
            &subject.name
        } else {
            ""
        }
    }

    fn place(&self, seen: Seen<'_>) -> Place {
        let subject = seen.subject();
        Place {
            step: seen.step,
            verb: subject.verb,
            resource: subject.resource.clone(),
            name: self.stable_name(subject).to_owned(),
        }
    }

    /// Makes a fault select a request or event of the fault-free run.
    fn single(&self, kind: Fault, target: Seen<'_>) -> Single {
        Single {
            fault: self.aim(kind, target, &self.fault_free),
            step: target.step,
        }
    }

    /// Makes a fault select `target`, which is one of `all`.
    fn aim(&self, kind: Fault, target: Seen<'_>, all: &[Seen<'_>]) -> Fault {
        let subject = target.subject();
        let mut fault = kind.verb(subject.verb).resource(&subject.resource);
        let name = self.stable_name(subject);
        if !name.is_empty() {
            fault = fault.name(name);
        }
        let nth = all
            .iter()
            .filter(|seen| seen.index <= target.index && fault.selects(seen.subject()))
            .count() as u64;
        if nth > 1 { fault.nth(nth) } else { fault }
    }
}

fn kinds_for_write(write: &Exchange) -> Vec<Fault> {
    let has_changed = write.outcome.has_changed;
    let mut kinds = Vec::new();
    kinds.extend(has_changed.then(Fault::crash));
    kinds.push(Fault::error(500));
    kinds.extend(has_changed.then(Fault::lost_answer));
    kinds.extend((has_changed && write.subject.is_conditional).then(Fault::conflict));
    kinds
}

/// The faults for a request that the controller makes only after another fault.
fn kinds_for_unusual(request: &Exchange) -> Vec<Fault> {
    let mut kinds = Vec::new();
    kinds.extend(request.outcome.has_changed.then(Fault::crash));
    // Lists mostly refill caches, and the faults after a restart cover those.
    if request.subject.is_write() || request.subject.verb == "get" {
        kinds.push(Fault::error(500));
    }
    kinds
}

/// Lets the steps take turns, so that a limit on the runs or on their time leaves none of them out
/// entirely. The faults of each step keep their order.
pub(crate) fn alternate_steps(singles: &mut [Single]) {
    let mut turns: BTreeMap<usize, usize> = BTreeMap::new();
    singles.order_by_key(|single| {
        let turn = turns.entry(single.step).or_default();
        *turn += 1;
        *turn
    });
}

/// Returns plans of a first and a second fault. The paths take turns, so that a limit on the number
/// of plans leaves none of them out entirely.
pub(crate) fn with_second_faults(paths: &[ErrorPath]) -> Vec<Vec<Fault>> {
    let longest = paths.iter().map(|path| path.seconds.len()).max();
    let mut tried = BTreeSet::new();
    let mut plans = Vec::new();
    for turn in 0..longest.unwrap_or_default() {
        for ErrorPath { first, seconds } in paths {
            let Some(Second { fault, place }) = seconds.get(turn) else {
                continue;
            };
            // Many first faults lead into the same error handling.
            if tried.insert((first.effect(), fault.effect(), place)) {
                plans.push(vec![first.clone(), fault.clone()]);
            }
        }
    }
    plans
}

/// Returns random pairs of different faults, or nothing if there are fewer than two faults.
pub(crate) fn pairs(singles: &[Fault], count: usize, seed: u64) -> Vec<Vec<Fault>> {
    let mut rng = Rng::seeded(seed);
    let length = singles.len() as u64;
    if length < 2 {
        return Vec::new();
    }
    let mut plans = Vec::new();
    for _ in 0..count {
        let first = rng.below(length);
        let second = (first + 1 + rng.below(length - 1)) % length;
        let pair = [first, second].map(|index| singles[index as usize].clone());
        plans.push(pair.to_vec());
    }
    plans
}
