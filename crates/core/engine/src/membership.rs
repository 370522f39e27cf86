//! Who belongs to the cluster: the member list, joins, the choice of voters, removals, and the
//! peers that a member admits.

pub mod admission;
pub(crate) mod autopilot;
pub mod dependents;
pub mod handover;
pub mod join_token;
pub mod known_networks;
pub(crate) mod members;
mod peer_table;
pub mod registration;
pub mod removed_node;
pub mod role_change;
pub mod shared_address;
pub(crate) mod small_members;
pub mod stop_order;

pub use peer_table::{HandshakeResponse, PeerTable, Rejection, Verdict};
