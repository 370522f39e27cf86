//! Checks that a register's history is linearizable: each operation takes effect at one moment
//! between its call and its answer.
//!
//! The search is Wing and Gong's, with Lowe's memoization. It repeatedly picks an operation that no
//! remaining one precedes, until all answered ones are placed. An operation without an answer may
//! have happened at any time after its call, or never.

use std::collections::BTreeSet;

use coracle_base::Instant;

/// The maximum number of operations on one register, and of states that the search visits.
const OPERATIONS_MAX: usize = 128;
const STATES_MAX: usize = 1_000_000;

/// A client's operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The written value; `None`: a deletion.
    Write(Option<u64>),
    /// The value read; `None`: the register is absent.
    Read(Option<u64>),
}

/// An action with the times of its call and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) called: Instant,
    /// `None` if the outcome is unknown.
    pub(crate) returned: Option<Instant>,
    pub(crate) action: Action,
}

/// Whether the operations have a valid linearization. Every unanswered operation must be a write,
/// and no value may be written twice, except by deletions.
pub(crate) fn is_linearizable(operations: &[Operation]) -> bool {
    // A write without an answer that no client read might as well not have happened.
    let read = |value| {
        operations
            .iter()
            .any(|operation| operation.action == Action::Read(value))
    };
    let counts = |operation: &&Operation| match operation.action {
        Action::Write(value) => operation.returned.is_some() || read(value),
        Action::Read(_) => true,
    };
    let operations: Vec<&Operation> = operations.iter().filter(counts).collect();
    assert!(
        operations.len() <= OPERATIONS_MAX,
        "{} operations on one register",
        operations.len()
    );
    let must = operations
        .iter()
        .enumerate()
        .filter(|(_, operation)| operation.returned.is_some());
    let must: u128 = must.map(|(index, _)| 1 << index).sum();
    // A search state is the set of placed operations, as a bit mask, and the register's value.
    let mut tried = BTreeSet::new();
    let mut stack = vec![(0_u128, None)];
    while let Some((done, value)) = stack.pop() {
        if done & must == must {
            return true;
        }
        if tried.insert((done, value)) {
            assert!(
                tried.len() < STATES_MAX,
                "the history of a register is too complex to check"
            );
            next(&operations, done, value, &mut stack);
        }
    }
    false
}

