//! The cluster record: a single object of a Coracle-specific resource, stored alongside all other
//! objects.

use std::collections::BTreeMap;

pub use coracle_api::cluster::settings::CLUSTERS;
use coracle_api::cluster::settings::NAME;
use coracle_api::{Attributes, Object, ObjectKey, canonical_json};
use coracle_raft::MemberId;
use coracle_store::{Precondition, Transaction, View, Write};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Cluster-wide state that the members share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterRecord {
    /// Identifies the cluster's history. It starts empty, and gets a new random value after each
    /// restore or recovery.
    pub incarnation: String,
    /// Whether the cluster refrains from answering to its name under `.local`.
    ///
    /// A restored cluster starts with this set, because the original may still be running under
    /// that name. Setting the shared address clears it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub withholds_name: bool,
    /// The lowest feature level of all members at the last check. It never decreases.
    pub feature_level: u32,
    /// A feature level for which a leader has found all stored objects migrated. It spares later
    /// leaders that search.
    pub migrated_level: u32,
    /// The feature level that each member's binary reports.
    pub levels: BTreeMap<MemberId, u32>,
    /// The memory in bytes of each member that can measure it. The API server derives the store's
    /// quota from the voter with the least.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub memory: BTreeMap<MemberId, u64>,
    /// The names of the voters, which are recorded only while `memory` has entries. If this is
    /// empty, the quota is derived from all members instead.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub voters: BTreeMap<MemberId, String>,
    /// The public keys from the last key replacement. Before the first one, they come from the API
    /// server's options.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_keys: Option<PublicKeys>,
}

/// The public parts of a cluster's keys. The controllers and the API server publish them.
///
/// A member reads them before any leader can migrate them, so it must know their former names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PublicKeys {
    /// The CA certificate for the API server and its users, in PEM.
    #[serde(alias = "authority")]
    pub ca: String,
    /// The front proxy's CA certificate, in PEM.
    #[serde(alias = "frontProxyAuthority")]
    pub front_proxy_ca: String,
    /// The keys of ServiceAccount tokens: a JSON Web Key Set (RFC 7517).
    pub token_keys: String,
}

impl ClusterRecord {
    /// Reads the record from a view, or returns the default if there is none.
    pub fn of(view: &View) -> Self {
        view.object(&key())
            .and_then(|object| Self::read(object))
            .unwrap_or_default()
    }

    /// Reads only the feature level, because this version may be unable to decode the rest of a
    /// newer one's record.
    pub fn level_of(view: &View) -> u32 {
        let record = view.object(&key()).map(|object| object.value(None));
        let level = record.and_then(|record| record["spec"]["featureLevel"].as_u64());
        level.map_or(0, |level| u32::try_from(level).unwrap_or(u32::MAX))
    }

    /// Writes the record unconditionally.
    pub(crate) fn replace(&self) -> Transaction {
        let body = json!({"metadata": {"name": NAME}, "spec": self});
        let put = Write::Put {
            key: key(),
            body: canonical_json(&body).into(),
            attributes: Attributes::new(),
        };
        Transaction {
            writes: vec![put],
            ..Transaction::default()
        }
    }

    /// Writes the record unless it has changed since this view.
    pub fn update(&self, view: &View) -> Transaction {
        Transaction {
            preconditions: vec![Precondition::unchanged(view, key())],
            ..self.replace()
        }
    }

    fn read(object: &Object) -> Option<Self> {
        serde_json::from_value(object.value(None).get("spec")?.clone()).ok()
    }
}

pub(crate) fn key() -> ObjectKey {
    ObjectKey::new(CLUSTERS, "", NAME)
}
