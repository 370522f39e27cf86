//! The handlers for the cluster's settings, its backups and its injected faults.

use axum::body::Body;
use bytes::Bytes;
use coracle_api::Status;
use coracle_node_driver::volumes::Urgency;
use coracle_routes::table::{
    ChangeSettings, EndBackupSchedule, GetBackupKey, GetDiskReserve, GetSettings, InjectFaults,
    ListFaults, RemoveFaults, SaveSnapshot, SetBackupSchedule,
};
use coracle_routes::types::{BackupKeyFile, Empty};
use http::Response;

use super::{Incoming, Outcome, decode, reply};
use crate::fault::injector::Injector;
use crate::http::{admin, faults};

impl Incoming<'_> {
    pub(super) fn get_settings(&self) -> Response<Body> {
        reply(GetSettings, &self.server.replica.view().settings())
    }

    pub(super) async fn change_settings(&self, bytes: Bytes) -> Outcome {
        let credential = self.credential();
        // The change is merged into the stored settings as JSON.
        let change = coracle_engine::settings::ChangeSettings::parse(&bytes)?;
        if let Some(address) = change.shared_address() {
            self.server.api.check_shared_address(address).await?;
        }
        let settings = self.server.api.update(credential, change).await?;
        Ok(reply(ChangeSettings, &settings))
    }

    pub(super) async fn save_snapshot(&self, bytes: Bytes) -> Outcome {
        let user = &self.request.user;
        admin::snapshot(self.server, user, decode(SaveSnapshot, bytes)?).await
    }

    pub(super) fn get_disk_reserve(&self) -> Outcome {
        let reserve = self.server.saver().reserve(Urgency::Once);
        Ok(reply(GetDiskReserve, &reserve.map_err(Status::internal)?))
    }

    pub(super) fn get_backup_key(&self) -> Response<Body> {
        let contents = self.server.api.keyring.identity().backup_key_file();
        reply(GetBackupKey, &BackupKeyFile { contents })
    }

    pub(super) async fn set_backup_schedule(&self, bytes: Bytes) -> Outcome {
        let credential = self.credential();
        let change = decode(SetBackupSchedule, bytes)?;
        let backups = self.server.schedule_backups(credential, change).await?;
        Ok(reply(SetBackupSchedule, &backups))
    }

    pub(super) async fn end_backup_schedule(&self) -> Outcome {
        let credential = self.credential();
        self.server.end_backup_schedule(credential).await?;
        Ok(reply(EndBackupSchedule, &Empty {}))
    }

    pub(super) fn list_faults(&self) -> Outcome {
        Ok(reply(ListFaults, &faults::list(self.injector()?)))
    }

    pub(super) fn inject_faults(&self, bytes: Bytes) -> Outcome {
        faults::inject(self.injector()?, &self.server.replica.view(), &bytes)?;
        Ok(reply(InjectFaults, &faults::list(self.injector()?)))
    }

    pub(super) fn remove_faults(&self) -> Outcome {
        self.injector()?.heal();
        Ok(reply(RemoveFaults, &faults::list(self.injector()?)))
    }

    fn injector(&self) -> Result<&Injector, Status> {
        faults::injector(self.server.faults.as_deref())
    }
}