/// Pushes the possible next states. An operation can come next if it was called before any
/// remaining one was answered.
fn next(
    operations: &[&Operation],
    done: u128,
    value: Option<u64>,
    stack: &mut Vec<(u128, Option<u64>)>,
) {
    let rest = || {
        operations
            .iter()
            .enumerate()
            .filter(move |(index, _)| done & (1 << index) == 0)
    };
    let first_return = rest().filter_map(|(_, operation)| operation.returned).min();
    let is_due = |(_, operation): &(usize, &&Operation)| {
        first_return.is_none_or(|time| operation.called <= time)
    };
    let candidates = rest().filter(is_due);
    // A matching read changes nothing, so placing it now is never worse than placing it later.
    if let Some((index, _)) = candidates
        .clone()
        .find(|(_, operation)| operation.action == Action::Read(value))
    {
        return stack.push((done | (1 << index), value));
    }
    let reads =
        |value| rest().filter(move |(_, operation)| operation.action == Action::Read(value));
    // A write must come next, and an overwritten value never returns. Any remaining read of this
    // value makes this a dead end.
    if value.is_some() && reads(value).next().is_some() {
        return;
    }
    let writes = candidates.filter_map(|(index, operation)| match operation.action {
        Action::Write(written) => Some((index, written, operation.returned)),
        Action::Read(_) => None,
    });
    // A write whose reads may all follow at once can begin any valid order. Without this rule, each
    // overlapping write doubles the states.
    if let Some((index, written, _)) = writes
        .clone()
        .find(|(_, written, _)| reads(*written).all(|read| is_due(&read)))
    {
        return stack.push((done | (1 << index), written));
    }
    let mut unanswered = BTreeSet::new();
    for (index, written, returned) in writes {
        // An unanswered write matters only directly before a read of its value. Unanswered
        // deletions are interchangeable.
        if returned.is_some()
            || (reads(written).any(|read| is_due(&read)) && unanswered.insert(written))
        {
            stack.push((done | (1 << index), written));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(second: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(second)
    }

    fn done(called: u64, returned: u64, action: Action) -> Operation {
        Operation {
            called: at(called),
            returned: Some(at(returned)),
            action,
        }
    }

    #[test]
    fn a_read_sees_the_write_before_it() {
        let write = done(0, 1, Action::Write(Some(1)));
        assert!(is_linearizable(&[
            write.clone(),
            done(2, 3, Action::Read(Some(1)))
        ]));
        assert!(
            !is_linearizable(&[write.clone(), done(2, 3, Action::Read(None))]),
            "it is stale"
        );
        assert!(
            !is_linearizable(&[write, done(2, 3, Action::Read(Some(2)))]),
            "nobody wrote it"
        );
    }

    #[test]
    fn concurrent_operations_may_take_any_single_order() {
        let writes = [
            done(0, 10, Action::Write(Some(1))),
            done(0, 10, Action::Write(Some(2))),
        ];
        let read = |from, value| done(from, from + 1, Action::Read(Some(value)));
        let with = |reads: [Operation; 2]| [writes.to_vec(), reads.to_vec()].concat();
        assert!(is_linearizable(&with([read(2, 1), read(4, 2)])));
        assert!(is_linearizable(&with([read(2, 2), read(4, 1)])));
        assert!(
            !is_linearizable(&with([read(12, 1), read(14, 2)])),
            "one of them was the last"
        );
    }

    #[test]
    fn a_write_without_an_answer_happens_late_or_never_and_not_twice() {
        let lost = Operation {
            called: at(0),
            returned: None,
            action: Action::Write(Some(1)),
        };
        let write = done(1, 2, Action::Write(Some(2)));
        let read = |from, value| done(from, from + 1, Action::Read(Some(value)));
        assert!(is_linearizable(&[lost.clone(), write.clone(), read(3, 2)]));
        assert!(is_linearizable(&[
            lost.clone(),
            write.clone(),
            read(3, 2),
            read(5, 1)
        ]));
        assert!(!is_linearizable(&[lost, write, read(3, 1), read(5, 2)]));
    }

    #[test]
    fn a_register_is_gone_after_a_deletion_and_not_before() {
        let history = |value| {
            let deletion = done(2, 3, Action::Write(None));
            [
                done(0, 1, Action::Write(Some(1))),
                deletion,
                done(4, 5, Action::Read(value)),
            ]
        };
        assert!(is_linearizable(&history(None)));
        assert!(!is_linearizable(&history(Some(1))), "it came back");
    }

    #[test]
    fn any_of_many_overlapping_writes_may_be_the_last_but_only_one() {
        let history = |last: [u64; 2]| {
            let writes = (0..60).map(|value| done(0, 10, Action::Write(Some(value))));
            let early = (0..30).map(|value| done(0, 10, Action::Read(Some(value))));
            let late = last.map(|value| done(11, 12, Action::Read(Some(value))));
            writes.chain(early).chain(late).collect::<Vec<_>>()
        };
        assert!(is_linearizable(&history([59, 59])) && is_linearizable(&history([0, 0])));
        assert!(!is_linearizable(&history([0, 59])));
    }

    #[test]
    fn each_of_many_unanswered_deletions_explains_one_absence() {
        let history = |absences: u64| {
            let lost = Operation {
                called: at(0),
                returned: None,
                action: Action::Write(None),
            };
            let absence = |n| {
                [
                    done(4 * n, 4 * n + 1, Action::Write(Some(n))),
                    done(4 * n + 2, 4 * n + 3, Action::Read(None)),
                ]
            };
            std::iter::repeat_n(lost, 30)
                .chain((0..absences).flat_map(absence))
                .collect::<Vec<_>>()
        };
        assert!(is_linearizable(&history(30)));
        assert!(!is_linearizable(&history(31)));
    }

    /// Tries every order, without the search's shortcuts.
    fn has_an_order(rest: &[Operation], value: Option<u64>) -> bool {
        let may_come_first = |index: usize| {
            let mut others = rest.to_vec();
            let first = others.remove(index);
            let is_preceded = others
                .iter()
                .any(|other| other.returned.is_some_and(|time| time < first.called));
            !is_preceded
                && match first.action {
                    Action::Write(written) => has_an_order(&others, written),
                    Action::Read(read) => read == value && has_an_order(&others, value),
                }
        };
        rest.iter().all(|operation| operation.returned.is_none())
            || (0..rest.len()).any(may_come_first)
    }

    #[test]
    fn the_search_agrees_with_trying_every_order() {
        let mut rng = coracle_base::Rng::seeded(1);
        let mut verdicts = [0; 2];
        for _ in 0..50_000 {
            let operation = |number| {
                let called = rng.below(12);
                let action = match rng.below(6) {
                    0 | 1 => Action::Write(Some(number)),
                    2 => Action::Write(None),
                    3 => Action::Read(Some(rng.below(7))),
                    _ => Action::Read(None),
                };
                let is_answered = matches!(action, Action::Read(_)) || rng.below(2) == 0;
                Operation {
                    called: at(called),
                    returned: is_answered.then(|| at(called + rng.below(3))),
                    action,
                }
            };
            let history: Vec<Operation> = (0..7).map(operation).collect();
            let verdict = is_linearizable(&history);
            assert_eq!(verdict, has_an_order(&history, None), "{history:#?}");
            verdicts[usize::from(verdict)] += 1;
        }
        assert!(verdicts.iter().all(|count| *count > 5_000), "{verdicts:?}");
    }
}
