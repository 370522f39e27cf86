//! Where a pod keeps its data.
//!
//! A stop, a failover, rebalancing, a backup and `coracle status` all treat a pod with data
//! differently from one without. They must agree, so each of them asks [`PodData::of`].
//!
//! A SQLite database is not a part of the answer. A pod does not mount it, reaches it from any
//! node, and has nothing left to save once a transaction is committed.

use std::fmt;

use serde_json::Value;

use super::claim_name;
use crate::ObjectKey;
use crate::resources::PERSISTENT_VOLUME_CLAIMS;
use crate::typed::{Container, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use crate::well_known::HOSTNAME_LABEL;

/// The kinds of places in which a pod can keep data, ordered by how much they restrict its moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The pod has no files that its replacement would need.
    Nowhere,
    /// A replicated claim. When it fails over, it cuts off the old pod's writes, so it never has
    /// two writers.
    Replicated,
    /// A place that several machines reach, such as a NAS. Nothing cuts off the old pod there, so a
    /// pod that only seems lost would go on writing beside its replacement.
    Shared,
    /// The disk of one machine: a local claim, a `hostPath`, or a PersistentVolume that is a path.
    /// A replacement on another machine would not start, or would start without the files.
    Machine,
}

/// How a pod names a volume with data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    Claim(ObjectKey),
    HostPath(String),
}

impl fmt::Display for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim(claim) => write!(formatter, "claim {}", claim.name),
            Self::HostPath(path) => formatter.write_str(path),
        }
    }
}

/// A volume of a pod that holds data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataVolume {
    pub source: Source,
    /// Never [`Place::Nowhere`].
    pub place: Place,
    /// Whether some container mounts the volume for writing.
    pub is_written: bool,
    /// Whether the volume is deleted with the pod, so that a replacement begins with a new one.
    pub is_ephemeral: bool,
}

/// The data of one pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodData {
    /// In the order of the pod's `spec.volumes`.
    pub volumes: Vec<DataVolume>,
    /// Whether the pod has an `emptyDir`. Its files are not data, but may be costly to make again.
    pub has_empty_dir: bool,
}

impl PodData {
    /// Finds the data of a pod, which needs its `metadata` and its `spec`.
    ///
    /// `lookup` returns a claim or a PersistentVolume. If it lacks one, the claim counts as being
    /// on the pod's machine, because that assumption loses nothing.
    pub fn of(pod: Pod<'_>, lookup: impl Fn(&ObjectKey) -> Option<Value>) -> Self {
        let mut data = Self::default();
        for volume in pod.spec().volumes() {
            data.has_empty_dir |= volume.empty_dir().exists();
            data.volumes.extend(host_path(pod, volume));
            data.volumes.extend(claim(pod, volume, &lookup));
        }
        data
    }

    /// The volumes that a replacement of the pod would need.
    pub fn lasting(&self) -> impl Iterator<Item = &DataVolume> {
        self.volumes.iter().filter(|volume| !volume.is_ephemeral)
    }

    /// The place that restricts the pod most, among those of its lasting volumes.
    pub fn place(&self) -> Place {
        let places = self.lasting().map(|volume| volume.place);
        places.max().unwrap_or(Place::Nowhere)
    }

    /// Whether the pod writes to lasting files that a replacement could write to at the same time.
    pub fn has_unfenced_writes(&self) -> bool {
        let mut volumes = self.lasting();
        volumes.any(|volume| volume.is_written && volume.place != Place::Replicated)
    }

    /// Whether the pod must exit in good order before its node stops.
    ///
    /// That is so if it writes data, or has a replicated volume open, because such a volume stops
    /// with the node. An ephemeral volume counts, because the same pod finds it again when the node
    /// returns.
    pub fn needs_orderly_exit(&self) -> bool {
        let mut volumes = self.volumes.iter();
        volumes.any(|volume| volume.is_written || volume.place == Place::Replicated)
    }
}

fn is_mounted_for_writing(pod: Pod<'_>, volume: Volume<'_>) -> bool {
    let containers = pod.spec().init_and_main_containers();
    let mut mounts = containers.flat_map(Container::volume_mounts);
    !volume.persistent_volume_claim().read_only()
        && mounts.any(|mount| mount.name() == volume.name() && !mount.read_only())
}

/// Returns a `hostPath` volume if it counts as the pod's data.
///
/// It counts if the pod writes to it, or if the pod selects its node by host name. Any other path,
/// such as `/etc/localtime`, is expected on every machine. A written path may really be a NAS, but
/// nothing in the pod says so, so it counts as being on one machine.
fn host_path(pod: Pod<'_>, volume: Volume<'_>) -> Option<DataVolume> {
    let source = volume.host_path().present()?;
    let is_written = source.r#type() != Some("Socket") && is_mounted_for_writing(pod, volume);
    let is_pinned = pod.spec().node_selector().get(HOSTNAME_LABEL).is_some();
    (is_written || is_pinned).then(|| DataVolume {
        source: Source::HostPath(source.path().to_owned()),
        place: Place::Machine,
        is_written,
        is_ephemeral: false,
    })
}

