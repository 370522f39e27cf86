//! Profiles and core dumps of the WebAssembly containers in this process, as API responses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::annotations::core_dump::CORE_DUMP;
use coracle_api::{Reason, Status, Uid};
use coracle_runtime_wasm::{ProfileError, WasmRuntime};
use tokio::fs::File;
use tokio_util::io::ReaderStream;

use crate::component::Libraries;

/// A container of a pod that is bound to a node.
#[derive(Clone, Debug)]
pub struct Target {
    pub node: String,
    pub pod: Uid,
    pub container: String,
}

impl Target {
    fn runtime(&self, runtimes: &Libraries) -> Result<Arc<WasmRuntime>, Status> {
        runtimes.runtime(&self.node).ok_or_else(|| {
            let message = format!("node {:?} runs no WebAssembly containers now", self.node);
            Status::failure(503, Some(Reason::ServiceUnavailable), message)
        })
    }

    /// Records a profile for the Firefox Profiler.
    pub async fn profile(&self, runtimes: &Libraries, duration: Duration) -> Result<Bytes, Status> {
        let runtime = self.runtime(runtimes)?;
        let profile = runtime.profile(&self.pod, &self.container, duration).await;
        profile.map(Bytes::from).map_err(|error| match error {
            ProfileError::ContainerBusy | ProfileError::NoMemory(_) => {
                Status::failure(409, Some(Reason::Conflict), error.to_string())
            }
            ProfileError::Failed(_) => Status::internal(error.to_string()),
            _ => Status::bad_request(error.to_string()),
        })
    }

    /// Streams the container's last core dump.
    pub fn core_dump(&self, runtimes: &Libraries) -> Result<ReaderStream<File>, Status> {
        let runtime = self.runtime(runtimes)?;
        match runtime.core_dump(&self.pod, &self.container) {
            Some(Ok(file)) => Ok(ReaderStream::new(File::from_std(file))),
            Some(Err(error)) => Err(Status::internal(format!(
                "cannot read the core dump: {error}"
            ))),
            None => {
                let message = format!(
                    "container {:?} has no core dump; a node keeps one after a trap in a pod with \
                     the annotation {CORE_DUMP}: \"true\"",
                    self.container
                );
                Err(Status::failure(404, Some(Reason::NotFound), message))
            }
        }
    }
}
