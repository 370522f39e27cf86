//! The first seeds of the swarm. `tests/swarm` has the others.

#[path = "../swarm/runs.rs"]
mod runs;

use self::runs::{QUICK_SEEDS, run, seeds};

#[test]
fn the_cluster_survives_the_faults_of_the_first_seeds() {
    let mut seeds = seeds();
    seeds.truncate(QUICK_SEEDS);
    run(&seeds);
}
