//! What differs between Linux, macOS and Windows, in one module for each concern. The crate asks
//! the system and decides nothing.
//!
//! Sources for Windows: the Win32 reference of each function. `docs/reference/systems.md` says
//! which parts have run on which system.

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
    /// All of it, or this process's limit.
    pub capacity: u64,
    /// The part that this process can still get.
    pub available: u64,
}
