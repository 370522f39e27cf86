//! Why the runtime cannot be opened.

use std::io;
use std::path::PathBuf;

/// Why the runtime cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A folder of the runtime's state.
    #[error("{action} {}", .path.display())]
    Io {
        /// The action that failed, as in `create`.
        action: &'static str,
        /// The path of the folder.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The image store cannot be opened.
    #[error(transparent)]
    Images(#[from] coracle_images::Error),
    /// An interface of the host program has a mistake, which the text names.
    #[error("{0}")]
    Interface(String),
    /// The size of guests' stacks is out of range.
    #[error("the stack of guests must have from 256Ki to 256Mi, not {0} bytes")]
    Stack(u64),
    /// The guest threads could not be started.
    #[error("start the threads of the Wasm runtime")]
    Threads(#[source] io::Error),
    /// Guests were to run inline, and the caller is in no current_thread runtime of tokio.
    #[error("guests run inline on a current_thread runtime of tokio only")]
    NotInline,
}

impl Error {
    /// An error about a folder, for `map_err`.
    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}
