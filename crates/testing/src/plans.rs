//! Plans the faults that a search tries: a few for each write and each event of a fault-free run.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::resources::LEASES;
use coracle_base::Rng;
use coracle_server::fault::injector::{Exchange, Record, Recorded};
use coracle_server::fault::{Effect, Fault};

/// The longest that a fault holds a watch in each step. This unblocks a step that waits for the
/// controller.
const HOLD_MAX: Duration = Duration::from_mins(1);

/// The requests and events of a journal, each with its step.
pub fn exchanges(journal: &[Record]) -> impl Iterator<Item = (usize, &Exchange)> {
    let mut step = 0;
    journal.iter().filter_map(move |record| {
        if let Recorded::Step(next) = record.what {
            step = next;
        }
        Some((step, record.exchange()?))
    })
}

/// Returns the single faults, starting with those that stay within one step. `other` is the journal
/// of a run with another seed, which reveals the random names.
pub fn singles(journal: &[Record], other: &[Record], last_step: usize) -> Vec<Fault> {
    let all: Vec<_> = exchanges(journal).collect();
    let names: BTreeSet<_> = exchanges(other)
        .map(|(_, exchange)| &exchange.subject.name)
        .collect();
    let mut faults = Vec::new();
    for (index, &(step, exchange)) in all.iter().enumerate() {
        let subject = &exchange.subject;
        let mut kinds = Vec::new();
        if subject.resource == LEASES.to_string() {
            // Leader election renews its Lease every few seconds, which would flood the search.
        } else if subject.is_write() {
            let has_changed = exchange.outcome.has_changed;
            kinds.extend(has_changed.then(Fault::crash));
            kinds.push(Fault::error(500));
            kinds.extend(has_changed.then(Fault::lost_answer));
            kinds.extend((has_changed && subject.is_conditional).then(Fault::conflict));
        } else if subject.is_event() {
            let hold = |effect, steps| Fault::for_steps(effect, steps, HOLD_MAX * (steps + 1));
            kinds.extend([hold(Effect::Lag, 0), hold(Effect::Relist, 0)]);
            // If an object is created and deleted while the watch is held, the controller never
            // sees it and is right to do nothing.
            let ends_next = |&(at, later): &(usize, &Exchange)| {
                at == step + 1
                    && later.is_terminating
                    && (&later.subject.resource, &later.subject.name)
                        == (&subject.resource, &subject.name)
            };
            if step < last_step && !(subject.verb == "added" && all.iter().any(ends_next)) {
                kinds.extend([hold(Effect::Lag, 1), hold(Effect::Relist, 1)]);
            }
            if all
                .iter()
                .any(|(_, list)| list.accepts_stale && list.subject.resource == subject.resource)
            {
                kinds.push(hold(Effect::OlderView, u32::from(step < last_step)));
            }
        }
        for kind in kinds {
            let mut fault = kind.verb(subject.verb).resource(&subject.resource);
            // Select by name only if the other run used it too, since a random name would not
            // recur.
            if !subject.name.is_empty() && names.contains(&subject.name) {
                fault = fault.name(&subject.name);
            }
            let nth = all[..=index]
                .iter()
                .filter(|(_, earlier)| fault.selects(&earlier.subject))
                .count() as u64;
            faults.push(if nth > 1 { fault.nth(nth) } else { fault });
        }
    }
    faults.sort_by_key(|fault| fault.steps.unwrap_or_default());
    faults
}

/// Returns random pairs of different faults, or nothing if there are fewer than two faults.
pub fn pairs(singles: &[Fault], count: usize, seed: u64) -> impl Iterator<Item = Vec<Fault>> {
    let mut rng = Rng::seeded(seed);
    let length = singles.len() as u64;
    (0..if length < 2 { 0 } else { count }).map(move |_| {
        let first = rng.below(length);
        let second = (first + 1 + rng.below(length - 1)) % length;
        [first, second]
            .map(|index| singles[index as usize].clone())
            .into()
    })
}
