//! Finds the nodes of a snapshot by their paths.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_node_driver::volumes::capture::{BackupMemory, Borrowed};
use rustic_core::TreeId;
use rustic_core::repofile::{Node, Tree};

use super::store::{Indexed, to_io};

/// The memory of a directory, as a multiple of its JSON. It is held as text and as nodes, and rustic
/// reads its own copy of each directory of a parent.
const TREE_COPIES: u64 = 4;

/// It holds the directories above the last path, so a walk reads each only once.
pub(super) struct Lookup {
    repository: Arc<Indexed>,
    root: TreeId,
    memory: BackupMemory,
    /// A directory is `None` if the snapshot does not have it.
    open: Vec<(PathBuf, Option<Directory>)>,
}

struct Directory {
    tree: Tree,
    _borrowed: Borrowed,
}

impl Lookup {
    pub(super) fn new(repository: Arc<Indexed>, root: TreeId, memory: BackupMemory) -> Self {
        Self {
            repository,
            root,
            memory,
            open: Vec::new(),
        }
    }

    pub(super) fn node(&mut self, path: &Path) -> io::Result<Option<&Node>> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            return Ok(None);
        };
        let nodes = self.directory(parent)?;
        let index = nodes.binary_search_by(|node| (*node.name()).cmp(name));
        Ok(index.ok().map(|index| &nodes[index]))
    }

    pub(super) fn directory(&mut self, path: &Path) -> io::Result<&[Node]> {
        self.open.retain(|(open, _)| path.starts_with(open));
        if self.open.last().is_none_or(|(open, _)| open != path) {
            let id = match path.parent() {
                Some(_) => self.node(path)?.and_then(|node| node.subtree),
                None => Some(self.root),
            };
            let directory = id.map(|id| self.read(id)).transpose()?;
            self.open.push((path.to_owned(), directory));
        }
        let directory = self.open.last().and_then(|(_, it)| it.as_ref());
        Ok(directory.map_or(&[], |directory| &directory.tree.nodes))
    }

    fn read(&self, id: TreeId) -> io::Result<Directory> {
        let entry = self.repository.get_index_entry(&id);
        let bytes = u64::from(entry.map_err(|it| to_io(&it))?.data_length());
        Ok(Directory {
            _borrowed: self.memory.borrow(TREE_COPIES * bytes)?,
            tree: self.repository.get_tree(&id).map_err(|it| to_io(&it))?,
        })
    }
}
