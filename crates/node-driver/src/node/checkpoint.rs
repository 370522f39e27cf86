//! Stores a node agent's checkpoint in one file, which is replaced as a whole and encrypted because
//! it holds Secrets.

use coracle_disk::DataDirectory;
use coracle_node::Checkpoint;

/// Saves the checkpoint of a node.
#[derive(Clone, Debug)]
pub struct Keeper {
    directory: DataDirectory,
    file: String,
}

impl Keeper {
    /// Opens the node's file in this directory, and returns the stored checkpoint with it. An
    /// unreadable file counts as missing, and the agent then learns its pods from the API server.
    pub fn open(directory: DataDirectory, node: &str) -> (Self, Option<Checkpoint>) {
        let file = format!("nodes/{node}/checkpoint");
        let found = read(&directory, &file).unwrap_or_else(|why| {
            tracing::warn!(%why, "the node's checkpoint cannot be read and is not used");
            None
        });
        (Self { directory, file }, found)
    }

    /// Replaces the stored checkpoint durably, off the caller's thread.
    pub(crate) async fn save(self, checkpoint: Checkpoint) -> Result<(), String> {
        let write = move || {
            self.directory
                .write(&self.file, &serde_json::to_vec(&checkpoint)?)
        };
        let written = tokio::task::spawn_blocking(write)
            .await
            .map_err(|error| error.to_string())?;
        written.map_err(|error| {
            tracing::error!(%error, "the node's checkpoint cannot be written");
            error.to_string()
        })
    }
}

fn read(directory: &DataDirectory, file: &str) -> Result<Option<Checkpoint>, String> {
    let Some(bytes) = directory.read(file).map_err(|error| error.to_string())? else {
        return Ok(None);
    };
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|error| error.to_string())
}
