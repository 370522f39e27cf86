//! Decides when a stopping node may exit without taking the majority from a primary.

use super::{CopyState, Observed, Placement};

/// Why a node that is stopping cannot leave a volume's primary alone yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demotion {
    /// The node's copy votes, or is meant to. The primary could not commit without it.
    Pending,
    /// The copy seems to have no vote, but may have just got one, or may still get one.
    Unconfirmed,
}

impl Placement {
    /// Returns the demotion that a stopping node must wait for, if there is one.
    ///
    /// A roster in which the node's copy has no vote proves nothing by itself, because a promotion
    /// takes effect before the roster that records it. The node may exit once all of these hold:
    ///
    /// 1. Its report tells the controller not to make the copy the writer.
    /// 2. The placement gives the copy no vote.
    /// 3. A roster of that placement's generation gives it none either. No leader acts on an earlier
    ///    placement from then on.
    ///
    /// This does not ask the copy itself, which a node that has just started has yet to open.
    pub fn demotion_of(&self, node: &str, observed: &Observed) -> Option<Demotion> {
        let primary = self.primary?;
        let copy = self.copy_on(node)?;
        // A copy runs only once the placement names its files.
        if copy.id == primary || copy.store.is_none() {
            return None;
        }
        let roster = self.roster(observed);
        if self.should_vote(copy.id) || roster.is_some_and(|it| it.voters.contains(&copy.id)) {
            return Some(Demotion::Pending);
        }
        let is_ruled_out = matches!(
            observed.report_of(copy).map(|report| report.state),
            Some(CopyState::Stopping | CopyState::Stalled | CopyState::Lost)
        );
        let is_confirmed = roster.is_some_and(|it| it.generation >= self.generation);
        (!is_ruled_out || !is_confirmed).then_some(Demotion::Unconfirmed)
    }
}
