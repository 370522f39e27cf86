//! In a healed cluster every image has two copies, and a removed image has none.

use coracle_api::cluster::images::{ClusterImage, IMAGES};
use coracle_engine::member_controller::{ImageCopies, listed_image};
use coracle_store::View;

use super::{Broken, Checked};
use crate::data_directory::DataDirectories;

/// Checks the stores of `nodes`, which are those of the cluster's members.
pub(crate) fn check(view: &View, directories: &DataDirectories, nodes: &[String]) -> Checked {
    let broken = |violation: String| {
        Err(Broken {
            property: "every image has its copies",
            violation,
        })
    };
    for object in view.list(&IMAGES, None) {
        let name = ClusterImage::name_in(object.key());
        let Some(entry) = listed_image(view, &name) else {
            return broken(format!("the removal of {name} does not finish"));
        };
        let has_copy = |node: &&String| {
            let stored = directories[*node].images.get(&name);
            stored.is_some_and(|image| image.version.checksum == entry.version.checksum)
        };
        let holders: Vec<&String> = nodes.iter().filter(has_copy).collect();
        let is_listed = |node: &&String| entry.holders().any(|holder| holder == *node);
        let listed: Vec<&String> = nodes.iter().filter(is_listed).collect();
        if listed.iter().any(|node| !holders.contains(node)) {
            return broken(format!(
                "{holders:?} have {name}, but {listed:?} are listed"
            ));
        }
        // An image whose holders are all lost stays in the list.
        if !listed.is_empty() && listed.len() < ImageCopies::WANTED.min(nodes.len()) {
            return broken(format!("only {listed:?} of {nodes:?} have {name}"));
        }
    }
    for node in nodes {
        let mut stored = directories[node].images.keys();
        if let Some(name) = stored.find(|name| listed_image(view, name).is_none()) {
            return broken(format!("{node} has {name}, which is not listed"));
        }
    }
    Ok(())
}
