//! The virtual CPU core that determines how long a guest's instructions take under virtual time.

use std::time::Duration;

/// The instructions (units of fuel) that a virtual core executes per microsecond.
///
/// At ten million instructions per second, a test simulates an hour of a spinning guest in about a
/// minute, and a program starts in milliseconds.
const FUEL_PER_MICROSECOND: u64 = 10;
/// The instructions that a virtual core executes per second.
pub(crate) const FUEL_PER_SECOND: u64 = FUEL_PER_MICROSECOND * 1_000_000;
/// The maximum length of a guest's turn, in instructions. This is ten milliseconds, after which a
/// spinning guest can be stopped.
pub(crate) const SLICE_FUEL_MAX: u64 = FUEL_PER_SECOND / 100;

/// The time that a virtual core takes for `fuel` instructions.
pub(crate) fn core_time(fuel: u64) -> Duration {
    Duration::from_nanos(fuel.saturating_mul(1_000 / FUEL_PER_MICROSECOND))
}