fn claim(
    pod: Pod<'_>,
    volume: Volume<'_>,
    lookup: &dyn Fn(&ObjectKey) -> Option<Value>,
) -> Option<DataVolume> {
    let metadata = pod.metadata();
    let name = claim_name(metadata.name(), volume)?;
    let key = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, metadata.namespace(), &name);
    let claim = lookup(&key).unwrap_or_default();
    let claim = PersistentVolumeClaim(&claim);
    let place = match claim.volume_key().and_then(|key| lookup(&key)) {
        Some(bound) => PersistentVolume(&bound).place(),
        None => Place::Machine,
    };
    let is_written = is_mounted_for_writing(pod, volume);
    // A shared place does not restrict a pod that only reads it: the pod cannot become a second
    // writer, and finds the same files on every machine.
    if place == Place::Shared && !is_written {
        return None;
    }
    let mut owners = claim.metadata().owner_references();
    let is_owned = owners.any(|owner| owner.uid() == metadata.uid());
    Some(DataVolume {
        source: Source::Claim(key),
        place,
        is_written,
        is_ephemeral: volume.ephemeral().exists() || is_owned,
    })
}

impl PersistentVolume<'_> {
    /// Where the volume's files are. A path is on one machine, unless the volume's access modes say
    /// that many nodes may mount it and no node affinity restricts them.
    pub fn place(self) -> Place {
        if self.replicated_handle().is_some() {
            return Place::Replicated;
        }
        let spec = self.spec();
        let is_path = spec.host_path().exists() || spec.local().exists();
        let is_on_every_node = !spec.node_affinity().exists()
            && spec.access_modes().any(|mode| mode.ends_with("Many"));
        if self.local_node().is_some() || (is_path && !is_on_every_node) {
            Place::Machine
        } else {
            Place::Shared
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::{LOCAL_DRIVER, REPLICATED_DRIVER};

    /// Returns the data of a pod with one volume. Any claim is bound to a volume with `bound` as
    /// its spec.
    fn data_of(mut volume: Value, mut mount: Value, bound: &Value) -> PodData {
        volume["name"] = "data".into();
        mount["name"] = "data".into();
        let pod = json!({
            "metadata": {"name": "p", "namespace": "default", "uid": "1"},
            "spec": {"volumes": [volume], "containers": [{"volumeMounts": [mount]}]},
        });
        PodData::of(Pod(&pod), |key| {
            if key.resource == PERSISTENT_VOLUME_CLAIMS {
                Some(json!({"spec": {"volumeName": "v"}}))
            } else {
                bound.is_object().then(|| json!({"spec": bound}))
            }
        })
    }

    fn claimed() -> Value {
        json!({"persistentVolumeClaim": {"claimName": "c"}})
    }

    #[test]
    fn a_claim_is_where_its_volume_is() {
        let local = json!({"driver": LOCAL_DRIVER, "volumeAttributes": {"node": "a"}});
        let replicated = json!({"driver": REPLICATED_DRIVER, "volumeHandle": "h"});
        let path = json!({"path": "/srv"});
        let nas = json!({"hostPath": path, "accessModes": ["ReadWriteMany"]});
        for (bound, place) in [
            (json!({"csi": local}), Place::Machine),
            (json!({"csi": replicated}), Place::Replicated),
            (json!({"hostPath": path}), Place::Machine),
            (json!({"local": path}), Place::Machine),
            (json!({"nfs": path}), Place::Shared),
            (nas, Place::Shared),
            (Value::Null, Place::Machine),
        ] {
            let data = data_of(claimed(), json!({}), &bound);
            assert_eq!(data.place(), place, "{bound}");
            assert!(data.needs_orderly_exit(), "{bound}");
        }
    }

    #[test]
    fn what_every_machine_has_and_the_pod_only_reads_is_not_its_data() {
        let read = json!({"readOnly": true});
        let clock = json!({"hostPath": {"path": "/etc/localtime"}});
        let socket = json!({"hostPath": {"path": "/run/docker.sock", "type": "Socket"}});
        for data in [
            data_of(clock, read.clone(), &Value::Null),
            data_of(socket, json!({}), &Value::Null),
            data_of(claimed(), read, &json!({"nfs": {}})),
        ] {
            assert_eq!(data, PodData::default());
        }
    }

    #[test]
    fn an_ephemeral_volume_is_saved_at_a_stop_but_no_replacement_needs_it() {
        let data = data_of(json!({"ephemeral": {}}), json!({}), &Value::Null);
        assert_eq!(data.place(), Place::Nowhere);
        assert!(data.needs_orderly_exit());
    }
}
