//! A model of directory entries on a faulty disk: the ones that are visible now, and the ones that
//! survive a power failure.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::Rng;

/// A directory entry, identified by the directory's inode and the file name.
type Name = (usize, String);

/// Maps directory entries to inodes.
#[derive(Debug, Default)]
pub(super) struct Names {
    now: BTreeMap<Name, usize>,
    disk: BTreeMap<Name, usize>,
    /// Changes that are not durable yet, oldest first. Each is atomic, as in a journaling file
    /// system.
    changes: Vec<Vec<(Name, Option<usize>)>>,
}

impl Names {
    pub(super) fn find(&self, directory: usize, name: &str) -> Option<usize> {
        self.now.get(&(directory, name.to_owned())).copied()
    }

    pub(super) fn list(&self, directory: usize) -> Vec<String> {
        self.now
            .range((directory, String::new())..(directory + 1, String::new()))
            .map(|((_, name), _)| name.clone())
            .collect()
    }

    /// Returns the inodes that have a name, or may regain one after a power failure.
    pub(super) fn nodes(&self) -> BTreeSet<usize> {
        let changed = self.changes.iter().flatten().filter_map(|(_, node)| *node);
        self.now
            .values()
            .chain(self.disk.values())
            .copied()
            .chain(changed)
            .collect()
    }

    pub(super) fn change(&mut self, change: Vec<(Name, Option<usize>)>) {
        apply(&mut self.now, &change);
        self.changes.push(change);
    }

    /// Persists the changes to a directory, along with the changes that they depend on.
    pub(super) fn sync(&mut self, directory: usize) {
        let mut needed = BTreeSet::new();
        let mut kept: Vec<_> = Vec::new();
        // Go from newest to oldest, because a change can only depend on earlier ones.
        for change in std::mem::take(&mut self.changes).into_iter().rev() {
            let names = || change.iter().map(|(name, _)| name);
            if names().any(|name| name.0 == directory || needed.contains(name)) {
                needed.extend(names().cloned());
                kept.push((true, change));
            } else {
                kept.push((false, change));
            }
        }
        for (durable, change) in kept.into_iter().rev() {
            if durable {
                apply(&mut self.disk, &change);
            } else {
                self.changes.push(change);
            }
        }
    }

    /// Simulates a power failure. Each pending change survives with odds `survival_tenths` in 10,
    /// unless it depends on a change that was lost.
    pub(super) fn lose(&mut self, rng: &mut Rng, survival_tenths: u64) {
        let mut lost = BTreeSet::new();
        for change in std::mem::take(&mut self.changes) {
            if rng.below(10) >= survival_tenths
                || change.iter().any(|(name, _)| lost.contains(name))
            {
                lost.extend(change.into_iter().map(|(name, _)| name));
            } else {
                apply(&mut self.disk, &change);
            }
        }
        self.now.clone_from(&self.disk);
    }
}

fn apply(names: &mut BTreeMap<Name, usize>, change: &[(Name, Option<usize>)]) {
    for (name, node) in change {
        match node {
            Some(node) => names.insert(name.clone(), *node),
            None => names.remove(name),
        };
    }
}
