//! The cluster-wide settings. They are a single object of one of Coracle's own resources,
//! replicated like any other.
//!
//! kube-apiserver and kube-controller-manager use flags for these settings. In Coracle, every
//! member uses the same values.

use std::net::Ipv4Addr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::ingress::address_range;
use crate::{GroupResource, ObjectKey};

/// The resource that stores the settings.
pub const SETTINGS: GroupResource = GroupResource::builtin("coracle.dev", "settings");
/// The resource that stores the members' record of the cluster.
pub const CLUSTERS: GroupResource = GroupResource::builtin("coracle.dev", "clusters");
/// The name of the only object in [`SETTINGS`] and in [`CLUSTERS`].
pub const NAME: &str = "cluster";
/// The minimum store quota. It leaves some room beyond the objects of a new cluster.
const STORE_QUOTA_MIN: u64 = 4 << 20;
/// The maximum number of trusted proxies. The Ingress compares each request with them.
const TRUSTED_PROXIES_MAX: usize = 100;
/// The minimum number of heartbeats that a node sends per grace period.
const HEARTBEATS_PER_GRACE: u32 = 4;
/// The heartbeat interval, unless the grace period requires a shorter one. Kubelets renew their
/// Lease at the same rate.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Kubernetes' grace period for nodes, since version 1.32.
const KUBERNETES_NODE_GRACE: Duration = Duration::from_secs(50);
/// Kubernetes' default toleration for a node that is unreachable or not ready.
pub const KUBERNETES_TOLERATION: Duration = Duration::from_mins(5);

/// The entry in `status.declaredFeatures` of a node that sends a heartbeat every
/// [`FAST_HEARTBEAT_INTERVAL`].
///
/// The short default timings apply only to such a node. Fake nodes don't declare the feature, nor
/// does a single member without a listener.
pub const FEATURE_FAST_FAILOVER: &str = "CoracleFastFailover";
/// The heartbeat interval of a node with [`FEATURE_FAST_FAILOVER`].
pub const FAST_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node with [`FEATURE_FAST_FAILOVER`] may be silent before it is
/// [suspect](crate::typed::Node::is_suspect).
///
/// A wireless network often drops out for longer than this, so a suspicion may trigger only actions
/// that are known to do no harm if the node is still running.
pub const NODE_SUSPICION: Duration = Duration::from_secs(2);
/// How long a worker may be silent before it is suspect. It gets more time than a full member,
/// because its heartbeats pause when the member that relays them is lost.
pub const WORKER_SUSPICION: Duration = Duration::from_secs(8);
/// The default grace period of a node with [`FEATURE_FAST_FAILOVER`]. It outlasts a network outage
/// of three seconds and the reconnection after it.
pub const FAST_NODE_GRACE: Duration = Duration::from_secs(8);
/// The default grace period of a worker. It is longer, because a worker needs six seconds to notice
/// that the member that relays its heartbeats is lost.
pub const FAST_WORKER_GRACE: Duration = Duration::from_secs(12);
/// How long a full member may be silent by default before its pods are replaced. A laptop that drops
/// off a wireless network is usually back by then, with whatever its pods had not saved.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// A level of Kubernetes' Pod Security Standards, ordered from least to most restrictive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodSecurityLevel {
    /// No restriction.
    #[default]
    Privileged,
    /// No access to the node: no `hostPath`, host port, host namespace or privileged container.
    Baseline,
    /// Like `Baseline`, but containers must also run as non-root and without capabilities.
    Restricted,
}

impl PodSecurityLevel {
    /// The level's name in labels and settings.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

impl std::str::FromStr for PodSecurityLevel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut levels = [Self::Privileged, Self::Baseline, Self::Restricted].into_iter();
        levels
            .find(|level| level.as_str() == text)
            .ok_or("must be one of privileged, baseline, restricted")
    }
}

