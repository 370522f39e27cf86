//! Manages the directories of a node's local volumes: creates one for a new PersistentVolume, finds
//! it again after a move, and releases it with the volume.
//!
//! The volume controller decides which volumes exist. A directory without a volume is never
//! touched, because the cluster may have been restored from a backup that predates it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::migration;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::kept::KeptFiles;
use coracle_api::storage::{DIRECTORY, DIRECTORY_FAILED, VOLUME_PROTECTION, attribute};
use coracle_api::typed::PersistentVolume;
use coracle_api::{Method, Object, ObjectKey, Request, UserInfo};
use coracle_controllers::{Watch, volume_users};
use coracle_store::View;
use serde_json::{Value, json};

use super::{Context, DriverError, MemberController, Requeue, Step, kept_files_of};

/// How often a node checks whether the pods of a deleted volume have ended.
const USERS_POLL: Duration = Duration::from_secs(1);

/// A disk operation. The driver returns an error, or a [`Found`] that is empty except for `Find`.
#[derive(Debug, PartialEq, Eq)]
pub enum DirectoryCall {
    /// Looks for a volume's directory in the data directory, and then at the recorded path.
    Find {
        /// The directory's path relative to the data directory.
        tail: PathBuf,
        /// The path in the volume's annotation.
        recorded: Option<PathBuf>,
    },
    /// Records next to a directory which claim uses it.
    Provision {
        directory: PathBuf,
        /// Whether the driver first creates the directory, durably.
        create: bool,
        /// `NAMESPACE/NAME`; empty for a free volume.
        claim: String,
    },
    /// Durably removes a directory and its claim record. They need not exist.
    /// If the directory has files, the driver keeps them under another name.
    Release {
        directory: PathBuf,
        files: Box<KeptFiles>,
    },
}

/// The result of [`DirectoryCall::Find`].
#[derive(Debug, Default)]
pub struct Found {
    /// The absolute path that the directory has, or would have, in the data directory.
    pub own: PathBuf,
    /// The first of the two paths that is a directory.
    pub existing: Option<PathBuf>,
}

/// The controller of one node's volume directories.
#[derive(Debug)]
pub struct VolumeDirectories {
    pub node: String,
    /// The subdirectory of the data directory that holds the volumes.
    pub parent: &'static str,
}

impl VolumeDirectories {
    /// Returns the call that finds a volume's directory, or `None` if the volume is not on this
    /// node. It is used when another member asks for the volume's files.
    ///
    /// The view must be current, because a node that the volume has left may still have outdated
    /// files.
    pub fn find(&self, view: &View, name: &str) -> Option<DirectoryCall> {
        let value = view.typed::<Value>(&ObjectKey::new(PERSISTENT_VOLUMES, "", name))?;
        let volume = PersistentVolume(&value);
        let node = volume.local_node().or_else(|| volume.converting_from())?;
        if node != self.node {
            return None;
        }
        let tail = Path::new(self.parent).join(name);
        let recorded = recorded_path(&value, &tail);
        Some(DirectoryCall::Find { tail, recorded })
    }

    fn own_volume<'a>(&self, view: &'a View, key: &ObjectKey) -> Option<&'a Arc<Object>> {
        view.object(key)
            .filter(|volume| volume.attribute(attribute::NODE) == self.node)
    }
}

/// Returns the path in a volume's annotation, but only if it ends in `tail`. A client can edit the
/// annotation, and must not be able to make the node remove or send an arbitrary directory.
fn recorded_path(volume: &Value, tail: &Path) -> Option<PathBuf> {
    let recorded = volume["metadata"]["annotations"][DIRECTORY].as_str()?;
    Some(PathBuf::from(recorded)).filter(|path| path.ends_with(tail))
}

impl MemberController for VolumeDirectories {
    const NAME: &'static str = "volume-directories";
    type Call = DirectoryCall;
    type CallResult = Result<Found, DriverError>;

    fn watches() -> Vec<Watch> {
        vec![Watch::own(PERSISTENT_VOLUMES)]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Step<Self> {
        let Some(object) = self.own_volume(context.view, key) else {
            return Step::end(Requeue::OnChange);
        };
        // Until the leader has migrated it, the volume would look like one without a directory.
        if migration::migrated(object, 0).is_some() {
            return Step::end(Requeue::OnChange);
        }
        let volume = Volume {
            object: Arc::clone(object),
            value: object.value(None),
            node: self.node.clone(),
        };
        if !volume.has(DIRECTORY) && !volume.is_terminating() {
            // Add the finalizer before creating the directory, so that no deletion can miss the
            // directory.
            return volume.patch_metadata("finalizers", json!([DIRECTORY]));
        }
        let is_deleted = volume.is_terminating() && !volume.has(VOLUME_PROTECTION);
        let runs_here = |pod: &Arc<Object>| pod.attribute("spec.nodeName") == self.node;
        // The volume controller waits for these pods too, but anyone may have removed its finalizer.
        if is_deleted && volume_users(context.view, object).iter().any(runs_here) {
            return Step::end(Requeue::After(USERS_POLL));
        }
        let tail = Path::new(self.parent).join(&*key.name);
        let recorded = recorded_path(&volume.value, &tail);
        volume.call(
            DirectoryCall::Find {
                tail,
                recorded: recorded.clone(),
            },
            move |volume, found| {
                if is_deleted {
                    volume.release(found)
                } else {
                    volume.provision(found, recorded)
                }
            },
        )
    }
}

/// A volume of this node, as its reconcile first saw it.
struct Volume {
    object: Arc<Object>,
    value: Value,
    node: String,
}

impl Volume {
    fn has(&self, finalizer: &str) -> bool {
        self.object.metadata().has_finalizer(finalizer)
    }

