//! Decides when a copy that has had [`Input::Stop`](super::Input::Stop) may be closed.
//!
//! Both rules take `published`, the state in this copy's report as the cluster has stored it. It
//! must come from the same view as the copy's latest placement.

use super::VolumeCopy;
use crate::placement::{CopyState, Roster};

impl VolumeCopy {
    /// Returns whether the other nodes know of the stop, and will not wait for this copy to lead.
    pub fn has_handed_over(&self, published: Option<CopyState>) -> bool {
        let has_successor = self.member.membership().voters.len() > 1;
        let must_resign = has_successor && self.member.is_leader();
        self.is_stop_published(published) && !must_resign
    }

    /// Returns whether this copy votes beside a primary, or may still get a vote. The primary could
    /// then not go on without it.
    ///
    /// A roster in which the copy has no vote does not settle that, because a promotion takes effect
    /// before the roster that records it. The copy is needed until all of these hold:
    ///
    /// 1. The controller knows of the stop, so it will not make the copy the writer.
    /// 2. The placement gives the copy no vote.
    /// 3. A roster of that placement's generation gives it none either. No leader acts on an earlier
    ///    placement from then on.
    pub fn is_needed_by_primary(&self, published: Option<CopyState>) -> bool {
        let own = self.identity.copy;
        let placement = &self.placement;
        if placement.primary.is_none_or(|primary| primary == own) {
            return false;
        }
        let proves_demotion = |roster: &Roster| {
            roster.incarnation == placement.incarnation
                && roster.generation >= placement.generation
                && !roster.voters.contains(&own)
        };
        // A copy that is catching up learns of the latest roster only from the placement.
        let is_demoted =
            proves_demotion(&self.state.header.roster) || proves_demotion(&placement.roster);
        !self.is_stop_published(published) || placement.should_vote(own) || !is_demoted
    }

    /// A lost copy goes on reporting that it is lost, which also keeps it from becoming the writer.
    fn is_stop_published(&self, published: Option<CopyState>) -> bool {
        self.is_stopping && published == Some(self.report().state)
    }
}
