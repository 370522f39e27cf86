//! From a pod's volume over its claim to a path of the node. Runtimes see no difference from a `hostPath`.

use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_api::{ObjectKey, storage};
use coracle_runtime::VolumeSource;
use serde_json::Value;

use crate::NodeConfig;
use crate::objects::Objects;
use crate::pod_spec::PodView;

/// The reason of a volume whose folder the node is about to make. It is worth no Event.
pub(crate) const FOLDER_PENDING: &str = "the node has not made the folder yet";

fn volumes(pod: &PodView) -> impl Iterator<Item = &Value> {
    pod.value()["spec"]["volumes"].as_array().into_iter().flatten()
}

fn key_of(pod: &PodView, volume: &Value) -> Option<ObjectKey> {
    Some(ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, pod.namespace(), &storage::claim_name(pod.name(), volume)?))
}

/// The claims of a pod.
pub(crate) fn keys(pod: &PodView) -> impl Iterator<Item = ObjectKey> {
    volumes(pod).filter_map(|volume| key_of(pod, volume))
}

/// The names of the pod's volumes that force their mounts to be read-only.
pub(crate) fn read_only(pod: &PodView) -> impl Iterator<Item = &str> {
    volumes(pod)
        .filter(|volume| volume["persistentVolumeClaim"]["readOnly"] == true)
        .filter_map(|volume| volume["name"].as_str())
}

/// The source of the pod's volume of this name. The error ends the sentence of a `FailedMount` Event.
pub(super) fn source(
    pod: &PodView,
    name: &str,
    objects: &Objects,
    config: &NodeConfig,
    host_paths: bool,
) -> Result<VolumeSource, String> {
    let volume = bound_volume(pod, name, objects)?;
    if config.pretends_volumes {
        return Ok(VolumeSource::EmptyDir { size_limit: None, in_memory: false });
    }
    if !host_paths {
        return Err("a node under virtual time has no persistent volumes".into());
    }
    if let Some(why) =
        volume["status"]["message"].as_str().filter(|_| volume["status"]["reason"] == storage::FOLDER_FAILED)
    {
        return Err(why.to_owned());
    }
    let spec = &volume["spec"];
    let (path, expects) = match (storage::local_node(&volume), spec["csi"]["driver"].as_str()) {
        (Some(node), _) if node != config.name => return Err(format!("the volume is on node {node:?}")),
        // A folder that is gone must not come back empty, so a mount never creates it.
        (Some(_), _) => {
            (volume["metadata"]["annotations"][storage::FOLDER].as_str().ok_or(FOLDER_PENDING)?, "Directory")
        }
        (None, Some(driver)) => {
            return Err(format!("driver name {driver} not found in the list of registered CSI drivers"));
        }
        (None, None) => match (spec["local"]["path"].as_str(), spec["hostPath"]["path"].as_str()) {
            (Some(path), _) => (path, "Directory"),
            (None, Some(path)) => (path, spec["hostPath"]["type"].as_str().unwrap_or_default()),
            (None, None) => return Err("this node mounts only PersistentVolumes of type local or hostPath".into()),
        },
    };
    if spec["volumeMode"] == "Block" || !spec["mountOptions"][0].is_null() {
        return Err("this node supports neither volumeMode: Block nor mountOptions".into());
    }
    // A client may edit the annotation and choose any path, so only this volume's own folder is exempt.
    let own = config.volumes_dir.as_ref().zip(volume["metadata"]["name"].as_str()).map(|(dir, name)| dir.join(name));
    let is_own = storage::local_node(&volume).is_some() && own.is_some_and(|own| own.as_os_str() == path);
    let protected = if is_own { Vec::new() } else { config.protected_paths.clone() };
    Ok(VolumeSource::HostPath { path: path.to_owned(), expects: expects.to_owned(), protected })
}

fn bound_volume(pod: &PodView, name: &str, objects: &Objects) -> Result<Value, String> {
    let named = volumes(pod).find(|volume| volume["name"] == name);
    let (item, key) = named.and_then(|item| Some((item, key_of(pod, item)?))).ok_or("the volume names no claim")?;
    let refusal = |why: &str| format!("persistentvolumeclaim {:?} {why}", key.name);
    let claim = objects.value(&key).ok_or_else(|| refusal("not found"))?;
    let mut owners = claim["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    if item["ephemeral"].is_object() && !owners.any(|owner| owner["uid"] == pod.uid.as_str()) {
        return Err(refusal("was not created for this pod's ephemeral volume"));
    }
    let volume = storage::volume_of(&claim).and_then(|key| objects.value(&key));
    volume.filter(|volume| storage::is_reserved_for(volume, &claim)).ok_or_else(|| refusal("is not bound"))
}
