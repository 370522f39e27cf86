//! Calls of the functions that components export: from the host, from another member, and over
//! HTTP.

mod client;
mod libraries;
pub mod remote;
pub mod route;

pub use client::{ComponentClient, Reach};
pub use libraries::Libraries;
