//! Only a user takes an image out of the list: by removing it, or by importing another version. The
//! outdated copy of a listed holder never replaces a later import.
//!
//! A copy that its node fetched but failed to list can replace one. That is a known defect: a store
//! cannot tell such a copy from an import that a crash interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::Object;
use coracle_api::cluster::images::ClusterImage;
use coracle_store::Change;

use super::{Broken, Checked};

/// The history of the list.
#[derive(Debug, Default)]
pub(crate) struct ImageVersions {
    /// By name: how many removals users have requested that have not taken effect.
    removals: BTreeMap<String, u64>,
    /// By checksum: the nodes that were listed as holders when the version left the list. No two
    /// imports have the same checksum.
    former_holders: BTreeMap<String, BTreeSet<String>>,
}

impl ImageVersions {
    pub(crate) fn removal_requested(&mut self, name: &str) {
        *self.removals.entry(name.to_owned()).or_default() += 1;
    }

    /// Checks a change of an entry.
    pub(crate) fn changed(&mut self, change: &Change) -> Checked {
        let Some(old) = retired_by(change) else {
            return Ok(());
        };
        let name = &old.version.name;
        let broken = |violation| {
            Err(Broken {
                property: "only a user replaces an image",
                violation,
            })
        };
        let holders = old.holders().map(str::to_owned).collect();
        self.former_holders
            .insert(old.version.checksum.clone(), holders);
        let Some(new) = listed(change.new.as_ref()) else {
            let removals = self.removals.entry(name.clone()).or_default();
            if *removals == 0 {
                return broken(format!("{name} was removed without a request"));
            }
            *removals -= 1;
            return Ok(());
        };
        let checksum = &new.version.checksum;
        match self.former_holders.get(checksum) {
            Some(former) if new.holders().all(|node| former.contains(node)) => {
                broken(format!("{name} went back to {checksum}"))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the old entry if a change removes its version from the list.
pub(crate) fn retired_by(change: &Change) -> Option<ClusterImage> {
    let old = listed(change.old.as_ref())?;
    let new = listed(change.new.as_ref());
    let is_retired = new.is_none_or(|new| new.version.checksum != old.version.checksum);
    is_retired.then_some(old)
}

fn listed(entry: Option<&Arc<Object>>) -> Option<ClusterImage> {
    ClusterImage::of(entry?).filter(|image| !image.is_removed)
}
