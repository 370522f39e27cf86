//! Calls to the functions that components export, whether from the host, from another member or
//! over HTTP.

mod attempts;
mod call;
mod client;
mod libraries;
pub mod remote;
pub mod route;
mod transit;

pub use call::Call;
pub use client::{CallContext, ComponentClient, InvalidTarget};
pub use libraries::Libraries;
