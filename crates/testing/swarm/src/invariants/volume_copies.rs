//! Every volume has a complete copy: the directory on the volume's node has every record that a
//! container wrote, on any node. Only unsynced records may be lost, and only in a power failure.

use std::collections::BTreeMap;

use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::{self, attribute};
use coracle_api::{Object, ObjectKey};
use coracle_store::View;

use super::{Broken, Checked};
use crate::data_directory::{DataDirectories, DataDirectory, Directory};

/// The records that containers wrote, by volume name.
#[derive(Debug, Default)]
pub(crate) struct VolumeCopies(BTreeMap<String, Written>);

#[derive(Debug, Default)]
struct Written {
    synced: Vec<u64>,
    unsynced: Vec<u64>,
}

/// The place where a volume's files must be.
pub(super) struct Home<'a> {
    pub(super) node: &'a str,
    pub(super) directory: Option<&'a Directory>,
}

impl VolumeCopies {
    pub(crate) fn written(&mut self, volume: &str, record: u64) {
        let written = self.0.entry(volume.to_owned()).or_default();
        written.unsynced.push(record);
    }

    pub(crate) fn synced(&mut self, volume: &str) {
        if let Some(written) = self.0.get_mut(volume) {
            written.synced.append(&mut written.unsynced);
        }
    }

    pub(crate) fn power_lost(&mut self, lost: &[u64]) {
        for written in self.0.values_mut() {
            written.unsynced.retain(|record| !lost.contains(record));
        }
    }

    pub(crate) fn check(&self, view: &View, directories: &DataDirectories) -> Checked {
        for (volume, written) in &self.0 {
            let Some(Home { node, directory }) = home(view, directories, volume) else {
                continue;
            };
            let broken = |what: String| Broken {
                property: "no volume without a complete copy",
                violation: format!("{volume} is on {node}, which {what}"),
            };
            let directory = directory.ok_or_else(|| broken("has no directory for it".into()))?;
            // Records are appended in the order of their numbers.
            let is_missing = |record: &&u64| directory.records.binary_search(record).is_err();
            let records = written.synced.iter().chain(&written.unsynced);
            let missing: Vec<&u64> = records.filter(is_missing).collect();
            if !missing.is_empty() {
                return Err(broken(format!("lacks the records {missing:?}")));
            }
        }
        Ok(())
    }
}

/// `None` if nothing is promised about the volume's files: its claim is gone, or the disk of its
/// node is lost.
pub(super) fn home<'a>(
    view: &'a View,
    directories: &'a DataDirectories,
    volume: &str,
) -> Option<Home<'a>> {
    let object = view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", volume))?;
    let node = object.attribute(attribute::NODE);
    let data = directories.get(node)?;
    let directory = data.volumes.get(&DataDirectory::volume_path(node, volume));
    (has_claim(view, object) && !data.is_lost).then_some(Home { node, directory })
}

fn has_claim(view: &View, volume: &Object) -> bool {
    let claim = storage::claim_of(volume).and_then(|claim| view.object(&claim));
    claim.is_some_and(|claim| claim.attribute(attribute::VOLUME) == &*volume.key().name)
}
