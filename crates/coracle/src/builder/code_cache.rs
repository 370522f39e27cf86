//! The option that selects where a cluster in memory caches compiled code.

use std::path::PathBuf;

use coracle_member::config::CodeCache;

use crate::ClusterBuilder;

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
        self.config.code_cache = folder.map_or(CodeCache::Off, CodeCache::At);
        self
    }
}