/// A cluster's settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterSettings {
    /// How many seconds a node may miss heartbeats before it counts as unreachable, from 2 to
    /// 3,600, like kube-controller-manager's `--node-monitor-grace-period`. If it is absent, a full
    /// member has 8, a worker 12, and any other node Kubernetes' 50.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_grace_seconds: Option<u64>,
    /// How many seconds a pod without its own toleration stays bound to a node that is unreachable
    /// or not ready, from 0 to 86,400. If it is absent, a pod stays on an unreachable member
    /// for what the grace period leaves of 30 seconds, and otherwise for Kubernetes' 300.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_toleration_seconds: Option<u64>,
    /// How many seconds a voter may be unresponsive before a non-voting member replaces it, from 5
    /// to 2,592,000 (30 days). The default is one day, because laptops sleep. The replaced voter
    /// stays a member and votes again when it is needed.
    pub voter_silence_seconds: u64,
    /// Whether the server rejects new `externalIPs` from all users, like kube-apiserver's
    /// `DenyServiceExternalIPs` admission plugin. Otherwise, users need the cluster-wide verb
    /// `create` on `services/externalips`.
    #[serde(rename = "denyServiceExternalIPs")]
    pub deny_service_external_ips: bool,
    /// The level that the server enforces in namespaces without the label
    /// `pod-security.kubernetes.io/enforce`, except in `kube-system`. This corresponds to
    /// `defaults.enforce` in kube-apiserver's `PodSecurityConfiguration`. The default is
    /// privileged.
    pub pod_security: PodSecurityLevel,
    /// The total size of stored objects, in bytes, at which the server rejects new ones, like
    /// etcd's `--quota-backend-bytes`. It must be at least 4 MiB. The default, 0, derives the quota
    /// from the memory of the smallest voter.
    pub store_quota_bytes: u64,
    /// How many seconds a node keeps the files of a deleted or replaced claim, up to 31,536,000
    /// (365 days). The default is a week, and 0 keeps none.
    pub volume_retention_seconds: u64,
    /// Up to 100 addresses and CIDR ranges from which the Ingress accepts `X-Forwarded-For` and
    /// `X-Forwarded-Proto`. By default, there are none.
    pub trusted_proxies: Vec<String>,
    /// A free IPv4 address of the members' network, which one live member holds. It is empty by
    /// default.
    pub address: String,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            node_grace_seconds: None,
            pod_toleration_seconds: None,
            voter_silence_seconds: 86_400,
            deny_service_external_ips: false,
            pod_security: PodSecurityLevel::Privileged,
            store_quota_bytes: 0,
            volume_retention_seconds: 7 * 86_400,
            trusted_proxies: Vec::new(),
            address: String::new(),
        }
    }
}

/// A setting that is out of range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("the node grace period must be between 2 seconds and 1 hour")]
    NodeGrace,
    #[error("the pod toleration period must be at most 1 day")]
    PodToleration,
    #[error("the timeout for an unresponsive voter must be between 5 seconds and 30 days")]
    VoterTimeout,
    #[error("the store quota must be at least {} MiB", STORE_QUOTA_MIN >> 20)]
    StoreQuota,
    #[error("the volume retention must be at most 365 days")]
    VolumeRetention,
    #[error("there can be at most {TRUSTED_PROXIES_MAX} trusted proxies")]
    TooManyProxies,
    #[error("the trusted proxy \"{0:.50}\" is not an address or CIDR range")]
    InvalidProxy(String),
    #[error("\"{0:.50}\" is not an IPv4 address, such as 192.168.1.50")]
    InvalidAddress(String),
}

/// The stored object that holds the settings.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct SettingsObject {
    /// The settings.
    pub spec: ClusterSettings,
}

impl ClusterSettings {
    /// The key of the object that holds the settings.
    pub fn key() -> ObjectKey {
        ObjectKey::new(SETTINGS, "", NAME)
    }

    /// Returns the JSON object that stores these settings.
    pub fn body(&self) -> Value {
        let mut spec = json!(self);
        // As in Kubernetes' objects, an empty list or string is not stored.
        if let Some(spec) = spec.as_object_mut() {
            spec.retain(|_, value| *value != json!([]) && *value != "");
        }
        json!({"metadata": {"name": NAME}, "spec": spec})
    }

    /// The default settings, but with Kubernetes' timings for all nodes.
    pub fn with_kubernetes_timings() -> Self {
        Self {
            node_grace_seconds: Some(KUBERNETES_NODE_GRACE.as_secs()),
            pod_toleration_seconds: Some(KUBERNETES_TOLERATION.as_secs()),
            ..Self::default()
        }
    }

    /// The toleration that the API server writes into new pods.
    pub fn pod_toleration(&self) -> Duration {
        self.pod_toleration_seconds
            .map_or(KUBERNETES_TOLERATION, Duration::from_secs)
    }

