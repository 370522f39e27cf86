//! Runs a node's copies of replicated volumes, and lets its pods mount them.
//!
//! `coracle-volume` makes the decisions. This crate gives its state machines their files, links,
//! threads and timers. Read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `host`, `hosts` | starting, stopping and deleting the copies of a node, and finding a node's host |
//! | `running` | one running copy: its steps, its timer and its work on disk |
//! | `backend` | the file systems that pods and backups use |
//! | `threads` | the threads and links that all copies of a node share |
//! | `files` | the directories of the copies |
//! | `kept` | the files of deleted and replaced volumes, of both classes |
//! | `status`, `metrics` | the live state of the copies |
//! | `virtual_time` | what takes the place of the copies under virtual time |

mod backend;
mod files;
mod host;
mod hosts;
pub mod kept;
mod metrics;
mod running;
mod status;
mod threads;
mod virtual_time;

pub use files::{COPIES_DIRECTORY, claim_of_copy};
pub use host::{HostOptions, VolumeHost};
pub use hosts::VolumeHosts;
pub use status::{CopyStatus, has_reported_shutdown, list_volumes};
pub use virtual_time::{NodeLinks, VirtualHost, VirtualOptions, VirtualVolumes};

#[cfg(test)]
mod tests;
