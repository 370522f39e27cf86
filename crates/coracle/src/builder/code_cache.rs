//! The options that select where a cluster compiles code, and where it caches the result.

use std::path::PathBuf;

use coracle_member::config::CodeCache;

use crate::{ChildCompiler, ClusterBuilder};

impl ClusterBuilder {
    /// Compiles each image in a child process, with limits. Use this if others upload components.
    ///
    /// By default, and under virtual time, images are compiled in this process. The compiler can
    /// then reuse the functions that large images have in common, but nothing can limit or
    /// interrupt a compilation.
    ///
    /// ```no_run
    /// #[tokio::main]
    /// async fn main() -> Result<(), Box<dyn std::error::Error>> {
    ///     let compiler = coracle::ChildCompiler::init()?;
    ///     let cluster = coracle::Cluster::builder().compiler(compiler).start().await?;
    ///     cluster.shutdown().await?;
    ///     Ok(())
    /// }
    /// ```
    #[must_use]
    pub fn compiler(mut self, compiler: ChildCompiler) -> Self {
        self.config.compiler = Some(compiler);
        self
    }

    /// Sets the directory in which an in-memory cluster caches the machine code of its images, or
    /// disables the cache with `None`. With a cache, each image is compiled only once across
    /// members, tests and runs. A cluster with a [data directory](Self::data_dir) keeps its code
    /// there instead.
    ///
    /// For tests and benches built by cargo, the default is `coracle-code` in the profile's
    /// directory, such as `target/debug`. Other programs have no default. Besides the code of a
    /// node's own images, the directory holds at most 256 files and 1 GiB. It can be shared between
    /// processes.
    ///
    /// The directory must be owned by the current user and have mode 700. Otherwise, the cluster
    /// logs a warning and compiles without the cache.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// # let temporary = tempfile::tempdir()?;
    /// let directory = temporary.path().join("code");
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .nodes(1)
    ///     .code_cache(Some(directory.clone()))
    ///     .start()
    ///     .await?;
    /// assert!(directory.is_dir());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn code_cache(mut self, directory: Option<PathBuf>) -> Self {
        self.config.code_cache = directory.map_or(CodeCache::Off, CodeCache::At);
        self
    }
}
