//! Finds the replicated volumes that would stop if a member exited now.
//!
//! With two machines, the second one's copy votes while it is the writer. The primary takes that
//! vote over when the copy reports its stop, but it needs the copy for that change.

use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::attribute;
use coracle_raft::MemberId;
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::Demotion;

use crate::MemberRecord;

/// A volume whose primary may need the vote of a stopping node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeededVote {
    /// `NAMESPACE/NAME`.
    pub claim: String,
    /// Whether the primary's member responds, so that it is worth waiting for the demotion.
    pub is_awaited: bool,
}

/// Returns the volumes that may need the vote of `node`. The node waits while any of them
/// [is awaited](NeededVote::is_awaited), and tells the user about those that remain.
pub fn needed_votes(
    node: &str,
    view: &View,
    responds: impl Fn(MemberId) -> bool,
) -> Vec<NeededVote> {
    let mut responding = MemberRecord::all(view);
    responding.retain(|member| responds(member.id));
    let volumes = view.list(&PERSISTENT_VOLUMES, None);
    let needed = volumes.filter_map(|object| {
        let volume = ReplicatedVolume::stored(object)?;
        let placement = &volume.placement;
        let demotion = placement.demotion_of(node, &volume.observe(|_| None))?;
        let primary = placement.copy(placement.primary?)?;
        let is_awaited = responding.iter().any(|member| member.name == primary.node);
        // A primary that does not respond can neither confirm a demotion nor promote the copy.
        (is_awaited || demotion == Demotion::Pending).then(|| NeededVote {
            claim: object.attribute(attribute::CLAIM).to_owned(),
            is_awaited,
        })
    });
    needed.collect()
}
