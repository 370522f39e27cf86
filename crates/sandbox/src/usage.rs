//! The disk usage of pods.
//!
//! The node performs every write of a WebAssembly guest, so it can count each one and fail it at a
//! limit: see [`Meter`]. It does not see the writes of containers and functions, so it walks their
//! directories instead: see [`measure`]. The same walk gives a meter its initial count.

mod budget;
mod file;
mod ledger;
mod pod;
mod walk;

pub use self::budget::Full;
pub use self::file::{FileMeter, Position};
pub use self::ledger::Meter;
pub(crate) use self::ledger::{BLOCK_BYTES, cost};
pub use self::pod::PodUsage;
pub use self::walk::{Measured, WalkError, measure, measure_claims, measure_volumes};

#[cfg(test)]
mod tests;
