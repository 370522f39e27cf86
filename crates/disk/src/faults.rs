//! The log, its snapshots and the directory around them on a disk that fails: acknowledged writes
//! survive, and the member starts.
//!
//! A test draws everything from its seed. `CORACLE_DISK_SEEDS` says how many seeds each test tries.

mod bytes;
mod directory;
mod forgetful;
mod member;
mod names;
mod power;

pub(crate) use forgetful::{Fault, Forgetful};
pub(crate) use member::{HOME, ID, KEYS};

/// The seeds that a test tries: `default`, or as many as the environment asks for.
fn seeds(default: u64) -> std::ops::Range<u64> {
    let asked = std::env::var("CORACLE_DISK_SEEDS").ok();
    0..asked.map_or(default, |seeds| {
        seeds.parse().expect("CORACLE_DISK_SEEDS is a number")
    })
}
