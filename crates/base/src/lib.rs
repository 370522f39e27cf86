//! Basic types that every other crate shares: time as a value, seeded randomness, backoff, token
//! buckets, timers and the binary encoding.
//!
//! This crate never reads a clock, a file, a socket or the operating system's random number
//! generator. A [`Now`] is always passed in, and an [`Rng`] always has a seed.

mod backoff;
mod delay_queue;
mod panic;
mod rng;
mod time;
mod token_bucket;
pub mod wire;

pub use backoff::Backoff;
pub use delay_queue::DelayQueue;
pub use panic::{Panic, caught};
pub use rng::Rng;
pub use time::{
    Instant, Now, ParseTimestampError, Timestamp, exact_duration, human_duration, parse_duration,
};
pub use token_bucket::TokenBucket;
