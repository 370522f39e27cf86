//! Stores a node agent's checkpoint in one file, which is replaced as a whole and encrypted because
//! it holds Secrets.

use coracle_disk::DataDirectory;
use coracle_node::{Checkpoint, CheckpointError};
use coracle_os::task::spawn_on_thread;

/// Why a stored checkpoint cannot be read.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Disk(#[from] coracle_disk::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Saves the checkpoint of a node.
#[derive(Clone, Debug)]
pub struct CheckpointStore {
    directory: DataDirectory,
    file: String,
}

impl CheckpointStore {
    /// Opens the node's file in this directory, and returns the stored checkpoint with it. An
    /// unreadable file counts as missing, and the agent then learns its pods from the API server.
    pub fn open(directory: DataDirectory, node: &str) -> (Self, Option<Checkpoint>) {
        let file = format!("nodes/{node}/checkpoint");
        let found = read(&directory, &file).unwrap_or_else(|error| {
            tracing::warn!(%error, "the node's checkpoint cannot be read and is not used");
            None
        });
        (Self { directory, file }, found)
    }

    /// Replaces the stored checkpoint durably, off the caller's thread.
    pub(crate) async fn save(self, checkpoint: Checkpoint) -> Result<(), CheckpointError> {
        let write = move || {
            self.directory
                .write(&self.file, &serde_json::to_vec(&checkpoint)?)
        };
        let written = spawn_on_thread(write).await.map_err(CheckpointError::new)?;
        written.map_err(|error| {
            tracing::error!(%error, "the node's checkpoint cannot be written");
            CheckpointError::new(error)
        })
    }
}

fn read(directory: &DataDirectory, file: &str) -> Result<Option<Checkpoint>, ReadError> {
    let Some(bytes) = directory.read(file)? else {
        return Ok(None);
    };
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(ReadError::Json)
}
