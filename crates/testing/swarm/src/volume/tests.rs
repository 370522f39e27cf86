//! Runs the swarm.

use std::ops::RangeInclusive;

use crate::volume::{Mutation, Totals, Violation, run};

#[track_caller]
fn check(seeds: RangeInclusive<u64>) -> Totals {
    let mut totals = Totals::default();
    for seed in seeds {
        match run(seed, None) {
            Ok(more) => totals.add(&more),
            Err(failure) => panic!("{failure}"),
        }
    }
    totals
}

/// The first violation that a mutation causes within 100 seeds.
#[track_caller]
fn violation_of(mutation: Mutation) -> Violation {
    let failure = (1..=100).find_map(|seed| run(seed, Some(mutation)).err());
    failure.expect("the mutation is found").violation
}

#[test]
fn a_few_seeds_keep_every_promise() {
    assert!(check(1..=4).of("syncs") > 0);
}

#[test]
fn a_seed_always_runs_the_same_way() {
    assert_eq!(check(5..=5), check(5..=5));
}

#[test]
fn a_learner_that_is_woken_late_becomes_quiescent() {
    check(2374..=2374);
}

#[test]
fn learners_that_are_minutes_behind_on_a_slow_link_catch_up() {
    check(3333..=3333);
    check(4563..=4563);
}

#[test]
fn a_learner_does_not_wait_for_the_entries_that_its_snapshot_has() {
    check(523..=523);
}

#[test]
fn a_copy_that_acknowledges_after_the_last_heartbeat_learns_of_the_commit() {
    check(3355..=3355);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_hundred_seeds_keep_every_promise_and_reach_the_rare_paths() {
    let totals = check(1..=100);
    for name in [
        "blocked writes",
        "copies that gave up",
        "damaged blocks",
        "departures",
        "exceeded allowances",
        "failed calls",
        "fenced sessions",
        "installed snapshots",
        "lost copies",
        "outages",
        "points in time",
        "revivals",
        "runs on slow links",
        "short disks",
    ] {
        assert!(totals.of(name) > 0, "no {name} in {totals}");
    }
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn acknowledging_before_the_majority_loses_a_write() {
    let violation = violation_of(Mutation::AckBeforeMajority);
    assert!(
        matches!(violation, Violation::LostWrite { .. }),
        "{violation}"
    );
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_writer_that_is_not_fenced_is_found() {
    // Seed 4 finds it earlier, but by the check of progress: the successor never gets to write.
    let failure = run(7, Some(Mutation::NoFencing)).err();
    let violation = failure.expect("the mutation is found").violation;
    assert!(matches!(violation, Violation::NotFenced(_)), "{violation}");
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn changes_that_are_not_rolled_back_are_found() {
    let violation = violation_of(Mutation::NoRollback);
    assert!(matches!(violation, Violation::NotAPrefix(_)), "{violation}");
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn heartbeats_that_wait_behind_entries_depose_the_writer_on_a_slow_link() {
    assert_eq!(violation_of(Mutation::QueuedHeartbeats), Violation::Deposed);
}
