//! No image is lost while a holder lives: a node that has stored the listed version of an image
//! keeps it. Only a user's command on that node, or the loss of its disk, may take it away.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::cluster::images::{ClusterImage, ImageVersion};
use coracle_engine::member_controller::listed_image;
use coracle_store::{Change, View};

use super::image_versions::retired_by;
use super::{Broken, Checked};
use crate::data_directory::DataDirectories;

/// The checksums of the versions that each node has stored, by image name and then node name.
#[derive(Debug, Default)]
pub(crate) struct ImageHolders(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

impl ImageHolders {
    pub(crate) fn stored(&mut self, node: &str, version: &ImageVersion) {
        let nodes = self.0.entry(version.name.clone()).or_default();
        let checksums = nodes.entry(node.to_owned()).or_default();
        checksums.insert(version.checksum.clone());
    }

    /// Records that a user has replaced or removed the image on this node.
    pub(crate) fn released(&mut self, node: &str, name: &str) {
        if let Some(nodes) = self.0.get_mut(name) {
            nodes.remove(node);
        }
    }

    /// Handles a change to the list. Nodes may discard a version that is no longer listed.
    pub(crate) fn changed(&mut self, change: &Change) {
        let Some(ClusterImage { version, .. }) = retired_by(change) else {
            return;
        };
        for checksums in self.0.entry(version.name).or_default().values_mut() {
            checksums.remove(&version.checksum);
        }
    }

    pub(crate) fn check(&self, view: &View, directories: &DataDirectories) -> Checked {
        for (name, nodes) in &self.0 {
            let Some(entry) = listed_image(view, name) else {
                continue;
            };
            let listed = &entry.version.checksum;
            for (node, _) in nodes.iter().filter(|(_, had)| had.contains(listed)) {
                let data = &directories[node];
                let stored = data.images.get(name).map(|image| &image.version.checksum);
                if stored != Some(listed) && !data.is_lost {
                    return Err(Broken {
                        property: "no image lost while a holder lives",
                        violation: format!("{node} had {name} at {listed}, and now has {stored:?}"),
                    });
                }
            }
        }
        Ok(())
    }
}
