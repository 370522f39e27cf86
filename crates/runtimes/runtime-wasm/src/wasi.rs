//! The imports available to guests: WASI's files, sockets and streams, and the host's interfaces.

pub(crate) mod allowed_hosts;
pub(crate) mod builtin;
pub(crate) mod clock;
pub(crate) mod connector;
pub(crate) mod environment;
pub(crate) mod filesystem;
pub(crate) mod host_function;
pub(crate) mod interface;
pub(crate) mod linker;
pub(crate) mod missing;
pub(crate) mod offers;
pub(crate) mod panics;
pub(crate) mod random;
pub(crate) mod sockets;
pub(crate) mod stdio;
mod timers;
