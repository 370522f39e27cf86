//! Resolves a pod's volume through its claim. Runtimes see a replicated volume, or a `hostPath`
//! with an optional size limit.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_api::annotations::restore;
use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim, Volume};
use coracle_api::{ObjectKey, storage};
use coracle_runtime::{FsGroupChangePolicy, VolumeSource};
use coracle_volume::ReplicatedVolume;
use serde_json::Value;

use super::VolumeError;
use crate::objects::Objects;
use crate::spec::pod_spec::{PodView, non_empty};
use crate::{NodeConfig, RuntimeFeature};

fn key_of(pod: &PodView, volume: Volume<'_>) -> Option<ObjectKey> {
    Some(ObjectKey::new(
        PERSISTENT_VOLUME_CLAIMS,
        pod.namespace(),
        &storage::claim_name(pod.name(), volume)?,
    ))
}

/// Returns the keys of a pod's claims.
pub(crate) fn keys(pod: &PodView) -> impl Iterator<Item = ObjectKey> {
    pod.spec()
        .volumes()
        .filter_map(|volume| key_of(pod, volume))
}

/// Returns the names of the volumes that force their mounts to be read-only.
pub(crate) fn read_only(pod: &PodView) -> impl Iterator<Item = &str> {
    pod.spec()
        .volumes()
        .filter(|volume| volume.persistent_volume_claim().read_only())
        .map(Volume::name)
}

/// Returns the directories of the pod's writable claims of the `local` class.
pub(crate) fn local_directories(pod: &PodView, objects: &Objects) -> Vec<PathBuf> {
    let is_written = |name: &str| {
        let mut mounts = pod
            .containers()
            .flat_map(|(_, container)| container.volume_mounts());
        mounts.any(|mount| mount.name() == name && !mount.read_only())
    };
    let writable = pod
        .spec()
        .volumes()
        .filter(|item| !item.persistent_volume_claim().read_only() && is_written(item.name()));
    let bound = writable.filter_map(|item| bound_volume(pod, item, objects).ok());
    let directory = |volume: Value| {
        let volume = PersistentVolume(&volume);
        volume
            .local_node()
            .and(volume.metadata().annotations().get(storage::DIRECTORY))
            .map(PathBuf::from)
    };
    bound.filter_map(directory).collect()
}

