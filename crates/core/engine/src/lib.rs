//! Composes `ControlPlane` and `NodeAgent` behind closed `Input` and `Output` enums.
//!
//! The engine only routes. Consensus is in `raft`, state in `store`, API semantics in `apiserver`,
//! and decisions in `controllers`, `scheduler` and `node`. The engine reads no clock and does no
//! I/O, which is left to a driver or the simulator.

mod bootstrap;
mod cluster_record;
mod control_plane;
pub mod credentials;
mod feature_level;
mod forward;
mod idle;
mod inbox;
mod input;
mod leader;
pub mod member_controller;
pub mod membership;
mod node_set;
mod output;
mod peer;
mod quorum;
mod readiness;
pub mod recovery;
mod request;
mod reserve;
pub mod settings;
mod statistics;
pub mod update;
pub mod worker;

pub use bootstrap::prebuilt::{PREBUILT_AT, prebuilt_store, unique_prebuilt_store};
pub use cluster_record::{CLUSTERS, ClusterRecord, PublicKeys};
pub use control_plane::{
    ControlPlane, ControlPlaneOptions, Restored, SNAPSHOT_AFTER_BYTES, default_controllers,
};
pub use feature_level::{
    FEATURE_LEVEL, HOST_ERRORS_LEVEL, NewerLevel, RESTORES_LEVEL, SHARED_BARRIERS_LEVEL,
    check_level, member_version,
};
pub use inbox::{InboxOrder, Priority};
pub use input::{CLOCK_DRIFT_MAX, Input, ProposalId, clock_jumped};
pub use leader::action::ActionId;
pub use leader::migration::migrate_backup;
pub use membership::autopilot::AutopilotOptions;
pub use membership::members::{MEMBERS, MEMBERS_MAX, MemberRecord, Wants};
pub use membership::small_members::{SmallMember, small_members};
pub use node_set::node_feed::NodeFeed;
pub use node_set::{FAKE_CAPACITY, NodeRequest, NodeSet, NodeSetInput, NodeSetOutput};
pub use output::{Output, ProposalOutcome};
pub use peer::{PEER_MESSAGE_BYTES_MAX, PeerMessage};
pub use quorum::QuorumLoss;
pub use readiness::{Published, Readiness, has_state};
pub use request::{
    Interrupted, Proposal, Reply, RequestHandler, Requester, Step, Wait, Waited, unavailable,
};
pub use statistics::{Counts, Statistics};