    /// How long any node may miss heartbeats at most before it counts as unreachable.
    pub fn node_grace(&self) -> Duration {
        self.node_grace_seconds
            .map_or(KUBERNETES_NODE_GRACE, Duration::from_secs)
    }

    /// How long a full member may miss heartbeats before it counts as unreachable.
    pub fn member_grace(&self) -> Duration {
        self.node_grace_seconds
            .map_or(FAST_NODE_GRACE, Duration::from_secs)
    }

    /// How long a pod without its own toleration stays on a member that counts as unreachable.
    pub fn member_toleration(&self) -> Duration {
        let rest = PATIENCE.saturating_sub(self.member_grace());
        self.pod_toleration_seconds
            .map_or(rest, Duration::from_secs)
    }

    /// How long a full member may be silent before a pod without its own toleration is replaced.
    pub fn patience(&self) -> Duration {
        self.member_grace() + self.member_toleration()
    }

    /// How long a node keeps the files of a deleted or replaced claim.
    pub fn volume_retention(&self) -> Duration {
        Duration::from_secs(self.volume_retention_seconds)
    }

    /// The address that one live member holds, if the cluster has one.
    pub fn shared_address(&self) -> Option<Ipv4Addr> {
        self.address.parse().ok()
    }

    /// The interval of a node's heartbeats.
    pub fn heartbeat_interval(&self) -> Duration {
        HEARTBEAT_INTERVAL.min(self.node_grace() / HEARTBEATS_PER_GRACE)
    }

    /// Checks that all values are within their ranges.
    ///
    /// # Errors
    ///
    /// Returns the first setting that is out of range.
    pub fn check(&self) -> Result<(), SettingsError> {
        if !(2..=3_600).contains(&self.node_grace().as_secs()) {
            return Err(SettingsError::NodeGrace);
        }
        if self.pod_toleration().as_secs() > 86_400 {
            return Err(SettingsError::PodToleration);
        }
        if !(5..=2_592_000).contains(&self.voter_silence_seconds) {
            return Err(SettingsError::VoterTimeout);
        }
        // Zero is valid: it selects the automatic quota.
        if (1..STORE_QUOTA_MIN).contains(&self.store_quota_bytes) {
            return Err(SettingsError::StoreQuota);
        }
        if self.volume_retention_seconds > 365 * 86_400 {
            return Err(SettingsError::VolumeRetention);
        }
        if !self.address.is_empty() && self.shared_address().is_none() {
            return Err(SettingsError::InvalidAddress(self.address.clone()));
        }
        if self.trusted_proxies.len() > TRUSTED_PROXIES_MAX {
            return Err(SettingsError::TooManyProxies);
        }
        for proxy in &self.trusted_proxies {
            address_range(proxy).ok_or_else(|| SettingsError::InvalidProxy(proxy.clone()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_settings_use_the_defaults() {
        let object: SettingsObject =
            serde_json::from_value(json!({"spec": {"nodeGraceSeconds": 8}})).unwrap();
        assert_eq!(
            object.spec,
            ClusterSettings {
                node_grace_seconds: Some(8),
                ..ClusterSettings::default()
            }
        );
        assert_eq!(object.spec.heartbeat_interval(), Duration::from_secs(2));
        assert_eq!(
            ClusterSettings::default().heartbeat_interval(),
            Duration::from_secs(10)
        );
        assert_eq!(
            serde_json::from_value::<SettingsObject>(object.spec.body())
                .unwrap()
                .spec,
            object.spec
        );
        object.spec.check().unwrap();
        for wrong in [
            ClusterSettings {
                node_grace_seconds: Some(1),
                ..ClusterSettings::default()
            },
            ClusterSettings {
                pod_toleration_seconds: Some(86_401),
                ..ClusterSettings::default()
            },
            ClusterSettings {
                voter_silence_seconds: 4,
                ..ClusterSettings::default()
            },
            ClusterSettings {
                store_quota_bytes: 1 << 20,
                ..ClusterSettings::default()
            },
            ClusterSettings {
                trusted_proxies: vec!["10.0.0.0/33".into()],
                ..ClusterSettings::default()
            },
        ] {
            wrong.check().unwrap_err();
        }
    }
}
