//! The differences between Linux, macOS and Windows, with one module per concern. These modules
//! only wrap system calls and contain no policy.
//!
//! `task` and `watch` keep the operating system's threads and randomness from deciding the order of
//! tokio's tasks, so that a run under virtual time can be replayed.
//!
//! The Windows code follows the Win32 reference for each function. `docs/operate/install.md`
//! lists which parts have been run on which system.

pub mod abort;
pub mod disk;
pub mod errno;
pub mod input;
pub mod machine;
pub mod names;
pub mod private;
pub mod process;
pub mod task;
pub mod thread;
pub mod watch;
#[cfg(windows)]
mod win32;

/// An amount of memory, disk space, inodes or process ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// The total amount, or this process's limit.
    pub capacity: u64,
    /// The amount still available to this process.
    pub available: u64,
}
