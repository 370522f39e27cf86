//! The leader rewrites the objects that an earlier version has stored under former names.
//!
//! These are ordinary transactions, so members of all versions apply them alike. They bypass the
//! API server, because they change immutable fields and must not start a rollout.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::cluster::migration::{RESOURCES, migrated};
use coracle_api::resources::{
    CONTROLLER_REVISIONS, DAEMON_SETS, DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS,
};
use coracle_api::{GroupResource, Object, Uid};
use coracle_base::{Instant, Now};
use coracle_store::{Entry, Precondition, Store, Transaction, View, Write};

use crate::control_plane::ControlPlane;
use crate::feature_level::OWN_PROPOSAL;
use crate::{ClusterRecord, FEATURE_LEVEL, Input, Output};

/// The most transactions of one round, so that clients' writes find room in the leader's queue.
const TRANSACTIONS_MAX: usize = 256;
/// The time between rounds. The next one repeats whatever has lost against another write.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// The workloads that keep their templates in other objects too.
const WITH_HISTORY: [GroupResource; 3] = [DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS];
const HISTORY: [GroupResource; 2] = [CONTROLLER_REVISIONS, REPLICA_SETS];

/// The leader's progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Migration {
    #[default]
    Unchecked,
    /// The next round is due at this time.
    Running(Instant),
    /// Nothing is left to do at this feature level.
    Complete(u32),
}

impl Migration {
    pub(crate) fn next_wakeup(self) -> Option<Instant> {
        match self {
            Self::Running(due) => Some(due),
            Self::Unchecked | Self::Complete(_) => None,
        }
    }
}

impl ControlPlane {
    /// Starts a round at the beginning of a term, when the cluster's level rises, and while objects
    /// are left.
    pub(crate) fn migrate(&mut self, now: Now, out: &mut Vec<Output>) {
        if !self.is_leading() {
            self.migration = Migration::Unchecked;
            return;
        }
        let level = self.feature_level();
        match self.migration {
            Migration::Running(due) if now.mono < due => return,
            Migration::Complete(done) if done == level => return,
            _ => {}
        }
        let recorded = ClusterRecord::of(self.view()).migrated_level;
        let transactions: Vec<Transaction> = if recorded >= level.max(1) {
            Vec::new()
        } else {
            let all = transactions(self.view(), level);
            all.take(TRANSACTIONS_MAX).collect()
        };
        self.migration = if transactions.is_empty() {
            Migration::Complete(level)
        } else {
            Migration::Running(now.mono + ROUND_INTERVAL)
        };
        for transaction in transactions {
            let transaction = Transaction {
                term: self.lead_term(),
                ..transaction
            };
            self.take(now, Input::Submit(OWN_PROPOSAL, transaction), out);
        }
    }
}

/// Whether no object has a name that a cluster of this feature level has given up.
pub(crate) fn is_complete(view: &View, level: u32) -> bool {
    transactions(view, level).next().is_none()
}

/// Migrates the state of a backup, which no member of an earlier version will read.
///
/// # Panics
///
/// Panics if the store refuses a transaction, although nothing else writes to it.
pub fn migrate_backup(store: &mut Store, term: u64) {
    let view = store.view();
    let entry = Entry {
        transactions: transactions(&view, FEATURE_LEVEL).collect(),
        ..Entry::at(view.time())
    };
    for result in store.apply(term, &entry) {
        result.expect("the preconditions are those of the newest view");
    }
}

/// A workload changes in one transaction with its ReplicaSets or revisions. Its controller would
/// otherwise see a new template, and replace the pods.
fn transactions(view: &View, level: u32) -> impl Iterator<Item = Transaction> + use<'_> {
    let outdated = move |object: &Object| {
        let mut value = migrated(object, level)?;
        Some(Transaction {
            preconditions: vec![Precondition::At(object.key().clone(), object.revision())],
            writes: vec![Write::Put {
                key: object.key().clone(),
                body: Object::body_of(&mut value),
                attributes: object.attributes().clone(),
            }],
            ..Transaction::default()
        })
    };
    let mut workloads: BTreeMap<Option<Uid>, Transaction> = BTreeMap::new();
    for resource in WITH_HISTORY.iter().chain(&HISTORY) {
        for object in view.list(resource, None) {
            let Some(change) = outdated(object) else {
                continue;
            };
            let metadata = object.metadata();
            let workload = match metadata.controller() {
                Some(owner) if HISTORY.contains(resource) => Some(owner.uid.clone()),
                _ => metadata.uid.clone(),
            };
            let together = workloads.entry(workload).or_default();
            together.preconditions.extend(change.preconditions);
            together.writes.extend(change.writes);
        }
    }
    let others: Vec<_> = RESOURCES
        .iter()
        .filter(|resource| !WITH_HISTORY.contains(resource) && !HISTORY.contains(resource))
        .flat_map(|resource| view.list(resource, None).cloned())
        .collect();
    let others = others.into_iter().filter_map(move |it| outdated(&it));
    workloads.into_values().chain(others)
}

#[cfg(test)]
mod tests {
    use coracle_api::resources::PODS;
    use coracle_api::{Attributes, ObjectKey};
    use coracle_store::StoreOptions;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_workload_and_its_history_change_in_one_transaction() {
        let annotations = json!({"coracle.dev/call-timeout": "1s"});
        let put = |resource: GroupResource, name: &str, owner: &str| {
            let owner = json!({"apiVersion": "", "kind": "", "name": owner, "uid": owner, "controller": true});
            let mut object = json!({
                "metadata": {"uid": name, "ownerReferences": [owner]},
                "spec": {"template": {"metadata": {"annotations": annotations}}},
            });
            Write::Put {
                key: ObjectKey::new(resource, "shop", name),
                body: Object::body_of(&mut object),
                attributes: Attributes::new(),
            }
        };
        let writes = vec![
            put(DEPLOYMENTS, "till", "operator"),
            put(DEPLOYMENTS, "web", "operator"),
            put(REPLICA_SETS, "web-1", "web"),
            put(REPLICA_SETS, "web-2", "web"),
            put(PODS, "web-2-a", "web-2"),
        ];
        let mut store = Store::new(StoreOptions::default());
        let transaction = Transaction {
            writes,
            ..Transaction::default()
        };
        let entry = Entry {
            transactions: vec![transaction],
            ..Entry::at(store.view().time())
        };
        store.apply(1, &entry);

        assert!(is_complete(&store.view(), 3));
        let view = store.view();
        let sizes: Vec<usize> = transactions(&view, 4).map(|it| it.writes.len()).collect();
        assert_eq!(sizes, [1, 3, 1]);
        migrate_backup(&mut store, 1);
        assert!(is_complete(&store.view(), 4));
    }
}
