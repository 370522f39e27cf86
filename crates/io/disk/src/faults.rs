//! Fault injection tests for the log, its snapshots and the data directory. They check that
//! acknowledged writes survive and that the member can restart.
//!
//! Each test derives all randomness from its seed. `CORACLE_DISK_SEEDS` sets the number of seeds
//! per test.

mod bytes;
mod directory;
mod faulty_disk;
mod member;
mod names;
mod power;
mod volume;

pub(crate) use faulty_disk::{Fault, FaultyDisk};
pub(crate) use member::{HOME, ID, KEYS};

/// Returns the seeds to try. `CORACLE_DISK_SEEDS` overrides the default count.
fn seeds(default: u64) -> std::ops::Range<u64> {
    let requested = std::env::var("CORACLE_DISK_SEEDS").ok();
    0..requested.map_or(default, |seeds| {
        seeds.parse().expect("CORACLE_DISK_SEEDS is a number")
    })
}
