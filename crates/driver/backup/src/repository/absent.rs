//! Takes the place of `repository` in a build without the feature `scheduled-backups`.

use coracle_base::Timestamp;
use coracle_engine::member_controller::{BackupOutcome, Listing, Series};
use coracle_member_handle::{Error, ErrorKind};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::directory::{Location, ScheduledBackup};
use crate::gather::Saver;
use crate::key::{BackupKey, Key};
use crate::parts::Opened;

pub(crate) const IS_BUILT: bool = false;

fn not_built<T>() -> Result<T, Error> {
    let message =
        "this program was built without the feature `scheduled-backups` of the crate coracle";
    Err(Error::new(ErrorKind::Invalid, message))
}

pub(crate) fn list(_: &Location, _: &BackupKey) -> Result<Vec<ScheduledBackup>, Error> {
    not_built()
}

pub(crate) fn choose(_: &Location, _: &BackupKey) -> Result<Chosen, Error> {
    not_built()
}

pub(crate) fn passphrase_file(_: &Key, _: &str) -> Result<String, Error> {
    not_built()
}

#[derive(Debug)]
pub(crate) enum Chosen {}

impl Chosen {
    pub(crate) fn open(&self) -> Result<Opened, Error> {
        match *self {}
    }
}

#[expect(dead_code, reason = "this build only refuses the work")]
pub(crate) struct Job {
    pub(crate) saver: Saver,
    pub(crate) series: Series,
    pub(crate) tasks: Handle,
    pub(crate) canceled: CancellationToken,
}

#[expect(clippy::unused_self, reason = "this build only refuses the work")]
impl Job {
    pub(crate) fn open(&self) -> Result<Listing, Error> {
        not_built()
    }

    pub(crate) fn save(&self, _: Timestamp) -> Result<BackupOutcome, Error> {
        not_built()
    }

    pub(crate) fn remove(&self, _: &[String]) -> Result<(), Error> {
        not_built()
    }
}
