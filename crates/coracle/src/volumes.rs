//! The folders of a node's local volumes: made for a new PersistentVolume, found again after a move, and removed with it.
//!
//! The volume controller decides which volumes exist. A folder without a volume is never touched: an older backup may not know it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::{FOLDER, FOLDER_FAILED, VOLUME_PROTECTION, attribute};
use coracle_api::{Method, Object, ObjectKey, Request, UserInfo};
use coracle_controllers::Watch;
use coracle_images::files::{create_private_dir, remove_dir};
use futures_util::stream;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::ClusterBuilder;
use crate::claims::{self, VOLUMES};
use crate::reconciler::{Reconciler, Requeue};

/// The folders of one node.
#[derive(Debug)]
pub(crate) struct Folders {
    reconciler: Reconciler,
    node: String,
    /// The member's data directory.
    directory: Option<PathBuf>,
    /// Stands in for it in a cluster that keeps nothing, from the first volume on.
    temporary: OnceLock<TempDir>,
    #[cfg(feature = "docker")]
    docker: Option<PathBuf>,
}

impl Folders {
    pub(crate) fn new(
        reconciler: Reconciler,
        node: String,
        directory: Option<PathBuf>,
        settings: &ClusterBuilder,
    ) -> Self {
        #[cfg(not(feature = "docker"))]
        let _ = settings;
        Self {
            reconciler,
            node,
            directory,
            temporary: OnceLock::new(),
            #[cfg(feature = "docker")]
            docker: settings.docker.clone(),
        }
    }

    /// Runs until the member stops, and then removes the temporary volumes.
    pub(crate) async fn run(self) {
        let watches = [Watch::own(PERSISTENT_VOLUMES)];
        self.reconciler.run("volume-folders", &watches, stream::empty(), |key| self.reconcile(key)).await;
        if let Some(temporary) = self.temporary.get()
            && let Err(error) = self.remove(temporary.path().join(VOLUMES)).await
        {
            tracing::warn!(%error, "cannot remove the temporary volumes");
        }
    }

    /// Brings the folder and the volume into agreement, if the volume is on this node.
    async fn reconcile(&self, key: ObjectKey) -> Requeue {
        let own = self.reconciler.object(&key).filter(|volume| volume.attribute(attribute::NODE) == self.node);
        let Some(object) = own else { return Requeue::OnChange };
        let volume = object.value(None);
        let (is_done, subresource, patch) = match self.change_folder(&object, &volume).await {
            Ok(Some(metadata)) => (true, "", json!({"metadata": metadata})),
            Ok(None) if volume["status"]["reason"] != FOLDER_FAILED => return Requeue::OnChange,
            Ok(None) => (true, "/status", json!({"status": {"reason": null, "message": null}})),
            Err(error) => {
                let message = format!("the folder of volume {} on node {:?}: {error}", key.name, self.node);
                (false, "/status", json!({"status": {"reason": FOLDER_FAILED, "message": message}}))
            }
        };
        let path = format!("/api/v1/persistentvolumes/{}{subresource}", key.name);
        let request = Request::new(Method::Patch, path, UserInfo::admin("system:coracle:volumes"))
            .query("fieldManager", "coracle-volumes")
            .content_type("application/strategic-merge-patch+json");
        let is_written = self.reconciler.api.respond(request.json(patch)).await.is_success();
        if is_written && is_done { Requeue::OnChange } else { Requeue::Retry }
    }

    /// Does the next step on the disk. Returns the patch of the metadata that follows from it.
    async fn change_folder(&self, object: &Object, volume: &Value) -> io::Result<Option<Value>> {
        let (metadata, tail) = (object.metadata(), Path::new(VOLUMES).join(&*object.key().name));
        let has = |finalizer: &str| metadata.finalizers.iter().any(|name| name == finalizer);
        let (is_going, uid) = (metadata.deletion_timestamp.is_some(), &metadata.uid);
        if !has(FOLDER) && !is_going {
            // The finalizer comes before the folder, so that no deletion can miss the folder.
            return Ok(Some(json!({"uid": uid, "finalizers": [FOLDER]})));
        }
        let own = self.root()?.join(&tail);
        // A client may edit the annotation, and the folder that it names may get removed.
        let recorded =
            volume["metadata"]["annotations"][FOLDER].as_str().map(PathBuf::from).filter(|path| path.ends_with(&tail));
        let candidates = [Some(own.clone()), recorded.clone()];
        let found = blocking(|| Ok(candidates.into_iter().flatten().find(|path| path.is_dir()))).await?;
        if is_going && !has(VOLUME_PROTECTION) {
            if let Some(folder) =
                found.filter(|_| has(FOLDER) && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete")
            {
                self.remove(folder.clone()).await?;
                blocking(move || match fs::remove_file(claims::claim_file(&folder)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                    removed => removed,
                })
                .await?;
            }
            return Ok(has(FOLDER).then(|| json!({"uid": uid, "$deleteFromPrimitiveList/finalizers": [FOLDER]})));
        }
        let path = own.to_str().ok_or_else(|| io::Error::other("the data directory's path is not UTF-8"))?.to_owned();
        let is_current = found.is_some() && found == recorded;
        let folder = match (found, recorded) {
            (_, None) => blocking(move || make(&own).map(|()| own)).await?,
            (None, Some(_)) => {
                return Err(io::Error::other(format!("it is missing: move it to {path}, or delete the claim")));
            }
            (Some(found), Some(_)) => found,
        };
        let claim = object.attribute(attribute::CLAIM).to_owned();
        tokio::task::spawn_blocking(move || claims::record(&folder, &claim)).await?;
        if is_current {
            return Ok(None);
        }
        Ok(Some(json!({"uid": uid, "annotations": {FOLDER: path}})))
    }

    fn root(&self) -> io::Result<PathBuf> {
        match (&self.directory, self.temporary.get()) {
            (Some(directory), _) => std::path::absolute(directory),
            (None, Some(temporary)) => Ok(temporary.path().to_owned()),
            (None, None) => {
                let made = TempDir::with_prefix("coracle-volumes-")?;
                Ok(self.temporary.get_or_init(|| made).path().to_owned())
            }
        }
    }

    async fn remove(&self, folder: PathBuf) -> io::Result<()> {
        let path = folder.clone();
        let Err(error) = blocking(move || remove_dir(&path)).await else { return Ok(()) };
        // Containers write as any user, and only the Engine may remove such files.
        #[cfg(feature = "docker")]
        if let Some(socket) = self.docker.clone().filter(|_| error.kind() == io::ErrorKind::PermissionDenied) {
            return coracle_runtime_docker::remove_files(socket, folder).await.map_err(io::Error::other);
        }
        Err(error)
    }
}

/// Makes a folder durably. Every user of a container may write to it, while its parent keeps the machine's users out.
fn make(folder: &Path) -> io::Result<()> {
    folder.parent().map_or(Ok(()), create_private_dir)?;
    create_private_dir(folder)?;
    #[cfg(unix)]
    {
        fs::set_permissions(folder, std::os::unix::fs::PermissionsExt::from_mode(0o777))?;
        for level in folder.ancestors().take(3) {
            fs::File::open(level)?.sync_all()?;
        }
    }
    Ok(())
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
