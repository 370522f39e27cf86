//! Fetches what a backup has from the members: the state, the images and the volumes.

mod instant;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_api::resources::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::{RESTORE_PENDING, attribute, claim_attribute, claim_of, is_staging};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_api::{ObjectKey, Status};
use coracle_base::OrderBy as _;
use coracle_credentials::identity::Identity;
use coracle_credentials::keyring::Keyring;
use coracle_engine::recovery::instant::holders_of;
use coracle_member_handle::inbox::Message;
use coracle_member_handle::replica::{Replica, stopping};
use coracle_node_driver::image_copies::ImageReplicator;
use coracle_node_driver::volumes::Volumes;
use coracle_peers::transfer::Chunks;
use coracle_runtime::canonical_image_name;
use coracle_store::View;
use tokio::sync::oneshot;

pub(crate) use self::instant::Captured;
use crate::parts::Part;

/// A member's access to all that a backup has.
#[derive(Clone, Debug)]
pub struct Saver {
    pub keyring: Arc<Keyring>,
    pub images: ImageReplicator,
    pub volumes: Volumes,
    /// A cluster in memory has neither of these directories.
    pub data_dir: Option<PathBuf>,
    /// The directory of the data key, which also gets the backup key.
    pub key_directory: Option<PathBuf>,
}

/// What the member knows about a backup that it has saved. The fields are like those of
/// [`crate::BackupSummary`].
#[derive(Clone, Debug)]
pub struct BackupReport {
    pub key_file: Option<PathBuf>,
    pub missing: Vec<String>,
    pub left_out: Vec<String>,
}

/// Why a backup lacks a part. It is recorded for the user.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Lack(pub(crate) String);

/// The cluster's state and keys.
pub(crate) struct State {
    pub(crate) identity: Arc<Identity>,
    pub(crate) view: View,
    /// The last log entry that the view includes.
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// An imported image.
pub(crate) struct Image {
    pub(crate) part: Part,
    pub(crate) canonical_name: String,
    pub(crate) checksum: String,
    holders: Vec<String>,
}

/// A volume that has files.
pub(crate) struct Volume {
    pub(crate) name: String,
    /// `NAMESPACE/NAME`, or empty.
    pub(crate) claim: String,
    /// Whether that claim still exists, and has this volume.
    #[cfg_attr(
        not(feature = "scheduled-backups"),
        expect(dead_code, reason = "only a repository needs it")
    )]
    pub(crate) is_bound: bool,
}

impl Volume {
    pub(crate) fn part(&self) -> Part {
        Part::Volume {
            name: self.name.clone(),
            claim: self.claim.clone(),
        }
    }
}

/// What volumes are saved for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Backup,
    /// The restore of a namespace saves what it is about to replace.
    Undo,
}

impl Purpose {
    /// Whether to leave out a volume, because a restore may have replaced only some claims of its
    /// namespace so far.
    fn leaves_out(self, view: &View, volume: &str) -> bool {
        let volume = view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", volume));
        let claim = volume.and_then(|it| view.object(&claim_of(it)?));
        self == Self::Backup
            && claim.is_some_and(|claim| {
                let value = claim.value(None);
                let metadata = PersistentVolumeClaim(&value).metadata();
                metadata.unfinished_restore().is_some()
            })
    }
}

/// The volumes of a backup.
pub(crate) struct Inventory {
    pub(crate) purpose: Purpose,
    /// Those that wait for a restore.
    pub(crate) unfilled: Vec<Part>,
    /// Each group comes from one instant. First the claims of each namespace, in the order of their
    /// names, and then each volume that has no claim.
    pub(crate) groups: Vec<Vec<Volume>>,
}

impl Saver {
    pub(crate) fn replica(&self) -> &Replica {
        &self.volumes.link.replica
    }

    /// Returns a state with every write that was acknowledged before this call.
    pub(crate) async fn state(&self) -> Result<State, Status> {
        let replica = self.replica();
        replica.check_is_full()?;
        replica.read().await?;
        // Read the keys before the state. A restored member can follow its state to newer keys, but
        // never to older ones.
        let mut identity = self.keyring.identity();
        if replica.clock.is_virtual() {
            // Keys that come from a seed are not secret, so a restored cluster must not have them.
            let fresh = Identity::generate(identity.pod_range, None).map_err(Status::internal)?;
            identity = Arc::new(fresh);
        }
        let (reply, state) = oneshot::channel();
        replica.control_loop.send(Message::State(reply)).await;
        let (view, (index, term)) = state.await.map_err(|_| stopping())?;
        Ok(State {
            identity,
            view,
            index,
            term,
        })
    }

