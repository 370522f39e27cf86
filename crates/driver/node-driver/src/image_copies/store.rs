//! The interface that image replication needs from a runtime's store.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use coracle_api::cluster::images::ImageVersion;
use coracle_engine::member_controller::LocalImage;
use coracle_peers::transfer::Chunks;
use futures_util::future::BoxFuture;

use super::ReplicationError;

/// A store operation.
pub(crate) type Work<'a, T> = BoxFuture<'a, Result<T, ReplicationError>>;

/// The images of one runtime of a node. All names are canonical.
pub trait Store: fmt::Debug + Send + Sync {
    /// Returns whether the store holds container images rather than WebAssembly.
    fn stores_containers(&self) -> bool;

    /// Returns the names of the images that belong in the cluster's list even if no pod has asked
    /// for them. This may block on the disk.
    fn imported(&self) -> Vec<String>;

    fn find<'a>(&'a self, name: &'a str) -> Work<'a, Option<LocalImage>>;

    /// Fails if the store has a corrupt image with this name.
    fn verify<'a>(&'a self, name: &'a str) -> Work<'a, ()>;

    /// Streams the contents of an image that [`Self::find`] returned.
    fn export<'a>(&'a self, name: &'a str, found: &'a ImageVersion) -> Work<'a, Chunks>;

    /// Receives and verifies exported contents. The name only points at them once the returned
    /// future has run.
    fn receive<'a>(&'a self, version: &'a ImageVersion, contents: Chunks)
    -> Work<'a, Work<'a, ()>>;

    /// Protects exactly the images with these digests from the store's other users, if it has any.
    fn pin(&self, _digests: BTreeSet<String>) -> Work<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Begins to prepare an image for a quick start, without waiting for that.
    fn prepare<'a>(&'a self, _name: &'a str) -> Work<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The store's directory, if it is outside the node's.
    fn directory(&self) -> Option<PathBuf> {
        None
    }

    /// Removes a name. An unknown name is not an error.
    fn remove<'a>(&'a self, name: &'a str) -> Work<'a, ()>;
}
