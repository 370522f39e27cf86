//! The differences between Linux, macOS and Windows, with one module per concern. This crate only
//! wraps system calls and contains no policy.
//!
//! The Windows code follows the Win32 reference for each function. `docs/reference/systems.md`
//! lists which parts have been run on which system.

pub mod disk;
pub mod errno;
pub mod machine;
pub mod names;
pub mod private;
pub mod process;
pub mod thread;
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