    /// Lists the imported images, or those among them that have one of these names.
    pub(crate) async fn list_images(&self, only: Option<&[String]>) -> Vec<Image> {
        let mut images = Vec::new();
        for (canonical_name, version, mut holders) in self.images.for_backup().await {
            let is_named =
                |it: &String| canonical_image_name(it).is_ok_and(|it| it == canonical_name);
            if only.is_some_and(|names| !names.iter().any(is_named)) {
                continue;
            }
            // Try the nodes of this process first.
            holders.order_by_key(|node| self.images.link.remote.has(node));
            images.push(Image {
                checksum: version.checksum.clone(),
                part: Part::Image {
                    is_container: version.architecture.is_some(),
                    name: version.name,
                    checksum: version.checksum,
                },
                canonical_name,
                holders,
            });
        }
        images
    }

    pub(crate) async fn fetch_image(&self, image: &Image) -> Result<Chunks, Lack> {
        let mut lack = Lack("no node has it".into());
        for node in &image.holders {
            match self
                .images
                .contents(node, &image.canonical_name, &image.checksum)
                .await
            {
                Ok(chunks) => return Ok(chunks),
                Err(cause) => lack = Lack(format!("node {node:?}: {cause}")),
            }
        }
        Err(lack)
    }
}

/// Returns the UID of the `kube-system` namespace, which identifies a cluster.
pub(crate) fn cluster_of(view: &View) -> String {
    let system = view.object(&ObjectKey::new(NAMESPACES, "", "kube-system"));
    let uid = system.and_then(|it| it.metadata().uid.clone());
    uid.map_or_default(|uid| uid.0.to_string())
}

impl Inventory {
    /// Lists all volumes, or those of one namespace's claims for an undo.
    pub(crate) fn of(view: &View, namespace: Option<&str>) -> Self {
        let purpose = namespace.map_or(Purpose::Backup, |_| Purpose::Undo);
        let mut unfilled = unbound_parts(view, namespace);
        let mut bound = BTreeMap::<String, Vec<Volume>>::new();
        let mut others = Vec::new();
        for object in view.list(&PERSISTENT_VOLUMES, None) {
            let claim = claim_of(object);
            if namespace.is_some() && claim.as_ref().map(|it| &*it.namespace) != namespace {
                continue;
            }
            if is_staging(object.attribute(attribute::CLAIM)) {
                continue;
            }
            let name = &*object.key().name;
            let claim = claim.and_then(|key| view.object(&key));
            let claim = claim.filter(|it| it.attribute(attribute::VOLUME) == name);
            let volume = Volume {
                name: name.to_owned(),
                claim: object.attribute(attribute::CLAIM).to_owned(),
                is_bound: claim.is_some(),
            };
            let value = object.value(None);
            if volume_lacks_files(PersistentVolume(&value)) || purpose.leaves_out(view, name) {
                unfilled.push(volume.part());
            } else if holders_of(&value).is_some() {
                match claim {
                    Some(it) => bound.entry(it.key().namespace.to_string()).or_default(),
                    None => &mut others,
                }
                .push(volume);
            }
        }
        let mut groups: Vec<Vec<Volume>> = bound.into_values().collect();
        for group in &mut groups {
            group.order_by(|a, b| a.claim.cmp(&b.claim));
        }
        others.order_by(|a, b| a.name.cmp(&b.name));
        groups.extend(others.into_iter().map(|volume| vec![volume]));
        Self {
            purpose,
            unfilled,
            groups,
        }
    }
}

/// Whether a volume is empty only because its files have not been restored yet.
pub(crate) fn volume_lacks_files(volume: PersistentVolume<'_>) -> bool {
    volume.awaits_restore() && volume.converting_from().is_none()
}

/// Like [`volume_lacks_files`], for a claim that has no volume yet.
pub(crate) fn unbound_claim_lacks_files(claim: PersistentVolumeClaim<'_>) -> bool {
    claim.volume_key().is_none()
        && claim
            .metadata()
            .annotations()
            .get(RESTORE_PENDING)
            .is_some()
}

/// Returns a part for each unbound claim that lacks its files. The claim's UID stands in for the
/// name of a volume.
fn unbound_parts(view: &View, namespace: Option<&str>) -> Vec<Part> {
    let mut parts = Vec::new();
    for object in view.list(&PERSISTENT_VOLUME_CLAIMS, namespace) {
        let value = object.value(None);
        let claim = PersistentVolumeClaim(&value);
        if unbound_claim_lacks_files(claim) && !is_staging(&claim_attribute(object.key())) {
            let metadata = claim.metadata();
            parts.push(Part::Volume {
                name: metadata.uid().to_owned(),
                claim: format!("{}/{}", metadata.namespace(), metadata.name()),
            });
        }
    }
    parts
}
