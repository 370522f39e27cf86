//! WASI for guests: files, sockets, outgoing HTTP and streams.
//!
//! No module here knows the data of a store. Each reaches its state through a view trait, such as
//! `FilesView`, which `guest.rs` implements. `platform.rs` has what a container's instances share.

pub(crate) mod allowed_hosts;
pub(crate) mod body_stream;
pub(crate) mod clients;
pub(crate) mod clock;
pub(crate) mod connector;
pub(crate) mod database;
pub(crate) mod environment;
pub(crate) mod exit;
pub(crate) mod filesystem;
pub(crate) mod host_function;
pub(crate) mod missing;
pub(crate) mod outgoing;
pub(crate) mod platform;
pub(crate) mod random;
pub(crate) mod sockets;
pub(crate) mod stdio;
pub(crate) mod timers;
pub(crate) mod whole_writes;
