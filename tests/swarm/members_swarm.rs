//! Seeded faults of members, nodes and their network: a safety phase, then a recovery phase.
//! `coracle_swarm::seeds` defines a run.
//!
//! `CORACLE_SWARM_SEED=7` runs that seed alone; `CORACLE_SWARM_SEEDS=1000` runs that many.

use crate::runs::{QUICK_SEEDS, SEEDS, run, seeds};

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
#[expect(clippy::print_stdout, reason = "what the runs met is to be seen")]
fn members_that_die_stall_and_lose_each_other_stay_one_cluster() {
    let seeds = seeds();
    let remaining = seeds.get(QUICK_SEEDS..).unwrap_or_default();
    let totals = run(remaining);
    println!("{} seeds: {totals}", remaining.len());
    if seeds.len() as u64 >= SEEDS {
        assert!(
            totals.missing().is_empty(),
            "no run had any {:?}: {totals}",
            totals.missing()
        );
    }
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_worker_reports_a_status_again_that_a_recovery_has_lost() {
    run(&[48, 133]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_removed_member_does_not_register_its_node_again() {
    run(&[17, 71]);
}

#[test]
fn a_sole_voter_may_use_a_term_again_that_never_reached_its_disk() {
    run(&[136]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_read_that_overtakes_the_first_read_of_a_starting_member_sees_the_state() {
    run(&[135]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_pod_that_is_lost_twice_does_not_count_against_its_rollout() {
    run(&[452]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_rollout_does_not_count_on_pods_that_a_smaller_set_is_about_to_delete() {
    run(&[1414, 1649]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_replica_set_may_grow_by_a_change_that_left_the_window_at_once() {
    run(&[1709]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_member_may_be_removed_before_it_has_received_anything() {
    run(&[7659]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_binding_does_not_overtake_the_deletion_of_its_claim() {
    run(&[10739]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_slow_snapshot_stays_beside_two_later_ones() {
    run(&[12470]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_client_repeats_an_apply_that_an_election_lost() {
    run(&[14190]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_run_of_a_cron_job_starts_once_although_the_next_leaders_clock_is_behind() {
    run(&[18705, 19608]);
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_late_status_does_not_revive_a_pod_that_a_failover_has_replaced() {
    for seed in [449, 467] {
        coracle_swarm::seeds::Plan::claims(seed).run();
    }
}