    fn is_terminating(&self) -> bool {
        self.object.metadata().deletion_timestamp.is_some()
    }

    /// Releases the directory if the reclaim policy is `Delete`, and then the finalizer.
    fn release(self, found: Found) -> Step<VolumeDirectories> {
        if !self.has(DIRECTORY) {
            return self.clear_failure();
        }
        let release = |volume: Self| {
            volume.patch_metadata("$deleteFromPrimitiveList/finalizers", json!([DIRECTORY]))
        };
        if self.value["spec"]["persistentVolumeReclaimPolicy"] != "Delete" {
            return release(self);
        }
        // Release the directory even if it looks absent. It could reappear after a power failure, if
        // an earlier removal was killed before its sync.
        let directory = found.existing.unwrap_or(found.own);
        let files = Box::new(kept_files_of(&self.object, None));
        self.call(
            DirectoryCall::Release { directory, files },
            move |volume, _| release(volume),
        )
    }

    /// Creates the directory of a new volume, and records the path of a new or moved one.
    fn provision(
        self,
        Found { own, existing }: Found,
        recorded: Option<PathBuf>,
    ) -> Step<VolumeDirectories> {
        let Some(path) = own.to_str().map(str::to_owned) else {
            return self.fail("the data directory's path is not UTF-8");
        };
        let is_current = existing.is_some() && existing == recorded;
        let (directory, create) = match (existing, recorded) {
            (_, None) => (own, true),
            // Do not create an empty directory in place of a missing one, which would hide the data
            // loss.
            (None, Some(_)) => {
                let advice = "or restore the claim with `coracle volume restore`; to start empty, delete the claim";
                return self.fail(&format!("it is missing: move it to {path}, {advice}"));
            }
            (Some(existing), Some(_)) => (existing, false),
        };
        let claim = self.object.attribute(attribute::CLAIM).to_owned();
        self.call(
            DirectoryCall::Provision {
                directory,
                create,
                claim,
            },
            move |volume, _| {
                if is_current {
                    volume.clear_failure()
                } else {
                    volume.patch_metadata("annotations", json!({DIRECTORY: path}))
                }
            },
        )
    }

    fn call(
        self,
        call: DirectoryCall,
        then: impl FnOnce(Self, Found) -> Step<VolumeDirectories> + Send + 'static,
    ) -> Step<VolumeDirectories> {
        Step::<VolumeDirectories>::call(call, |_, _, result| match result {
            Ok(found) => then(self, found),
            Err(error) => self.fail(&error.to_string()),
        })
    }

    fn fail(&self, reason: &str) -> Step<VolumeDirectories> {
        let message = format!(
            "the directory of volume {} on node {:?}: {reason}",
            self.object.key().name,
            self.node
        );
        self.patch(
            "/status",
            json!({"status": {"reason": DIRECTORY_FAILED, "message": message}}),
            Requeue::Retry,
        )
    }

    fn clear_failure(&self) -> Step<VolumeDirectories> {
        if self.value["status"]["reason"] != DIRECTORY_FAILED {
            return Step::end(Requeue::OnChange);
        }
        self.patch(
            "/status",
            json!({"status": {"reason": null, "message": null}}),
            Requeue::OnChange,
        )
    }

    fn patch_metadata(&self, field: &str, value: Value) -> Step<VolumeDirectories> {
        self.patch(
            "",
            json!({"metadata": {"uid": self.object.metadata().uid, field: value}}),
            Requeue::OnChange,
        )
    }

    fn patch(
        &self,
        subresource: &str,
        patch: Value,
        on_success: Requeue,
    ) -> Step<VolumeDirectories> {
        let path = format!(
            "/api/v1/persistentvolumes/{}{subresource}",
            self.object.key().name
        );
        let request = Request::new(
            Method::Patch,
            path,
            UserInfo::admin("system:coracle:volumes"),
        )
        .query("fieldManager", "coracle-volumes")
        .content_type("application/strategic-merge-patch+json");
        Step::request(request.json(patch), move |_, _, response| {
            Step::end(if response.is_success() {
                on_success
            } else {
                Requeue::Retry
            })
        })
    }
}
