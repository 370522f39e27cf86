//! Who belongs to the cluster: the member list, joins, the choice of voters, removals, and the
//! peers that a member admits.

pub mod admission;
pub(crate) mod autopilot;
pub mod join_token;
pub(crate) mod members;
pub mod removed_node;
pub mod role_change;
mod roster;
pub(crate) mod small_members;

pub use roster::{Rejection, Roster, Verdict, Welcome};
