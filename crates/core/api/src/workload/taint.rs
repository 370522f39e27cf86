//! Taints and tolerations. The scheduler, the controllers and the node must agree on them.
//!
//! Both types own their strings, because the scheduler compares them for every pod and node, which
//! is too often for JSON lookups.

use coracle_base::Timestamp;
use serde_json::Value;

use crate::typed::{FromJson, Pod};
use crate::{Fields, Object};

/// The taint key for a node whose `Ready` condition is false.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The taint key for a node whose `Ready` condition is unknown.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The taint key for a node that is low on memory.
pub const MEMORY_PRESSURE: &str = "node.kubernetes.io/memory-pressure";
/// The taint key for a cordoned node.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// `v1.Taint`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Taint {
    /// The key that tolerations match against.
    pub key: String,
    /// The value, which may be empty.
    pub value: String,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
    /// When the taint was added to the node.
    pub time_added: Option<Timestamp>,
}

/// `v1.Toleration`. An empty key or effect matches all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Toleration {
    key: String,
    /// `None` for the operator `Exists`.
    value: Option<String>,
    effect: String,
    /// How long a pod stays on a node with a `NoExecute` taint. `None` means forever.
    pub seconds: Option<i64>,
}

/// Reads a pod's tolerations without decoding any other field.
pub fn tolerations_of(pod: &Object) -> Vec<Toleration> {
    const TOLERATIONS: Fields =
        Fields::Only(&[("spec", Fields::Only(&[("tolerations", Fields::All)]))]);
    Pod(&pod.fields(TOLERATIONS)).spec().tolerations().collect()
}

impl Taint {
    /// A taint with the effect `NoSchedule` and without a value.
    pub fn no_schedule(key: &str) -> Self {
        Self {
            key: key.into(),
            effect: "NoSchedule".into(),
            ..Self::default()
        }
    }

    /// Whether one of the tolerations matches this taint.
    pub fn is_tolerated(&self, tolerations: &[Toleration]) -> bool {
        tolerations
            .iter()
            .any(|toleration| toleration.tolerates(self))
    }

    /// Returns the smallest [`Toleration::seconds`] among the tolerations that match this taint, or
    /// `None` if none of them has a limit.
    pub fn toleration_seconds(&self, tolerations: &[Toleration]) -> Option<i64> {
        tolerations
            .iter()
            .filter(|one| one.tolerates(self))
            .filter_map(|one| one.seconds)
            .min()
    }
}

impl Toleration {
    /// Whether this toleration matches a taint.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        (self.effect.is_empty() || self.effect == taint.effect)
            && (self.key.is_empty() || self.key == taint.key)
            && self
                .value
                .as_ref()
                .is_none_or(|value| !self.key.is_empty() && *value == taint.value)
    }
}

impl FromJson<'_> for Taint {
    fn from_json(taint: &Value) -> Self {
        let [key, value, effect] = texts(taint);
        Self {
            key,
            value,
            effect,
            time_added: FromJson::from_json(&taint["timeAdded"]),
        }
    }
}

impl FromJson<'_> for Toleration {
    fn from_json(toleration: &Value) -> Self {
        let [key, value, effect] = texts(toleration);
        let value = (toleration["operator"] != "Exists").then_some(value);
        Self {
            key,
            value,
            effect,
            seconds: toleration["tolerationSeconds"].as_i64(),
        }
    }
}

fn texts(object: &Value) -> [String; 3] {
    ["key", "value", "effect"].map(|field| object[field].as_str().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_toleration_matches_by_key_value_and_effect() {
        let taint =
            Taint::from_json(&json!({"key": "gpu", "value": "a100", "effect": "NoExecute"}));
        for (toleration, matches) in [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "gpu", "operator": "Exists"}), true),
            (
                json!({"key": "gpu", "value": "a100", "effect": "NoExecute"}),
                true,
            ),
            (
                json!({"key": "gpu", "operator": "Equal", "value": "h100"}),
                false,
            ),
            (json!({"key": "disk", "operator": "Exists"}), false),
            (json!({"operator": "Exists", "effect": "NoSchedule"}), false),
            (json!({"value": "a100"}), false),
        ] {
            assert_eq!(
                taint.is_tolerated(&[Toleration::from_json(&toleration)]),
                matches,
                "{toleration}"
            );
        }
    }
}
