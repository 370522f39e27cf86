//! Manifests, health, settings, backups and faults.

use std::time::SystemTime;

use coracle_api::cluster::settings::PodSecurityLevel;
pub use coracle_why::ClusterAddress;
use serde::{Deserialize, Serialize};

use crate::payload::{RawJson, flag, text};

/// The options of an apply or a deletion. The server refuses any other parameter.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ApplyParameters {
    /// The namespace of objects that state none, instead of `default`.
    pub namespace: Option<String>,
    /// The owner of the applied fields, instead of `coracle`.
    pub field_manager: Option<String>,
    /// `true` takes over the fields that another manager has set to other values.
    pub force: Option<String>,
    /// `true` deletes a Job that cannot be changed as the manifest says, and creates it again.
    pub replace: Option<String>,
    /// `true` or `All` checks the objects and writes nothing.
    pub dry_run: Option<String>,
    /// `true` deletes the members of the ApplySet that the manifest no longer has.
    pub prune: Option<String>,
    /// The parent of the ApplySet, as `NAME` or `RESOURCE[.GROUP]/NAME`. It goes with `prune`.
    pub apply_set: Option<String>,
    /// How long to wait until the objects are ready or gone, such as `90s` or `5m`; at most an
    /// hour.
    pub wait: Option<String>,
    /// Ends the wait early, once the explanation of an object has said for this long in total that
    /// it is failing.
    pub fail_after: Option<String>,
    /// `true` lets a deleted object stay until its dependents are gone, so that a wait covers a
    /// workload's pods.
    pub foreground: Option<String>,
}

/// What became of each object of a manifest.
#[derive(Debug)]
pub enum ApplyReport {}

impl RawJson for ApplyReport {
    const TYPE_NAME: &'static str = "coracle_manifest::Report";
}

/// Narrows the status of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusParameters {
    /// Considers only the pods, workloads and Services of this namespace. Empty means all namespaces.
    pub namespace: String,
}

/// Names the object to explain.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExplainParameters {
    /// The object's kind, by any name that kubectl accepts. Without one, the server tries each
    /// kind.
    pub kind: String,
    /// The object's namespace, instead of `default`.
    pub namespace: String,
    /// The object's name. It is required.
    pub name: String,
}

/// The node ports that a member has opened.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OpenPorts {
    /// The TCP port numbers.
    pub tcp: Vec<u16>,
    /// The IP address that they listen on, such as `127.0.0.1` or `0.0.0.0`.
    pub address: Option<String>,
}

/// The networks in which a member has just opened its ports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TrustedNetworks {
    /// Their CIDR ranges.
    pub ranges: Vec<String>,
}

/// The settings to change. The others keep their values; the response describes each setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct SettingsChange {
    /// 2 to 3,600 seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_grace_seconds: Option<u64>,
    /// 0 to 86,400 seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_toleration_seconds: Option<u64>,
    /// 5 to 2,592,000 seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voter_silence_seconds: Option<u64>,
    /// Whether the server refuses new `externalIPs` to every user.
    #[serde(
        rename = "denyServiceExternalIPs",
        skip_serializing_if = "Option::is_none"
    )]
    pub deny_service_external_ips: Option<bool>,
    /// The Pod Security level of namespaces that state none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_security: Option<PodSecurityLevel>,
    /// At least 4 MiB, or 0 to follow the memory of the smallest voter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_quota_bytes: Option<u64>,
    /// 0 to 31,536,000 seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_retention_seconds: Option<u64>,
    /// Up to 100 addresses and CIDR ranges. They replace the present ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trusted_proxies: Option<Vec<String>>,
    /// A free IPv4 address that the responding member can hold, or an empty string for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// The options of a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct SnapshotRequest {
    /// Whether to leave out the imported images and the files of local volumes.
    #[serde(deserialize_with = "flag")]
    pub state_only: bool,
    /// Leaves out the files of all volumes whose claims are not in this namespace.
    #[serde(deserialize_with = "text")]
    pub claims_of: Option<String>,
    /// Leaves out all imported images but those with these names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub images: Option<Vec<String>>,
    /// Encrypts the backup, in place of the cluster's backup key.
    #[serde(deserialize_with = "text")]
    pub passphrase: Option<String>,
}

