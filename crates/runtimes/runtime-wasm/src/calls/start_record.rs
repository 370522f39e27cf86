//! A file in a pod's directory which records that one of its libraries has started.
//!
//! With it, a restarted node creates the container without reading its image, and starts the library
//! at its first call. A library that has never started gets no such trust, because a ready pod would
//! complete its rollout. The file is not synced: without it, the library just starts at once.

use std::fs;
use std::path::PathBuf;

use coracle_os::task::spawn_blocking;
use serde::{Deserialize, Serialize};

/// What a library's start depended on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartRecord {
    /// Other versions may have to compile the image again, which no call should wait for.
    versions: String,
    digest: String,
    pub(crate) imports: Vec<String>,
    host_imports: Vec<String>,
}

impl StartRecord {
    pub(crate) fn new(digest: &str, imports: &[String], host_imports: Vec<String>) -> Self {
        Self {
            versions: format!(
                "{} {}",
                env!("CARGO_PKG_VERSION"),
                wasmtime_environ::VERSION
            ),
            digest: digest.to_owned(),
            imports: imports.to_vec(),
            host_imports,
        }
    }

    pub(crate) async fn read(path: PathBuf) -> Option<Self> {
        let read = spawn_blocking(move || fs::read(path).ok()).await.ok()?;
        serde_json::from_slice(&read?).ok()
    }

    pub(super) async fn write(self, path: PathBuf) {
        let writing = spawn_blocking(move || fs::write(path, serde_json::to_vec(&self)?));
        if let Ok(Err(error)) = writing.await {
            tracing::debug!(%error, "cannot record the start of a library");
        }
    }

    pub(super) async fn remove(path: PathBuf) {
        if let Ok(Err(error)) = spawn_blocking(move || fs::remove_file(path)).await {
            tracing::warn!(%error, "cannot remove the record of a library's start");
        }
    }
}
