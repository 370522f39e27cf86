//! The images of a build without a runtime.

use coracle_api::Status;
use coracle_base::Timestamp;
use coracle_engine::member_controller::ImportTimes;

use super::{ImageDetails, ImageRecord, Received, no_docker, no_store};

/// A stub for builds without a runtime, which have no store.
#[derive(Debug, Default)]
pub struct Images;

impl Images {
    pub(crate) fn forget(&self, _node: &str) {}

    pub fn release(&self) {}

    pub fn crash(&self, _target: &coracle_runtime::FaultTarget) -> bool {
        false
    }

    pub fn stores(
        &self,
        _node: &str,
    ) -> Vec<std::sync::Arc<dyn crate::image_copies::store::Store>> {
        Vec::new()
    }

    pub async fn list_containers(&self) -> Vec<ImageRecord> {
        Vec::new()
    }

    pub async fn load<A>(&self, name: &str, _archive: A) -> Result<ImageRecord, Status> {
        Err(no_docker(name))
    }

    pub async fn receive<C>(
        &self,
        _name: &str,
        _size: Option<u64>,
        _chunks: C,
    ) -> Result<Received, Status> {
        Err(no_store())
    }

    pub fn measure(&self, _name: &str, _file: &[u8]) -> Result<u64, Status> {
        Err(no_store())
    }

    pub fn import(&self, _name: &str, _file: &Received) -> Result<ImageRecord, Status> {
        Err(no_store())
    }

    pub fn list(&self) -> Result<Vec<ImageRecord>, Status> {
        Err(no_store())
    }

    pub fn inspect(&self, _name: &str) -> Result<ImageDetails, Status> {
        Err(no_store())
    }

    pub fn remove(&self, _name: &str) -> Result<(), Status> {
        Err(no_store())
    }

    pub fn remove_copies(&self, _name: &str) -> Result<bool, Status> {
        Ok(false)
    }

    pub fn import_times(&self) -> ImportTimes {
        ImportTimes::new()
    }

    pub fn import_time(&self, _name: &str) -> Option<Timestamp> {
        None
    }
}
