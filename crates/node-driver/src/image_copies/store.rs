//! What the copies of images need of a runtime's store.

use std::fmt;

use coracle_api::cluster::images::ImageVersion;
use coracle_engine::member_controller::LocalImage;
use coracle_peers::transfer::Chunks;
use futures_util::future::BoxFuture;

/// Work in a store. The error is the reason of a failure.
pub(crate) type Work<'a, T> = BoxFuture<'a, Result<T, String>>;

/// The images of one runtime of a node. All names are canonical.
pub trait Store: fmt::Debug + Send + Sync {
    /// Whether it holds container images, and not WebAssembly.
    fn holds_containers(&self) -> bool;

    /// The names of the images that belong in the cluster's list although no pod has asked for
    /// them. It may wait for the disk.
    fn imported(&self) -> Vec<String>;

    /// The image of a name.
    fn find<'a>(&'a self, name: &'a str) -> Work<'a, Option<LocalImage>>;

    /// Fails if the store has an image of this name, and its copy is damaged.
    fn verify<'a>(&'a self, name: &'a str) -> Work<'a, ()>;

    /// The contents of an image that [`Self::find`] gave.
    fn export<'a>(&'a self, name: &'a str, found: &'a ImageVersion) -> Work<'a, Chunks>;

    /// Takes such contents in and verifies them. The name points at them only after the returned
    /// work.
    fn receive<'a>(&'a self, version: &'a ImageVersion, contents: Chunks)
    -> Work<'a, Work<'a, ()>>;

    /// Removes a name. An unknown one is no error.
    fn remove<'a>(&'a self, name: &'a str) -> Work<'a, ()>;
}
