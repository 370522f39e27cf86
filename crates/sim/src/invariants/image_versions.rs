//! Only a user takes an image out of the list: by removing it, or by importing another version. A
//! node's outdated copy never replaces a later import.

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
    /// The checksums that have left the list. No two imports have the same one.
    retired: BTreeSet<String>,
}

impl ImageVersions {
    pub(crate) fn removal_requested(&mut self, name: &str) {
        *self.removals.entry(name.to_owned()).or_default() += 1;
    }

    /// Takes a change of an entry.
    pub(crate) fn changed(&mut self, change: &Change) -> Checked {
        let new = listed_checksum(change.new.as_ref());
        let old = listed_checksum(change.old.as_ref()).filter(|old| Some(old) != new.as_ref());
        let (Some(old), Some(object)) = (old, change.object()) else {
            return Ok(());
        };
        let name = ClusterImage::name_in(object.key());
        let removals = self.removals.entry(name.clone()).or_default();
        let violation = match new {
            Some(new) if self.retired.contains(&new) => {
                Some(format!("{name} went back from {old} to {new}"))
            }
            Some(_) => None,
            None if *removals == 0 => Some(format!("{name} was removed without a request")),
            None => {
                *removals -= 1;
                None
            }
        };
        self.retired.insert(old);
        violation.map_or(Ok(()), |why| {
            Err(Broken {
                property: "only a user replaces an image",
                why,
            })
        })
    }
}

fn listed_checksum(entry: Option<&Arc<Object>>) -> Option<String> {
    let image = ClusterImage::of(entry?).filter(|image| !image.is_removed)?;
    Some(image.version.checksum)
}
