//! Serves a replicated volume to Linux containers through FUSE.
//!
//! The kernel checks permissions, keeps the page cache and grants locks. That is enough for `mmap`
//! and for SQLite's shared memory, because one node at a time writes to a volume. Each `write` goes
//! to the volume at once, and `fsync` waits for a majority of its copies.
//!
//! **The process that serves a mount must never use it.** A thread that waits for its own process's
//! reply cannot be killed once the other threads are gone, and it keeps the mount's connection
//! open. So mount points are outside the node's directories, and they appear empty: the volume is
//! in a subdirectory whose random name no listing shows. That name also vanishes with the mount, so
//! a container can never start on the bare mount point.

#![cfg(target_os = "linux")]

mod missing;
mod mount;
mod mount_point;
mod pins;
mod server;

pub use mount::{Mount, check, remedy};
pub use pins::{PinError, Pinned};
