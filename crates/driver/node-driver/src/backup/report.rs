//! A backup that is being saved, and the report of what it does not contain.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_api::GroupResource;
use coracle_api::annotations::outgoing::KEY_VALUE_SERVER;
use coracle_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, PERSISTENT_VOLUMES, PODS, STATEFUL_SETS,
};
use coracle_api::storage::claim_of;
use coracle_api::storage::data::{PodData, Source};
use coracle_api::typed::{PersistentVolume, Pod};
use coracle_member_handle::{Error, ErrorKind};
use coracle_peers::transfer::Chunks;
use coracle_store::View;
use futures_util::StreamExt as _;
use tokio::sync::oneshot;

/// Pods, and the workloads that may have none right now, each with the JSON pointer to its pod.
const TEMPLATES: [(GroupResource, &str); 5] = [
    (PODS, ""),
    (DEPLOYMENTS, "/spec/template"),
    (STATEFUL_SETS, "/spec/template"),
    (DAEMON_SETS, "/spec/template"),
    (CRON_JOBS, "/spec/jobTemplate/spec/template"),
];

/// What the member knows about a backup that it has saved. The fields are like those of
/// [`super::BackupSummary`].
#[derive(Clone, Debug)]
pub struct BackupReport {
    pub key_file: Option<PathBuf>,
    pub missing: Vec<String>,
    pub left_out: Vec<String>,
}

/// A backup that is saved as it is read.
#[expect(missing_debug_implementations, reason = "a stream has none")]
pub struct BackupStream {
    pub chunks: Chunks,
    /// Arrives after the last chunk.
    pub(super) report: oneshot::Receiver<BackupReport>,
}

impl BackupStream {
    /// Writes the backup durably to a new file, in a directory that exists.
    pub async fn write_to(self, file: &Path) -> Result<BackupReport, Error> {
        let Self { mut chunks, report } = self;
        let stopped = || Error::new(ErrorKind::Stopped, "the backup was not written");
        let path = file.to_owned();
        let handle = tokio::runtime::Handle::current();
        // The writer blocks, so it runs on a blocking thread and pulls from the async stream there.
        let chunks = std::iter::from_fn(move || handle.block_on(chunks.next()));
        let written =
            tokio::task::spawn_blocking(move || coracle_disk::write_backup(&path, chunks));
        written
            .await
            .map_err(|source| stopped().because(source))??;
        report.await.map_err(|source| stopped().because(source))
    }
}

/// Describes the data that the workloads of one namespace, or of all, keep outside Coracle.
pub fn left_out(view: &View, namespace: Option<&str>) -> Vec<String> {
    let mut found = BTreeSet::new();
    for (resource, pointer) in &TEMPLATES {
        for object in view.list(resource, namespace) {
            let value = object.value(None);
            let Some(pod) = value.pointer(pointer).map(Pod) else {
                continue;
            };
            let workload = view.workload_of(object).key();
            let user = format!("{}/{}", workload.namespace, workload.name);
            // The claims follow below, because they keep their files without a pod.
            for volume in PodData::of(pod, |_| None).volumes {
                if let Source::HostPath(path) = volume.source {
                    found.insert(format!("the bind mount {path:?} of {user}"));
                }
            }
            if pod.metadata().annotations().get(KEY_VALUE_SERVER).is_some() {
                found.insert(format!(
                    "the keys of {user} on an external key-value server"
                ));
            }
        }
    }
    for volume in view.list(&PERSISTENT_VOLUMES, None) {
        if let Some(claim) = claim_of(volume)
            && namespace.is_none_or(|namespace| *claim.namespace == *namespace)
            && !PersistentVolume(&volume.value(None)).is_managed()
        {
            found.insert(format!(
                "the files of claim {}/{}, whose volume Coracle did not create",
                claim.namespace, claim.name
            ));
        }
    }
    found.into_iter().collect()
}
