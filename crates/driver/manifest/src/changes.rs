//! Tracks the changes that a manifest makes, and decides which rejections they may resolve.

use std::collections::BTreeSet;

use coracle_api::typed::{Service, ServicePort};
use serde_json::Value;

use super::Entry;
use super::item::Item;
use super::refusal::FailureKind;
use super::report::ApplyOutcome;

/// The kinds that grant permissions.
const PERMISSIONS: &[&str] = &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"];
/// The kinds that mutate other objects before validation.
const MUTATORS: &[&str] = &[
    "LimitRange",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionPolicyBinding",
    "MutatingWebhookConfiguration",
];
/// The other kinds that admission reads when it checks an object.
const READ_BY_ADMISSION: &[&str] = &[
    "APIService",
    "IngressClass",
    "Namespace",
    "PriorityClass",
    "ResourceQuota",
    "RuntimeClass",
    "ServiceAccount",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionPolicyBinding",
    "ValidatingWebhookConfiguration",
];

/// The changes made by one pass over a manifest, or those that a dry run would have made.
#[derive(Default)]
pub(super) struct Changes {
    /// The number of changed objects.
    pub(super) count: usize,
    kinds: BTreeSet<String>,
    new_namespaces: BTreeSet<String>,
    /// The groups and kinds of the changed CRDs.
    crds: BTreeSet<(String, String)>,
    /// The node ports and addresses that Services release.
    released: BTreeSet<String>,
}

impl Changes {
    /// Returns the changes that these items could make at most, before any of them is sent.
    pub(super) fn at_most(items: &[Item<'_>]) -> Self {
        Self {
            kinds: items.iter().map(|item| item.entry.kind.clone()).collect(),
            ..Self::default()
        }
    }

    /// Records an item after its request.
    pub(super) fn note(&mut self, item: &Item<'_>) {
        if item.is_changed() {
            self.count += 1;
            self.kinds.insert(item.entry.kind.clone());
        }
        self.released.extend(item.released.iter().cloned());
        // A rejected namespace or CRD counts too, so that its objects do not all report the same
        // mistake.
        if item.applied.outcome != ApplyOutcome::Unchanged {
            self.crds.extend(item.entry.defines.clone());
            if item.entry.is_namespace() && item.applied.outcome != ApplyOutcome::Configured {
                self.new_namespaces.insert(item.entry.name.clone());
            }
        }
    }

    pub(super) fn creates_namespace(&self, name: &str) -> bool {
        self.new_namespaces.contains(name)
    }

    /// Returns whether a dry run's rejection of an item is inconclusive, because the manifest
    /// changes something that the rejecting stage read.
    pub(super) fn may_resolve(&self, item: &Item<'_>) -> bool {
        let entry = item.entry;
        let changes_crd = self
            .crds
            .contains(&(entry.version.group.to_string(), entry.kind.clone()));
        match item.failure_kind {
            None
            | Some(
                FailureKind::InvalidManifest | FailureKind::Permission | FailureKind::Unavailable,
            ) => false,
            Some(_) if changes_crd => true,
            Some(FailureKind::Admission) => [PERMISSIONS, MUTATORS, READ_BY_ADMISSION]
                .iter()
                .any(|kinds| self.has(kinds)),
            Some(FailureKind::Invalid) => {
                is_service(entry)
                    && entry
                        .value()
                        .is_ok_and(|service| !allocations(&service).is_disjoint(&self.released))
            }
            Some(FailureKind::Schema | FailureKind::Unserved | FailureKind::State) => false,
        }
    }

    /// Returns whether an item's rejection blocks the whole manifest, because no other object can
    /// resolve it.
    ///
    /// A webhook may read any object, and any workload may be the operator that installs a kind.
    /// Admission errors and unserved kinds therefore never block the manifest.
    pub(super) fn are_blocked_by(&self, item: &Item<'_>) -> bool {
        let is_permanent = match item.failure_kind {
            None | Some(FailureKind::Admission | FailureKind::Unserved | FailureKind::State) => {
                false
            }
            Some(FailureKind::Invalid) => !self.has(MUTATORS),
            Some(FailureKind::Permission) => !self.has(PERMISSIONS),
            Some(FailureKind::InvalidManifest | FailureKind::Schema | FailureKind::Unavailable) => {
                true
            }
        };
        is_permanent && !self.may_resolve(item)
    }

    fn has(&self, kinds: &[&str]) -> bool {
        kinds.iter().any(|kind| self.kinds.contains(*kind))
    }
}

/// Returns the node ports and the address that an update takes from a Service.
pub(super) fn released(entry: &Entry, before: &Value, after: &Value) -> BTreeSet<String> {
    if is_service(entry) {
        &allocations(before) - &allocations(after)
    } else {
        BTreeSet::new()
    }
}

fn is_service(entry: &Entry) -> bool {
    entry.version.group.is_empty() && entry.kind == "Service"
}

/// Returns the node ports and the cluster IP that a Service holds or requests.
fn allocations(service: &Value) -> BTreeSet<String> {
    let spec = Service(service).spec();
    let ports = spec
        .ports()
        .map(ServicePort::node_port)
        .chain([spec.health_check_node_port()]);
    let ports = ports.filter(|port| *port != 0).map(|port| port.to_string());
    let address = Some(spec.cluster_ip()).filter(|address| !matches!(*address, "" | "None"));
    ports.chain(address.map(str::to_owned)).collect()
}
