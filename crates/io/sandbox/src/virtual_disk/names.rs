//! The names of a volume's open files, which a descriptor does not reveal. Only reports need them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cap_std::fs::Metadata;
use parking_lot::Mutex;

use super::inodes::Inodes;
use super::tree::Tree;
use crate::volume::{Identity, Location, identity, links};

/// The maximum number of file names that are cached for a volume.
const NAMES_MAX: usize = 4_096;

#[derive(Debug)]
pub(super) struct FileNames {
    directory: PathBuf,
    names: Mutex<BTreeMap<Identity, String>>,
}

impl FileNames {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            names: Mutex::default(),
        }
    }

    /// Returns the last component of an open file's path, unless it has been removed.
    pub(super) fn name_of(&self, found: &Metadata) -> Option<String> {
        if links(found) == 0 {
            return None;
        }
        if let Some(name) = self.names.lock().get(&identity(found)) {
            return Some(name.clone());
        }
        let mut inodes = Inodes::default();
        let tree = Tree::read(&self.directory, &mut inodes).ok()?;
        let name = match tree.entry_of(inodes.of(found)) {
            Some(entry) => entry.name.display().to_string(),
            None => "the volume's directory".to_owned(),
        };
        self.cache_name(found, name.clone());
        Some(name)
    }

    /// Records that a file has got this name. The machine may have reused its inode number.
    pub(super) fn learn_name(&self, at: &Location) {
        if let Ok(found) = at.metadata() {
            self.cache_name(&found, at.name.display().to_string());
        }
    }

    fn cache_name(&self, found: &Metadata, name: String) {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        names.insert(identity(found), name);
    }

    pub(super) fn clear(&self) {
        self.names.lock().clear();
    }
}
