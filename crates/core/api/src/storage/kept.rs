//! The files that a node keeps after their claim was deleted or restored over.
//!
//! The cluster's state knows nothing of them. Each node stores these records beside the files, and
//! shows them only to administrators.

use std::fmt;

use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{DATABASE, REPLICATED_CLASS, class_name};
use crate::typed::{PersistentVolume, PersistentVolumeClaim};

/// The former files of one claim on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeptFiles {
    /// Letters and digits. All copies of a replicated volume have the same ID.
    pub id: String,
    /// The name that the PersistentVolume had.
    pub volume: String,
    /// `NAMESPACE/NAME` of the claim; empty if the volume had none.
    pub claim: String,
    /// The properties that are needed to create the claim again.
    pub spec: KeptSpec,
    /// Why the claim no longer has these files.
    pub reason: KeptReason,
    /// Whether a move or a conversion has given the claim a copy of these very files.
    pub was_moved: bool,
    /// When the claim lost these files, by the node's clock, in RFC 3339 format.
    pub since: String,
    /// Set if the files are one copy of a replicated volume.
    pub copy: Option<KeptCopy>,
}

impl KeptFiles {
    /// Parses `since`. Files with an invalid time count as the oldest.
    pub fn time(&self) -> Timestamp {
        Timestamp::parse(&self.since).unwrap_or(Timestamp::EPOCH)
    }

    /// Whether nobody would restore these files: they were a pod's scratch space, or a restore has
    /// staged them in vain.
    pub fn is_temporary(&self) -> bool {
        self.spec.is_ephemeral || super::is_staging(&self.claim)
    }

    /// Returns the namespace of the claim, which is empty if the volume had none.
    pub fn namespace(&self) -> &str {
        self.claim.split('/').next().unwrap_or_default()
    }

    /// Returns whether these files may have writes that a backup of a namespace lacks.
    pub fn is_newer_than_backup(&self, namespace: &str, saved_at: Timestamp) -> bool {
        self.namespace() == namespace && self.time() >= saved_at
    }

    /// Returns the claim's name, or else `pv/` and that of the volume.
    pub fn title(&self) -> String {
        if self.claim.is_empty() {
            return format!("pv/{}", self.volume);
        }
        self.claim.clone()
    }
}

/// Why a claim no longer has its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeptReason {
    /// Its volume was deleted.
    #[default]
    Deleted,
    /// A restore or a move put other files in their place.
    Replaced,
}

impl fmt::Display for KeptReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deleted => "deleted",
            Self::Replaced => "replaced",
        })
    }
}

/// The properties of a claim that its files depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeptSpec {
    /// The name of the StorageClass.
    pub class: String,
    /// The class in the `spec` of a claim that was converted to a replicated one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_class: Option<String>,
    /// A quantity, such as `1Gi`.
    pub size: String,
    /// Kubernetes' names, such as `ReadWriteOnce`.
    pub access_modes: Vec<String>,
    /// Whether the claim holds a database.
    pub is_database: bool,
    /// Whether the claim was a pod's scratch space, whose files are purged at once.
    pub is_ephemeral: bool,
}

impl KeptSpec {
    /// Reads the properties from a volume, and from its claim if that still exists.
    pub fn of(volume: PersistentVolume<'_>, claim: Option<PersistentVolumeClaim<'_>>) -> Self {
        let own_class = class_name(volume.json()).unwrap_or_default();
        let class = if volume.was_converted() {
            REPLICATED_CLASS
        } else {
            own_class
        };
        let named = claim.and_then(|claim| claim.spec().storage_class_name());
        let named = named.unwrap_or(own_class);
        let is_former = class == REPLICATED_CLASS && named != class;
        let size = volume.spec().capacity().json()["storage"].as_str();
        Self {
            class: class.to_owned(),
            former_class: is_former.then(|| named.to_owned()),
            size: size.unwrap_or_default().to_owned(),
            access_modes: volume.spec().access_modes().map(str::to_owned).collect(),
            is_database: claim.is_some_and(PersistentVolumeClaim::is_database),
            is_ephemeral: volume.is_ephemeral(),
        }
    }

    /// Returns a PersistentVolumeClaim without a name.
    pub fn to_claim(&self) -> Value {
        let mut claim = json!({"spec": {
            "storageClassName": self.class,
            "accessModes": self.access_modes,
            "resources": {"requests": {"storage": self.size}},
        }});
        if let Some(former) = &self.former_class {
            claim["spec"]["storageClassName"] = former.as_str().into();
            super::provision_replicated(&mut claim);
        }
        if self.is_database {
            claim["metadata"]["annotations"][DATABASE] = "true".into();
        }
        claim
    }
}

/// The Raft state of a kept copy of a replicated volume, which decides whether the copy has every
/// synced write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeptCopy {
    /// The nodes of the voting copies, as far as this one knew.
    pub voters: Vec<String>,
    /// The end of the copy's log, or `None` if the log is damaged.
    pub position: Option<CopyPosition>,
}

/// The last entry of a copy's log. As in a Raft election, the greatest position among a majority
/// of the voters includes every committed entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CopyPosition {
    /// Increases when the volume is revived.
    pub incarnation: u64,
    /// The entry's Raft term.
    pub term: u64,
    /// The entry's index in the log.
    pub index: u64,
}
