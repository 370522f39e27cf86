//! No container writes to a copy that will be discarded. It writes only to the volume's current
//! directory.

use coracle_store::View;

use super::volume_copies::{Home, home};
use super::{Broken, Checked};
use crate::data_directory::DataDirectories;

/// Checks a write to the directory with this inode.
pub(crate) fn check(
    view: &View,
    directories: &DataDirectories,
    volume: &str,
    inode: u64,
) -> Checked {
    match home(view, directories, volume) {
        Some(Home { node, directory }) if directory.is_none_or(|home| home.inode != inode) => {
            Err(Broken {
                property: "no write to a discarded copy of a volume",
                violation: format!(
                    "{volume} is on {node}, but a container writes to another directory"
                ),
            })
        }
        _ => Ok(()),
    }
}
