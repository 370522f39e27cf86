//! Basic types that every other crate shares: time as a value, seeded randomness, backoff, token
//! buckets, timers, collections and the binary encoding.
//!
//! No result of this crate depends on a clock, a file, a socket or the operating system's random
//! number generator. A [`Now`] is always passed in, and an [`Rng`] always has a seed.

mod backoff;
mod causes;
mod collections;
mod delay_queue;
mod panic;
mod quorum;
mod rng;
mod time;
mod token_bucket;
pub mod wire;

pub use backoff::Backoff;
pub use causes::{causes, with_causes};
pub use collections::{Collect, LookupMap, OrderBy};
pub use delay_queue::DelayQueue;
pub use panic::{Panic, caught};
pub use quorum::majority;
pub use rng::Rng;
pub use time::{
    Instant, Now, ParseTimestampError, Timestamp, exact_duration, human_duration, parse_duration,
};
pub use token_bucket::TokenBucket;
