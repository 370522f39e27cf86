//! Where in-memory clusters cache the compiled code of their images.

use std::path::{Path, PathBuf};

/// The location of the code cache.
#[derive(Clone, Debug, Default)]
pub enum CodeCache {
    /// Inside Cargo's target directory, if the running binary is a test or benchmark there.
    #[default]
    BesideTests,
    At(PathBuf),
    Off,
}

impl CodeCache {
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        match self {
            Self::BesideTests => beside_tests(&std::env::current_exe().ok()?),
            Self::At(directory) => Some(directory.clone()),
            Self::Off => None,
        }
    }
}

/// Detects a Cargo test binary: Cargo puts tests in `deps` and keeps a lock file in the parent
/// directory. `cargo clean` removes the cache along with the tests.
fn beside_tests(program: &Path) -> Option<PathBuf> {
    let profile = program
        .parent()
        .filter(|directory| directory.ends_with("deps"))?
        .parent()?;
    profile
        .join(".cargo-lock")
        .exists()
        .then(|| profile.join("coracle-code"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_test_in_cargos_directory_has_a_cache_by_default() {
        let profile = tempfile::tempdir().unwrap();
        let of = |program: &str| beside_tests(&profile.path().join(program));
        assert_eq!(of("deps/test-1"), None);
        std::fs::write(profile.path().join(".cargo-lock"), "").unwrap();
        assert_eq!(of("deps/test-1"), Some(profile.path().join("coracle-code")));
        assert_eq!((of("server"), of("examples/server")), (None, None));
    }
}
