//! Operations on one container: create, exec, attach, resize, logs, listeners and statistics.

pub(crate) mod create;
pub(crate) mod exec;
pub(crate) mod listeners;
pub(crate) mod logs;
pub(crate) mod options;
pub(crate) mod pause;
pub(crate) mod process;
pub(crate) mod resize;
pub(crate) mod session;
pub(crate) mod stats;
