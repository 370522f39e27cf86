//! The cluster's images: importing, listing and removing them.

use bytes::Bytes;
use coracle_api::Reason;
use coracle_routes::types::ImageRecord;

use super::Cluster;
use crate::{ClusterResult, Error, ErrorKind};

/// An image of the cluster, as [`Cluster::images`] lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImageSummary {
    /// The name that pods use in `image`, spelled as it was imported.
    pub name: String,
    /// `sha256:` and 64 hex digits: the digest of the WebAssembly binary, that of the archive or
    /// manifest if the image has files, or the ID of a container image.
    pub digest: String,
    /// The size of the WebAssembly binary and its files, or of the container image, in bytes.
    pub size: u64,
    /// The names of the nodes that have an imported image. It is empty for any other image, under
    /// [`crate::ClusterClock::Virtual`], and in the result of [`Cluster::import_image`].
    pub nodes: Vec<String>,
}

fn summary(record: ImageRecord) -> ImageSummary {
    ImageSummary {
        name: record.name,
        digest: record.digest,
        size: record.size,
        nodes: record.nodes,
    }
}

impl Cluster {
    /// Imports an image, as `coracle image import` does. The bytes are a WebAssembly module or
    /// component in binary or text format, or an OCI archive, of up to 256 MiB. An earlier image of
    /// this name is replaced.
    ///
    /// When this returns, a pod on any member can use the image. With several machines it waits up
    /// to ten seconds for a second copy, and logs a warning if there is none.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// # #[cfg(feature = "wasm")] {
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .nodes(1)
    ///     .start()
    ///     .await?;
    /// let image = cluster.import_image("empty:v1", "(module)").await?;
    /// assert!(image.digest.starts_with("sha256:"));
    /// assert_eq!(cluster.images().await?[0].name, "empty:v1");
    ///
    /// cluster.remove_image("empty:v1").await?;
    /// assert!(cluster.images().await?.is_empty());
    /// # }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the name or the bytes are invalid, if the cluster has 20,000 images already, or if
    /// this process is a worker or has no node that runs WebAssembly. It also fails if the cluster
    /// has no leader. This process then keeps the image, and the others learn of it later.
    pub async fn import_image(
        &self,
        name: &str,
        bytes: impl Into<Bytes>,
    ) -> ClusterResult<ImageSummary> {
        let server = self.server();
        let record = server.import_image(name, bytes.into()).await?;
        Ok(summary(record))
    }

    /// Lists the imported images of all members, and the pulled, built-in and container images of
    /// this process, as `coracle image list` does. WebAssembly images come first, ordered by name.
    ///
    /// # Errors
    ///
    /// Fails if this process has no node that runs WebAssembly.
    pub async fn images(&self) -> ClusterResult<Vec<ImageSummary>> {
        let server = self.server();
        let records = server.list_images().await?;
        Ok(records.into_iter().map(summary).collect())
    }

    /// Removes an image from all nodes, as `coracle image remove --force` does. Other machines
    /// delete their copies shortly afterwards, or when they are back online.
    ///
    /// This does not check whether the image is in use: a pod that still needs it cannot start
    /// again. [`Self::prune_images`] removes only unused images.
    ///
    /// # Errors
    ///
    /// Fails with [`ErrorKind::NotFound`] if no image has this name. It also fails for a built-in
    /// image, without a leader, and if a disk error keeps a node of this process from deleting its
    /// copy. A worker can only remove the images that it has added or pulled itself.
    pub async fn remove_image(&self, name: &str) -> ClusterResult<()> {
        let removal = self.server().remove_image(None, name);
        removal.await.map_err(|status| {
            if status.reason == Some(Reason::NotFound) {
                Error::new(ErrorKind::NotFound, status.message)
            } else {
                Error::api(&status)
            }
        })
    }

    /// Removes the imported images that nothing refers to, as `coracle image prune` does, and
    /// returns them. The cluster cannot get them back.
    ///
    /// An image is in use while a pod or a pod template of a built-in kind names it, for a
    /// container or a volume. That includes the earlier revisions that a workload keeps for a
    /// rollback, but not custom resources.
    ///
    /// Another task may have just imported an image, and be about to apply its workload. So if this
    /// method finds unused images, it waits three seconds, and spares those that have been used or
    /// imported again by then. On the system clock, it also spares the images of plugins for ten
    /// minutes after their import. The cluster removes those by itself once they are unused.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// # #[cfg(feature = "wasm")] {
    /// # let cluster = Cluster::builder().clock(ClusterClock::Virtual).nodes(1).start().await?;
    /// cluster.import_image("unused", "(module)").await?;
    /// let removed = cluster.prune_images().await?;
    /// assert_eq!(removed[0].name, "unused");
    /// # }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails on a worker, without a leader, and if a disk error keeps a node of this process from
    /// deleting a copy. Some images may have been removed by then.
    pub async fn prune_images(&self) -> ClusterResult<Vec<ImageSummary>> {
        let prune = self.server().prune_images(None, None);
        let records = prune.await?;
        Ok(records.into_iter().map(summary).collect())
    }
}