/// Resolves a claim-backed volume.
pub(super) fn source(
    pod: &PodView,
    item: Volume<'_>,
    objects: &Objects,
    config: &NodeConfig,
    features: &BTreeSet<RuntimeFeature>,
) -> Result<VolumeSource, VolumeError> {
    let volume = bound_volume(pod, item, objects)?;
    let volume = PersistentVolume(&volume);
    if config.fakes_volumes {
        return Ok(VolumeSource::EmptyDir {
            size_limit: None,
            in_memory: false,
        });
    }
    let host_paths = features.contains(&RuntimeFeature::HostPaths);
    if !host_paths && volume.local_node().is_none() && volume.replicated_handle().is_none() {
        return Err(VolumeError::VirtualTime);
    }
    // The claim is about to get another volume, and the pod would go on writing to this one.
    let claim = key_of(pod, item).and_then(|key| objects.value(&key));
    let is_restored = claim.is_some_and(|claim| {
        PersistentVolumeClaim(&claim)
            .metadata()
            .unfinished_restore()
            == Some(restore::RUNNING)
    });
    let restored = is_restored.then(|| "is being restored from a backup".to_owned());
    if let Some(state) = restored.or_else(|| volume.unavailable_reason()) {
        return Err(VolumeError::Unavailable { state });
    }
    if volume.status().reason() == storage::DIRECTORY_FAILED
        && !volume.status().message().is_empty()
    {
        return Err(VolumeError::DirectoryFailed {
            message: volume.status().message().to_owned(),
        });
    }
    let spec = volume.spec();
    if spec.volume_mode() == Some("Block") || !spec.mount_options().is_empty() {
        return Err(VolumeError::UnsupportedMountMode);
    }
    if volume.replicated_handle().is_some() {
        if !features.contains(&RuntimeFeature::ReplicatedVolumes) {
            return Err(VolumeError::ReplicatedUnsupported);
        }
        return replicated(pod, item, volume, config);
    }
    let (path, expects) = match (volume.local_node(), non_empty(spec.csi().driver())) {
        (Some(node), _) if node != config.name => {
            return Err(VolumeError::OnOtherNode(node.into()));
        }
        // A mount must never create the directory. If it was lost, the pod would otherwise start
        // with an empty one and not notice.
        (Some(_), _) => (
            volume
                .metadata()
                .annotations()
                .get(storage::DIRECTORY)
                .ok_or(VolumeError::DirectoryPending)?,
            "Directory",
        ),
        (None, Some(driver)) => {
            return Err(VolumeError::UnknownDriver(driver.into()));
        }
        (None, None) => match (
            non_empty(spec.local().path()),
            non_empty(spec.host_path().path()),
        ) {
            (Some(path), _) => (path, "Directory"),
            (None, Some(path)) => (path, spec.host_path().r#type().unwrap_or_default()),
            (None, None) => {
                return Err(VolumeError::UnsupportedPersistentVolume);
            }
        },
    };
    // A client can edit the annotation to point anywhere, so only this volume's own directory is
    // exempt from the protected paths.
    let own = config
        .volumes_dir
        .as_ref()
        .map(|dir| dir.join(volume.metadata().name()));
    let own = own.as_deref().and_then(Path::to_str);
    let was_found =
        volume.local_node().is_some() && config.found_volumes.contains(volume.metadata().name());
    let path = match own {
        // If the data directory was copied, the annotation still names the path in the original
        // until the node has corrected it. Anything that the pod wrote there would be missing from
        // the copy, so use the node's own directory.
        Some(own) if was_found => own,
        _ if host_paths => path,
        // Under virtual time, the annotation's path is relative, and no other directory is available.
        _ => own.ok_or(VolumeError::VirtualTime)?,
    };
    let is_own = volume.local_node().is_some() && own == Some(path);
    let protected = if is_own {
        Vec::new()
    } else {
        config.protected_paths.clone()
    };
    let is_local = volume.local_node().is_some() || spec.local().exists();
    let fs_group = fs_group_policy(pod, item).filter(|_| is_local);
    let size_limit = u64::try_from(volume.capacity().units())
        .ok()
        .filter(|bytes| is_own && *bytes > 0);
    Ok(VolumeSource::HostPath {
        path: path.to_owned(),
        expects: expects.to_owned(),
        protected,
        fs_group,
        size_limit,
    })
}

/// Resolves a replicated volume, which only its writer may mount.
fn replicated(
    pod: &PodView,
    item: Volume<'_>,
    volume: PersistentVolume<'_>,
    config: &NodeConfig,
) -> Result<VolumeSource, VolumeError> {
    let volume = ReplicatedVolume::of(volume).ok_or(VolumeError::NotWriter)?;
    let epoch = volume
        .epoch_on(&config.name)
        .ok_or(VolumeError::NotWriter)?;
    if let Some(pause) = volume.pause(&BTreeSet::new()) {
        return Err(VolumeError::Paused(pause));
    }
    Ok(VolumeSource::Replicated {
        volume: volume.handle,
        epoch,
        fs_group: fs_group_policy(pod, item),
    })
}

/// Returns when a claim's files get the pod's `fsGroup`. A read-only claim keeps its groups.
fn fs_group_policy(pod: &PodView, item: Volume<'_>) -> Option<FsGroupChangePolicy> {
    let policy = match pod.spec().security_context().fs_group_change_policy() {
        Some("OnRootMismatch") => FsGroupChangePolicy::OnRootMismatch,
        _ => FsGroupChangePolicy::Always,
    };
    (!item.persistent_volume_claim().read_only()).then_some(policy)
}

fn bound_volume(pod: &PodView, item: Volume<'_>, objects: &Objects) -> Result<Value, VolumeError> {
    let key = key_of(pod, item).ok_or(VolumeError::NoClaim)?;
    let name = || key.name.to_string();
    let claim = objects
        .value(&key)
        .ok_or_else(|| VolumeError::ClaimNotFound(name()))?;
    let mut owners = PersistentVolumeClaim(&claim).metadata().owner_references();
    // The claim's name is predictable, so make sure that it is not someone else's.
    if item.ephemeral().exists() && !owners.any(|owner| owner.uid() == pod.uid.as_str()) {
        return Err(VolumeError::ClaimNotOwned(name()));
    }
    if PersistentVolumeClaim(&claim).is_database() {
        return Err(VolumeError::Database(name()));
    }
    let volume = PersistentVolumeClaim(&claim)
        .volume_key()
        .and_then(|key| objects.value(&key));
    // A claim can name any volume. It is only bound if the volume points back to it.
    volume
        .filter(|volume| PersistentVolume(volume).is_reserved_for(PersistentVolumeClaim(&claim)))
        .ok_or_else(|| VolumeError::ClaimNotBound(name()))
}
