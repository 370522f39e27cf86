//! Forgets the programs and the code of images that are gone.

use super::Compiler;
use crate::compiler::store::is_derived;

impl Compiler {
    /// Returns the size of the code that has outlived its image, in bytes.
    pub(crate) fn orphaned_code_size(&self) -> u64 {
        self.store.orphans_size()
    }

    /// Removes that code, and returns its size in bytes.
    pub(crate) fn remove_orphaned_code(&self) -> u64 {
        self.store.remove_orphans()
    }

    /// Forgets the programs of images that left the store without notice, because a newer pull
    /// replaced them.
    pub(crate) fn forget_orphans(&self) {
        let cached = self.program_cache.lock().digests();
        for digest in cached.iter().filter(|digest| self.is_orphan(digest)) {
            self.forget(digest);
        }
        self.store.refresh();
    }

    /// Forgets the programs with a digest, unless an image still has it. Their code stays in the
    /// store for as long as it has room.
    pub(crate) fn forget_if_orphan(&self, digest: &str) {
        if self.is_orphan(digest) {
            self.forget(digest);
            self.store.trim();
        }
    }

    /// Frees the disk space of an image's code. Running guests keep theirs, and the next container
    /// compiles the image again.
    pub(crate) fn remove_code(&self, digest: &str) {
        self.forget(digest);
        self.store.remove(digest);
    }

    fn is_orphan(&self, digest: &str) -> bool {
        !is_derived(digest) && !self.images.knows(digest) && !self.optimizations.keeps(digest)
    }

    fn forget(&self, digest: &str) {
        self.engines.release_large_pools();
        self.program_cache.lock().forget(digest);
    }
}