/// What a backup must leave free on the disk of a member's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskReserve {
    /// The size of that disk in bytes, by which a client recognizes it.
    pub capacity: u64,
    /// The bytes that must stay free.
    pub bytes: u64,
}

/// The parts of the backup schedule to change. The others keep their values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ScheduleChange {
    /// The absolute path of an existing directory on the responding member's machine, outside its
    /// data directory. That member then saves the backups. A new schedule needs this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// The time between backups, from 1 to 31,536,000 seconds. A new schedule has 43,200.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every_seconds: Option<u64>,
    /// How many complete backups to keep, from 1 to 10,000. A new schedule keeps 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<u64>,
    /// Opens the backups on a machine that has nothing of the cluster. It has at least 8 bytes, and
    /// the cluster does not store it. A new schedule needs this field, and so does one whose cluster
    /// has replaced its keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<String>,
}

/// Names the namespace to restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreParameters {
    /// The namespace.
    pub namespace: String,
    /// What to do with something that exists and may differ from the backup: `keep` or `replace`.
    pub existing: Option<String>,
    /// The `undo` of an earlier restore on this member, which takes the place of the body.
    pub undo: Option<String>,
}

/// What the restore of a namespace has done, and what it has left out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct RestoredNamespace {
    /// When the backup was saved.
    #[serde(with = "coracle_why::time")]
    pub saved_at: SystemTime,
    /// The number of objects that were created or replaced.
    pub objects: usize,
    /// The number of images that were imported.
    pub images: usize,
    /// The number of keys that were written to the key-value store.
    pub keys: usize,
    /// The number of claims that got their files.
    pub claims: usize,
    /// What existed and may have differed, and so was kept or replaced.
    pub conflicts: Vec<String>,
    /// The objects and buckets that the backup does not have, and that stay. Only a restore that
    /// replaces lists them.
    #[serde(default)]
    pub newer: Vec<String>,
    /// The pods that had finished, and were skipped so that they do not run again.
    pub finished: Vec<String>,
    /// The data that the workloads keep outside Coracle, and that no backup has.
    pub left_out: Vec<String>,
    /// What could not be restored, each with the reason.
    pub missing: Vec<String>,
    /// The files that nodes keep of the namespace's claims, and that may be newer than the backup.
    pub newer_files: Vec<NewerFiles>,
    /// Other things to know, such as that a node did not list its kept files.
    pub warnings: Vec<String>,
    /// The name of the backup of what was replaced, if anything was.
    pub undo: Option<String>,
}

impl RestoredNamespace {
    #[doc(hidden)]
    pub fn new(saved_at: SystemTime) -> Self {
        Self {
            saved_at,
            objects: 0,
            images: 0,
            keys: 0,
            claims: 0,
            conflicts: Vec::new(),
            newer: Vec::new(),
            finished: Vec::new(),
            left_out: Vec::new(),
            missing: Vec::new(),
            newer_files: Vec::new(),
            warnings: Vec::new(),
            undo: None,
        }
    }
}

/// Kept files that may have writes which a backup lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NewerFiles {
    /// The name of their claim.
    pub claim: String,
    /// Their ID, for `coracle volume restore --kept`.
    pub id: String,
    /// One line that says why, since when and where they are kept.
    pub description: String,
}

/// The key that opens a cluster's backups.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupKeyFile {
    /// The contents of a file for `--key-file`.
    pub contents: String,
}

/// One fault, or an array of them.
#[derive(Debug)]
pub enum NewFaults {}

impl RawJson for NewFaults {
    const TYPE_NAME: &'static str = "coracle_server::Fault";
}

/// The injected faults, each with its counts.
#[derive(Debug)]
pub enum FaultList {}

impl RawJson for FaultList {
    const TYPE_NAME: &'static str = "coracle_server::FaultList";
}

#[cfg(test)]
mod tests {
    use coracle_api::cluster::settings::ClusterSettings;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_can_name_every_setting() {
        let all = json!(ClusterSettings::with_kubernetes_timings());
        let change = SettingsChange::deserialize(&all).unwrap();
        assert_eq!(json!(change), all);
    }
}
