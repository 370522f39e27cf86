//! The differences between two versions of a map.

use std::collections::BTreeMap;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

/// What the later version of a map has for a key.
#[derive(Debug, Serialize, Deserialize)]
pub struct Difference<K, V> {
    pub key: K,
    /// `None` if the key was removed.
    pub value: Option<V>,
}

impl<K: Ord, V> Difference<K, V> {
    /// Turns the earlier version into the later one.
    pub fn apply_all(differences: Vec<Self>, map: &mut BTreeMap<K, V>) {
        for Self { key, value } in differences {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
    }
}

/// Compares two maps, and skips the parts whose memory they share.
pub(super) fn differences<K: Ord + Clone, V: PartialEq + Clone>(
    earlier: &OrdMap<K, V>,
    later: &OrdMap<K, V>,
) -> impl Iterator<Item = Difference<K, V>> {
    earlier.diff(later).map(|item| match item {
        DiffItem::Add(key, value)
        | DiffItem::Update {
            new: (key, value), ..
        } => Difference {
            key: key.clone(),
            value: Some(value.clone()),
        },
        DiffItem::Remove(key, _) => Difference {
            key: key.clone(),
            value: None,
        },
    })
}
