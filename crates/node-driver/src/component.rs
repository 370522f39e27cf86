//! Calls of the functions that components export: from the host, from another member, and over HTTP.

mod client;
pub mod remote;
pub mod route;

pub use client::ComponentClient;
pub use client::Reach;
