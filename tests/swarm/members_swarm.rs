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
