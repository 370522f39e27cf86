//! A volume in its steady state, for the tests of the crates that decide about volumes.

use serde_json::Value;

use super::{ReplicatedVolume, placement_annotations, report_annotations};
use crate::placement::{
    CopyId, CopyState, Identity, PlacedCopy, Placement, Report, Roster, StoreId,
};

impl ReplicatedVolume {
    /// Returns a volume with a current copy on each node. The first one writes in epoch 1.
    #[doc(hidden)]
    pub fn example(nodes: &[&str]) -> Self {
        let voters: Vec<CopyId> = (1..=nodes.len() as u64).map(CopyId).collect();
        let generation = nodes.len() as u64;
        let mut volume = Self {
            placement: Placement {
                generation,
                incarnation: 1,
                founder: Some(CopyId(1)),
                epoch: 1,
                writer: Some(CopyId(1)),
                ..Placement::default()
            },
            ..Self::default()
        };
        for (id, node) in voters.iter().copied().zip(nodes.iter().copied()) {
            let store = StoreId(id.0);
            volume.placement.copies.push(PlacedCopy {
                id,
                node: node.to_owned(),
                incarnation: 1,
                store: Some(store),
                leaving: None,
            });
            let mut report = Report::new(Identity { copy: id, store }, CopyState::Current);
            report.roster = Roster {
                incarnation: 1,
                version: 1,
                generation,
                voters: voters.clone(),
                ..Roster::default()
            };
            volume.placement.roster.clone_from(&report.roster);
            volume.reports.insert(node.to_owned(), report);
        }
        volume
    }

    /// Returns the annotations from which [`Self::of`] reads this placement and these reports.
    #[doc(hidden)]
    pub fn annotations(&self) -> Value {
        let reports = self.reports.iter();
        let mut annotations = placement_annotations(&self.placement);
        for patch in reports.map(|(node, report)| report_annotations(node, Some(report))) {
            for (key, value) in patch.as_object().into_iter().flatten() {
                annotations[key] = value.clone();
            }
        }
        annotations
    }
}
