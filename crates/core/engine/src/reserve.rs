//! Which transactions may use the log's reserve while the disk is full.
//!
//! Deletions free disk space, so they have priority. The rule ignores who made the request, so it
//! applies to clients and controllers alike.

use coracle_api::cluster::settings::SETTINGS;
use coracle_api::resources::{JOBS, NAMESPACES, NODES, PERSISTENT_VOLUMES, PODS};
use coracle_store::{Transaction, View, Write};

use crate::{CLUSTERS, MEMBERS};

/// The size limit of a transaction's ordinary updates on a full disk. It is enough for a pod's
/// status, or to scale a workload down.
const UPDATE_BYTES_MAX: usize = 16 << 10;
/// The part of the reserve that only essential writes may use, in percent.
const ESSENTIAL_PERCENT: u8 = 50;

/// How much of the log's reserve is left, in percent. It is below 100 only while the disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reserve(pub(crate) u8);

impl Reserve {
    pub(crate) const INTACT: Self = Self(100);

    /// Whether a transaction may enter the log.
    pub(crate) fn admits(self, view: &View, transaction: &Transaction) -> bool {
        if self == Self::INTACT {
            return true;
        }
        let mut has_essential = false;
        let mut bytes = 0;
        for write in &transaction.writes {
            match write {
                _ if is_essential(view, write) => has_essential = true,
                // Non-essential writes may only update existing objects.
                Write::Put { key, .. } if view.object(key).is_none() => return false,
                Write::Put { body, .. } => bytes += body.len(),
                Write::Delete { .. } => {}
            }
        }
        bytes <= UPDATE_BYTES_MAX && (has_essential || self.0 >= ESSENTIAL_PERCENT)
    }
}

/// Whether a write is a step of a deletion, or maintains a record that a member writes at startup.
fn is_essential(view: &View, write: &Write) -> bool {
    let Write::Put {
        key,
        body,
        attributes,
    } = write
    else {
        return true;
    };
    // Members write the first four of these at startup. A PersistentVolume must be updated to
    // release it before it can be deleted.
    if [NODES, MEMBERS, CLUSTERS, SETTINGS, PERSISTENT_VOLUMES].contains(&key.resource) {
        return true;
    }
    let Some(old) = view.object(key) else {
        return false;
    };
    let Ok(new) = old.updated(old.revision(), body.clone(), attributes.clone()) else {
        return false;
    };
    // The rules below admit changes of the status. A namespace's admin cannot write a status, and
    // so cannot use up the reserve by repeating such a write.
    let changes = |field: &str| old.value(None)[field] != new.value(None)[field];
    let before = old.metadata();
    let after = new.metadata();
    if key.resource == JOBS && changes("status") {
        // A Job's status must count its pods before they can lose their finalizer and be deleted.
        return true;
    }
    // Pods and namespaces report their termination in their status before they are deleted. A
    // namespace also has finalizers in its spec.
    after.deletion_timestamp.is_some()
        && (after.deletion_timestamp != before.deletion_timestamp
            || after.finalizers.len() < before.finalizers.len()
            || (key.resource == PODS && changes("status"))
            || (key.resource == NAMESPACES && (changes("status") || changes("spec"))))
}

#[cfg(test)]
mod tests {
    use coracle_api::resources::CONFIG_MAPS;
    use coracle_api::{Attributes, GroupResource, ObjectKey, canonical_json};
    use coracle_base::Timestamp;
    use coracle_store::{Entry, Store, StoreOptions};
    use serde_json::{Value, json};

    use super::*;

    const LARGE: usize = UPDATE_BYTES_MAX + 1;

    fn put(resource: GroupResource, name: &str, mut metadata: Value, bytes: usize) -> Write {
        metadata["name"] = name.into();
        let body =
            canonical_json(&json!({"metadata": metadata, "data": {"a": "b".repeat(bytes)}})).into();
        Write::Put {
            key: ObjectKey::new(resource, "", name),
            body,
            attributes: Attributes::new(),
        }
    }

    fn put_status(resource: GroupResource, name: &str, mut metadata: Value) -> Write {
        metadata["name"] = name.into();
        let body =
            canonical_json(&json!({"metadata": metadata, "status": {"a": "b".repeat(LARGE)}}))
                .into();
        Write::Put {
            key: ObjectKey::new(resource, "", name),
            body,
            attributes: Attributes::new(),
        }
    }

    fn terminating(finalizers: &[&str]) -> Value {
        json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": finalizers})
    }

    #[test]
    fn a_full_disk_takes_deletions_to_the_end_and_small_updates_to_the_middle_of_the_reserve() {
        let map = |name, metadata, bytes| put(CONFIG_MAPS, name, metadata, bytes);
        let mut store = Store::new(StoreOptions::default());
        let writes = vec![
            map("kept", json!({}), 1),
            map("going", terminating(&["a/b", "c/d"]), 1),
            put(PODS, "going", terminating(&[]), 1),
            put(JOBS, "job", json!({}), 1),
        ];
        let transactions = vec![Transaction {
            writes,
            ..Transaction::default()
        }];
        store.apply(
            1,
            &Entry {
                time: Timestamp::EPOCH,
                transactions,
            },
        );
        let delete = || Write::Delete {
            key: ObjectKey::new(CONFIG_MAPS, "", "going"),
        };
        // The lowest of these percentages at which the writes are admitted.
        let percentages = [100, 99, 50, 49, 0];
        for (what, writes, lowest) in [
            ("a creation", vec![map("new", json!({}), 1)], 100),
            ("a large update", vec![map("kept", json!({}), LARGE)], 100),
            ("a small update", vec![map("kept", json!({}), 2)], 50),
            ("a deletion", vec![delete()], 0),
            (
                "a deletion with a small update",
                vec![delete(), map("kept", json!({}), 2)],
                0,
            ),
            (
                "a deletion with a creation",
                vec![delete(), map("new", json!({}), 1)],
                100,
            ),
            (
                "the start of a deletion",
                vec![map("kept", terminating(&["a/b"]), LARGE)],
                0,
            ),
            (
                "the removal of a finalizer",
                vec![map("going", terminating(&["a/b"]), LARGE)],
                0,
            ),
            (
                "another change of a terminating object",
                vec![map("going", terminating(&["a/b", "c/d"]), LARGE)],
                100,
            ),
            (
                "the status of a terminating pod",
                vec![put_status(PODS, "going", terminating(&[]))],
                0,
            ),
            (
                "another change of a terminating pod",
                vec![put(PODS, "going", terminating(&[]), LARGE)],
                100,
            ),
            (
                "the status of a Job",
                vec![put_status(JOBS, "job", json!({}))],
                0,
            ),
            (
                "another change of a Job",
                vec![put(JOBS, "job", json!({}), LARGE)],
                100,
            ),
            (
                "a node's registration",
                vec![put(NODES, "new", json!({}), 1)],
                0,
            ),
        ] {
            let transaction = Transaction {
                writes,
                ..Transaction::default()
            };
            for percent in percentages {
                assert_eq!(
                    Reserve(percent).admits(&store.view(), &transaction),
                    percent >= lowest,
                    "{what}, {percent} %"
                );
            }
        }
    }
}
