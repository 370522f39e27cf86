//! A stub for the registry client in builds without the `registry` feature. Every pull fails with
//! an error that names the feature.

use std::path::PathBuf;
use std::sync::Arc;

use coracle_runtime::{ImageError, ImageInfo, Login};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};

use super::Registries;
use crate::store::{Image, ImageStore};

/// A fetcher that always fails, because this build lacks the `registry` feature.
#[derive(Debug)]
pub struct Fetcher(());

impl Fetcher {
    /// Accepts and ignores the arguments of the real client.
    pub fn new(_registries: Registries, _dir: PathBuf) -> Self {
        Self(())
    }

    /// Nothing is unpacked, so every limit holds.
    #[must_use]
    pub fn with_files_max(self, _bytes: u64) -> Self {
        self
    }

    /// Always fails with [`ImageError::Pull`].
    pub fn fetch<'a>(
        &'a self,
        _store: &'a Arc<ImageStore>,
        name: &'a str,
        _canonical: &'a str,
        _pod_logins: &'a [Login],
        _node_logins: &'a [Login],
    ) -> BoxFuture<'a, Result<(Image, ImageInfo), ImageError>> {
        ready(Err(needs_feature(name))).boxed()
    }

    /// Always fails with [`ImageError::Pull`].
    pub fn unpack<'a>(
        &'a self,
        name: &'a str,
        _logins: &'a [Login],
        _directory: PathBuf,
    ) -> BoxFuture<'a, Result<u64, ImageError>> {
        ready(Err(needs_feature(name))).boxed()
    }
}

fn needs_feature(image: &str) -> ImageError {
    ImageError::Pull(format!(
        "cannot pull image {image:?}: Coracle was built without the feature `registry`"
    ))
}
