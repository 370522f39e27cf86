//! The admitting side of a join: the stored join tokens, and the checks of a machine that presents
//! one. `coracle_peers::join` has the messages and the joining side.

mod gate;
mod token;

pub use gate::Gate;
pub(crate) use token::{create, list, revoke, sweep};
