//! The kept files of all nodes, and which of them are known to have every synced write.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api::storage::kept::{CopyPosition, KeptFiles};
use coracle_base::{OrderBy as _, majority};
use serde::{Deserialize, Serialize};

/// The files that the nodes keep of deleted and replaced claims.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KeptInventory {
    /// The former states of claims, newest first.
    pub versions: Vec<KeptVersion>,
    /// The nodes that could not be asked, each with the reason. They may keep more.
    pub unknown: BTreeMap<String, String>,
}

/// A former state of a claim.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeptVersion {
    /// The files on one node, or the copies of a replicated volume with the most advanced first. It
    /// is never empty.
    pub held: Vec<HeldFiles>,
    /// Whether the first entry of `held` is known to have every synced write.
    pub is_current: bool,
    /// The nodes that are each essential: without such a node, the remaining files would not be
    /// known to have every synced write.
    pub needed_nodes: Vec<String>,
}

impl KeptVersion {
    /// Returns what the node with the most advanced copy says about the files.
    pub fn files(&self) -> &KeptFiles {
        &self.held[0].files
    }

    pub fn is_orphaned(&self) -> bool {
        self.held[0].is_orphaned
    }

    /// Returns why the files are kept, in one word.
    pub fn reason(&self) -> String {
        if self.is_orphaned() {
            return "orphaned".to_owned();
        }
        self.files().reason.to_string()
    }

    pub fn nodes(&self) -> BTreeSet<&str> {
        self.held.iter().map(|held| held.node.as_str()).collect()
    }

    /// Returns the nodes, separated by commas.
    pub fn node_list(&self) -> String {
        Vec::from_iter(self.nodes()).join(", ")
    }

    /// Describes the version in one line. Control characters are escaped, because the text may come
    /// from a worker.
    pub fn describe(&self) -> String {
        let files = self.files();
        let text = format!(
            "{}: {}, {} at {}, on {}",
            files.id,
            files.title(),
            self.reason(),
            files.time(),
            self.node_list()
        );
        text.escape_debug().to_string()
    }
}

/// Kept files on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeldFiles {
    /// The node's name.
    pub node: String,
    /// Whether the node is a worker, which can claim to have any files.
    pub is_worker: bool,
    /// Whether this is a directory that the node has found without a volume.
    pub is_orphaned: bool,
    /// What the node says about the files.
    pub files: KeptFiles,
}

impl HeldFiles {
    /// The end of the copy's log, if this is an intact copy of a replicated volume.
    pub fn position(&self) -> Option<CopyPosition> {
        self.files.copy.as_ref()?.position
    }
}

impl KeptInventory {
    /// Groups the copies of each replicated volume, and judges every version.
    pub fn new(all: Vec<HeldFiles>, unknown: BTreeMap<String, String>) -> Self {
        let mut copies: BTreeMap<String, Vec<HeldFiles>> = BTreeMap::new();
        let mut versions = Vec::new();
        for held in all {
            // A worker has no copies, and must not pass its files off as the most advanced one.
            if held.files.copy.is_some() && !held.is_worker {
                copies.entry(held.files.id.clone()).or_default().push(held);
            } else {
                versions.push(KeptVersion::new(vec![held]));
            }
        }
        versions.extend(copies.into_values().map(KeptVersion::new));
        versions.order_by_key(|version| Reverse(version.held[0].files.time()));
        Self { versions, unknown }
    }
}

impl KeptVersion {
    fn new(mut held: Vec<HeldFiles>) -> Self {
        held.order_by_key(|copy| Reverse(copy.position()));
        let is_needed = |node: &&String| {
            let others: Vec<_> = held.iter().filter(|it| it.node != **node).collect();
            !is_current(&others)
        };
        let nodes = held.iter().map(|copy| &copy.node);
        Self {
            is_current: is_current(&Vec::from_iter(&held)),
            needed_nodes: nodes.filter(is_needed).cloned().collect(),
            held,
        }
    }
}

/// Whether the first of these copies is known to have every synced write.
///
/// As in a Raft election, the most advanced log among a majority of the voters has every committed
/// entry. A local volume has only one set of files, so that is always current.
fn is_current(most_advanced_first: &[&HeldFiles]) -> bool {
    let Some(first) = most_advanced_first.first() else {
        return false;
    };
    first.files.copy.as_ref().is_none_or(|copy| {
        let is_present = |voter: &&String| {
            let mut copies = most_advanced_first.iter();
            copies.any(|held| held.node == **voter && held.position().is_some())
        };
        copy.voters.iter().filter(is_present).count() >= majority(copy.voters.len())
    })
}

#[cfg(test)]
mod tests {
    use coracle_api::storage::kept::KeptCopy;

    use super::*;

    #[test]
    fn a_version_needs_each_node_without_which_its_copies_are_no_majority() {
        let copy_on = |node: &&str| HeldFiles {
            node: (*node).to_owned(),
            is_worker: false,
            is_orphaned: false,
            files: KeptFiles {
                copy: Some(KeptCopy {
                    voters: ["a", "b", "c"].map(str::to_owned).into(),
                    position: Some(CopyPosition::default()),
                }),
                ..KeptFiles::default()
            },
        };
        let cases: [(&[&str], bool, &[&str]); 3] = [
            (&["a", "b", "c"], true, &[]),
            (&["a", "b"], true, &["a", "b"]),
            (&["a"], false, &["a"]),
        ];
        for (nodes, is_current, needed) in cases {
            let version = KeptVersion::new(nodes.iter().map(copy_on).collect());
            assert_eq!(version.is_current, is_current, "{nodes:?}");
            assert_eq!(version.needed_nodes, needed);
        }
    }
}
