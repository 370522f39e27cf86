//! Tracks the images that this node has pulled from registries, for Engines that do not record an
//! image's origin.
//!
//! Without this, a pod that the registry denies could use an image that was pulled with another
//! pod's credentials.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// The maximum number of images remembered. The oldest are forgotten first.
const IMAGES_MAX: usize = 4_096;

/// Docker's IDs of the pulled images, oldest first.
#[derive(Debug)]
pub(crate) struct Fetched {
    file: PathBuf,
    ids: Mutex<VecDeque<String>>,
}

impl Fetched {
    /// Reads the list from a directory.
    pub(crate) fn read(directory: &Path) -> Self {
        let file = directory.join("fetched-images");
        let text = fs::read_to_string(&file).unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(%error, "the list of fetched images cannot be read: they may pass for images that were built here");
            }
            String::new()
        });
        let ids = text.lines().map(str::to_owned).collect();
        Self {
            file,
            ids: Mutex::new(ids),
        }
    }

    pub(super) fn has(&self, id: &str) -> bool {
        self.ids.lock().iter().any(|known| known == id)
    }

    pub(super) fn add(&self, id: &str) {
        let mut ids = self.ids.lock();
        if ids.iter().any(|known| known == id) {
            return;
        }
        ids.push_back(id.to_owned());
        while ids.len() > IMAGES_MAX {
            ids.pop_front();
        }
        let text: String = ids.iter().flat_map(|id| [id, "\n"]).collect();
        if let Err(error) = coracle_disk::write_file(&self.file, text.as_bytes()) {
            tracing::warn!(%error, "cannot save the list of fetched images: after a restart they may pass for images that were built here");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_fetched_is_known_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let fetched = Fetched::read(&directory.path().join("docker"));
        for number in 0..=IMAGES_MAX {
            fetched.ids.lock().push_back(number.to_string());
        }
        fetched.add("sha256:ab");
        let again = Fetched::read(&directory.path().join("docker"));
        assert!(again.has("sha256:ab") && !again.has("sha256:cd"));
        assert!(!again.has("0") && again.ids.lock().len() == IMAGES_MAX);
    }
}
