//! Chooses the seeds of the swarm, and runs them.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_swarm::{Totals, seeds};

/// The default number of seeds.
pub(crate) const SEEDS: u64 = 100;

/// How many of the seeds a plain `cargo test` runs. A slow test runs the others.
pub(crate) const QUICK_SEEDS: usize = 3;

pub(crate) fn seeds() -> Vec<u64> {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .and_then(|text| text.parse::<u64>().ok())
    };
    let all = 1..=number("CORACLE_SWARM_SEEDS").unwrap_or(SEEDS);
    number("CORACLE_SWARM_SEED").map_or_else(|| all.collect(), |seed| vec![seed])
}

/// Runs seeds on every core; each run is on one thread.
pub(crate) fn run(seeds: &[u64]) -> Totals {
    let next = AtomicU64::new(0);
    let totals = Mutex::new(Totals::default());
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..threads.min(seeds.len()) {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    let report = seeds::run(*seed);
                    assert!(report.elapsed >= seeds::PHASE, "{report}");
                    assert!(
                        report.operations >= seeds::OPERATIONS && report.faults >= seeds::FAULTS,
                        "{report}"
                    );
                    let mut totals = totals.lock().unwrap();
                    *totals = totals.plus(&report.totals);
                }
            });
        }
    });
    totals.into_inner().unwrap()
}
