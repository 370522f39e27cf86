//! The disk usage of pods.
//!
//! The node performs every write of a WebAssembly guest, so it can count each one and fail it at a
//! limit: see [`Meter`]. It does not see the writes of containers and functions, so it walks their
//! directories instead: see [`measure`]. The same walk gives a meter its initial count.
//!
//! A meter can also pass each change and sync to an observer: see `observer.rs`.

mod budget;
mod file;
mod ledger;
mod observer;
mod pod;
mod sync;
mod walk;

pub use self::budget::Full;
pub use self::file::{FileMeter, FileReader, Position};
pub use self::ledger::Meter;
pub(crate) use self::ledger::{BLOCK_BYTES, cost};
pub(crate) use self::observer::{Accessed, Addition, FileChange, Observer, Perform};
pub use self::pod::{ImageCopy, PodUsage};
pub use self::sync::SyncScope;
pub use self::walk::{Measured, WalkError, measure, measure_claims, measure_volumes};

#[cfg(test)]
mod tests;
