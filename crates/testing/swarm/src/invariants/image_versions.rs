//! Only a user takes an image out of the list: by removing it, or by importing another version. An
//! outdated copy never replaces a later import, whether or not its node has listed it.
//!
//! The exception is the image of a plugin, which the cluster removes once it is unused.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::Object;
use coracle_api::cluster::images::{ClusterImage, is_plugin_image};
use coracle_store::Change;

use super::{Broken, Checked};

/// The history of the list.
#[derive(Debug, Default)]
pub(crate) struct ImageVersions {
    /// By name: how many removals users have requested that have not taken effect.
    removals: BTreeMap<String, u64>,
    /// The checksums of the versions that have left the list. No two imports have the same one.
    retired: BTreeSet<String>,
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
        self.retired.insert(old.version.checksum.clone());
        let Some(new) = listed(change.new.as_ref()) else {
            if is_plugin_image(name) {
                return Ok(());
            }
            let removals = self.removals.entry(name.clone()).or_default();
            if *removals == 0 {
                return broken(format!("{name} was removed without a request"));
            }
            *removals -= 1;
            return Ok(());
        };
        let checksum = &new.version.checksum;
        if self.retired.contains(checksum) {
            return broken(format!("{name} went back to {checksum}"));
        }
        Ok(())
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
