//! The words that every other crate shares: time as a value, seeded randomness, back-off, token
//! buckets, timers, and the binary encoding.
//!
//! This crate reads no clock, no file, no socket and no generator of the operating system. A
//! [`Now`] is always an argument, and an [`Rng`] always has a seed.

mod backoff;
mod delay_queue;
mod panic;
mod rng;
mod time;
mod token_bucket;
pub mod wire;

pub use backoff::Backoff;
pub use delay_queue::DelayQueue;
pub use panic::caught;
pub use rng::Rng;
pub use time::{Instant, Now, ParseTimestampError, Timestamp, human_duration};
pub use token_bucket::TokenBucket;
