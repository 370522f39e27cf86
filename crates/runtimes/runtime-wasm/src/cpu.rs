//! Schedules guests on the CPU: time slices, priorities, accounting and the threads that run them.

pub(crate) mod account;
pub(crate) mod lazy_pool;
pub(crate) mod placement;
pub(crate) mod priority;
pub(crate) mod shares;
pub(crate) mod shuffle;
pub(crate) mod shutdown;
pub(crate) mod slices;
pub(crate) mod spinning;
pub(crate) mod thread_time;
pub(crate) mod ticker;
pub(crate) mod virtual_core;
pub(crate) mod virtual_pod;
pub(crate) mod wakes;
