//! Who belongs to the cluster: the member list, joins, the choice of voters, and removed members.

pub mod admission;
pub(crate) mod autopilot;
pub mod join_token;
pub(crate) mod members;
pub mod removed_node;
pub mod role_change;
pub(crate) mod small_members;
