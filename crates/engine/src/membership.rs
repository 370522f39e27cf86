//! Who belongs to the cluster: the member list, the choice of voters, and removed members.

pub(crate) mod autopilot;
pub(crate) mod members;
pub mod removed_node;
pub(crate) mod small_members;
