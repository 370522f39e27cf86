//! The processor core of a guest under virtual time: how long its instructions take.

use std::time::Duration;

/// Instructions (units of fuel) that a virtual core carries out in a microsecond.
///
/// With ten million instructions a second a test simulates an hour of a spinning guest in about a
/// minute. The start of a program takes milliseconds.
const FUEL_A_MICROSECOND: u64 = 10;
/// Instructions that a virtual core carries out in a second.
pub(crate) const FUEL_A_SECOND: u64 = FUEL_A_MICROSECOND * 1_000_000;
/// The longest turn of a guest in instructions. It takes ten milliseconds, after which a spinning
/// guest can be stopped.
pub(crate) const SLICE_FUEL_MAX: u64 = FUEL_A_SECOND / 100;

/// The time that a virtual core takes for `fuel` instructions.
pub(crate) fn core_time(fuel: u64) -> Duration {
    Duration::from_nanos(fuel.saturating_mul(1_000 / FUEL_A_MICROSECOND))
}
