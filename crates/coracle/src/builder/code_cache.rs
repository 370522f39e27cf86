//! Where clusters in memory keep the machine code of their images.

use std::path::{Path, PathBuf};

use crate::ClusterBuilder;

/// The choice of a folder.
#[derive(Clone, Debug, Default)]
pub(crate) enum CodeCache {
    /// In cargo's target folder, if this program is a test or a bench there.
    #[default]
    BesideTests,
    At(PathBuf),
    Off,
}

impl ClusterBuilder {
    /// The folder in which a cluster in memory keeps the machine code of its images; `None` keeps
    /// no code. Members, tests and later runs then compile each image once. A cluster with a [data
    /// directory](Self::data_dir) keeps its code there instead.
    ///
    /// For a test or a bench that cargo has built, the default is `coracle-code` in its profile's
    /// folder, such as `target/debug`. Other programs have no default. The folder holds at most 256
    /// files and 1 GiB, and processes may share it.
    ///
    /// The folder must belong to this user, with mode 700. Otherwise the cluster logs a warning and
    /// compiles without it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// # let temporary = tempfile::tempdir()?;
    /// let folder = temporary.path().join("code");
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).nodes(1).code_cache(Some(folder.clone())).start().await?;
    /// assert!(folder.is_dir());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn code_cache(mut self, folder: Option<PathBuf>) -> Self {
        self.code_cache = folder.map_or(CodeCache::Off, CodeCache::At);
        self
    }
}

impl CodeCache {
    pub(crate) fn folder(&self) -> Option<PathBuf> {
        match self {
            Self::BesideTests => beside_tests(&std::env::current_exe().ok()?),
            Self::At(folder) => Some(folder.clone()),
            Self::Off => None,
        }
    }
}

/// Cargo puts tests into `deps`, and locks the folder above. `cargo clean` removes the code with
/// them.
fn beside_tests(program: &Path) -> Option<PathBuf> {
    let profile = program
        .parent()
        .filter(|folder| folder.ends_with("deps"))?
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
    fn only_a_test_in_cargos_folder_has_a_cache_by_default() {
        let profile = tempfile::tempdir().unwrap();
        let of = |program: &str| beside_tests(&profile.path().join(program));
        assert_eq!(of("deps/test-1"), None);
        std::fs::write(profile.path().join(".cargo-lock"), "").unwrap();
        assert_eq!(of("deps/test-1"), Some(profile.path().join("coracle-code")));
        assert_eq!((of("server"), of("examples/server")), (None, None));
    }
}
