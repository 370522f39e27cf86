//! The removal of a member. A removed member kills its pods and can no longer commit anything, so a
//! running one first stops its pods with data and gives up the copies that their volumes need.
//!
//! [`Remove`] records that as a [`Departure`], which [`crate::member_controller::Departures`]
//! completes. It is an object of its own, because an older version could not read a new role.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api::cluster::settings::CLUSTERS;
use coracle_api::resources::{NODES, PERSISTENT_VOLUMES, PODS};
use coracle_api::storage::data::{Place, PodData, Source};
use coracle_api::typed::{PersistentVolume, Pod};
use coracle_api::workload::end::PodEnd;
use coracle_api::workload::shutdown::grace_with_data;
use coracle_api::{Attributes, Object, ObjectKey, Reason, Status, Uid, canonical_json};
use coracle_raft::MemberId;
use coracle_store::{Precondition, Transaction, View, Write};
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::NodeState;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::role_change::{RoleChange, no_such_member};
use crate::{MemberRecord, Wants};

/// The prefix of a departure's name, which is followed by the member's id.
const PREFIX: &str = "departure-";

/// What the removal of a member does to data. Each claim is `NAMESPACE/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RemovalRisks {
    /// The claims whose files are on the member's machine.
    pub local_claims: Vec<String>,
    /// The `hostPath` volumes with the data of its pods, as `PATH of NAMESPACE/WORKLOAD`.
    pub host_paths: Vec<String>,
    /// Its pods with data of which nobody knows whether they have ended, as `pod NAMESPACE/NAME`.
    pub unconfirmed_pods: Vec<String>,
    /// The replicated claims that have no other copy.
    pub last_copies: Vec<String>,
    /// The replicated claims that lose their majority, or already have none.
    pub without_majority: Vec<String>,
    /// The replicated claims that keep their majority only if the node gives up its copy first.
    pub to_release: Vec<String>,
    /// How long the member's pods with data may take to exit, if it runs and has any.
    pub grace_seconds: Option<u64>,
}

impl RemovalRisks {
    /// `silent` are the members that have just failed to answer, which their Nodes show only later.
    pub fn of(view: &View, node: &str, silent: &[MemberId]) -> Self {
        let mut risks = Self::default();
        let mut mounted = BTreeSet::new();
        for pod in view.indexed(&PODS, "spec.nodeName", node) {
            for volume in data_of(view, pod).lasting() {
                match &volume.source {
                    Source::Claim(claim) => {
                        mounted.insert(title(claim));
                    }
                    // The pod's name would change with its replacement.
                    Source::HostPath(path) => {
                        let workload = title(view.workload_of(pod).key());
                        risks.host_paths.push(format!("{path} of {workload}"));
                    }
                }
            }
        }
        let members = MemberRecord::all(view);
        let is_silent = |name: &str| {
            let mut named = members.iter().filter(|it| it.name == name);
            named.any(|it| silent.contains(&it.id))
        };
        let responds = !is_silent(node);
        // The Node of a removed member stays for a moment.
        let state_of = |name: &str| {
            let is_member = |it: &MemberRecord| it.name == name && it.wants != Wants::Removed;
            let object = view.object(&ObjectKey::new(NODES, "", name))?;
            let mut state = NodeState::stored(object).filter(|_| members.iter().any(is_member))?;
            // A copy that may be gone must not count toward the remaining majority.
            state.ready &= !state.suspect && !is_silent(name);
            Some(state)
        };
        for object in view.list(&PERSISTENT_VOLUMES, None) {
            let value = object.value(None);
            let volume = PersistentVolume(&value);
            // A volume that the user has made for a path does not name its node.
            let is_mounted_path =
                || volume.place() == Place::Machine && mounted.contains(&title_of(volume));
            if volume
                .local_node()
                .map_or_else(is_mounted_path, |it| it == node)
            {
                risks.local_claims.extend(claim_of(volume));
            }
            let replicated = ReplicatedVolume::of(volume);
            let Some(replicated) = replicated.filter(|it| it.placement.copy_on(node).is_some())
            else {
                continue;
            };
            let placement = &replicated.placement;
            let mut observed = replicated.observe(state_of);
            let can_release = responds
                && placement.availability(&observed).is_available()
                && placement
                    .candidates(&observed)
                    .iter()
                    .any(|copy| copy.node != node);
            observed.nodes.remove(node);
            let list = if placement.copies.iter().all(|copy| copy.node == node) {
                &mut risks.last_copies
            } else if placement.availability(&observed).is_available() {
                continue;
            } else if can_release {
                &mut risks.to_release
            } else {
                &mut risks.without_majority
            };
            list.push(title_of(volume));
        }
        risks.local_claims.sort();
        risks.host_paths.sort();
        risks.host_paths.dedup();
        for pod in pods_with_data(view, node) {
            if responds && view.end_of(&pod) == PodEnd::Awaited {
                let grace = grace_with_data(Pod(&pod.value(None))).as_secs();
                risks.grace_seconds = risks.grace_seconds.max(Some(grace));
            } else {
                risks.unconfirmed_pods.push(title_of_pod(&pod));
            }
        }
        risks
    }

    /// The data that becomes unavailable, and the pods that may lose what they are saving.
    pub fn losses(&self) -> impl Iterator<Item = &String> {
        let lists = [
            &self.local_claims,
            &self.last_copies,
            &self.without_majority,
            &self.host_paths,
            &self.unconfirmed_pods,
        ];
        lists.into_iter().flatten()
    }
}

fn title(key: &ObjectKey) -> String {
    format!("{}/{}", key.namespace, key.name)
}

fn title_of_pod(pod: &Object) -> String {
    format!("pod {}", title(pod.key()))
}

fn claim_of(volume: PersistentVolume<'_>) -> Option<String> {
    let claim = volume.spec().claim_ref().present()?;
    Some(format!("{}/{}", claim.namespace(), claim.name()))
}

fn title_of(volume: PersistentVolume<'_>) -> String {
    claim_of(volume).unwrap_or_else(|| volume.metadata().name().to_owned())
}

fn data_of(view: &View, pod: &Object) -> PodData {
    let lookup = |key: &ObjectKey| Some(view.object(key)?.value(None));
    PodData::of(Pod(&pod.value(None)), lookup)
}

/// Returns the pods of a node that may still be saving data. A pending one may already run.
pub(crate) fn pods_with_data(view: &View, node: &str) -> Vec<Arc<Object>> {
    let has_data = |pod: &&Arc<Object>| {
        data_of(view, pod).needs_orderly_exit()
            && !matches!(view.end_of(pod), PodEnd::Ended | PodEnd::Fenced)
    };
    let pods = view.indexed(&PODS, "spec.nodeName", node);
    pods.filter(has_data).cloned().collect()
}

/// The state of a member that is being removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Departure {
    /// The [losses](RemovalRisks::losses) that the administrator has accepted.
    accepted: BTreeSet<String>,
    /// The claims whose copies must leave the node.
    pub(crate) to_release: BTreeSet<String>,
    /// The pods that must exit, once the node is cordoned. A template that names the node puts their
    /// replacements there too.
    pub(crate) pods: Option<BTreeSet<Uid>>,
}

impl Departure {
    /// Returns the departure of a member, if it has one.
    ///
    /// # Errors
    ///
    /// Fails with 409 if this version cannot read it. It may then have steps that are unknown here.
    pub fn find(view: &View, member: MemberId) -> Result<Option<Self>, Status> {
        let stored = view.object(&Self::key(member));
        let read = stored.map(|it| serde_json::from_value(it.value(None)["spec"].take()));
        read.transpose().map_err(|error| {
            conflict(format!(
                "member {} is already being removed, in a way that this version cannot read ({error}); ask a member with a newer version, or force the removal",
                member.0
            ))
        })
    }

    /// Returns the pods whose end the removal waits for, however long their machine is silent.
    pub fn awaited_pods(&self, view: &View, node: &str) -> Vec<Arc<Object>> {
        let is_draining = |uid: &Uid| self.pods.as_ref().is_none_or(|pods| pods.contains(uid));
        let mut pods = pods_with_data(view, node);
        pods.retain(|pod| {
            pod.metadata().uid.as_ref().is_some_and(is_draining)
                && !self.accepted.contains(&title_of_pod(pod))
        });
        pods
    }

    /// Returns the data that keeps the member from being removed, now that its pods have exited.
    pub fn blocking_data(&self, view: &View, node: &str) -> Option<String> {
        let held = view.list(&PERSISTENT_VOLUMES, None).find_map(|object| {
            ReplicatedVolume::stored(object)?.placement.copy_on(node)?;
            Some(title_of(PersistentVolume(&object.value(None))))
                .filter(|title| self.to_release.contains(title))
        });
        // Another machine may have failed since the request.
        let risks = RemovalRisks::of(view, node, &[]);
        let mut at_risk = risks.losses().chain(&risks.to_release);
        held.or_else(|| at_risk.find(|it| !self.accepted.contains(*it)).cloned())
    }

    pub(crate) fn key(member: MemberId) -> ObjectKey {
        ObjectKey::new(CLUSTERS, "", &format!("{PREFIX}{}", member.0))
    }

    pub(crate) fn member_of(key: &ObjectKey) -> Option<MemberId> {
        key.name.strip_prefix(PREFIX)?.parse().ok().map(MemberId)
    }

    /// Stores the departure, unless its object or the member's record has changed since `view`.
    pub(crate) fn save(&self, view: &View, member: MemberId) -> Transaction {
        let key = Self::key(member);
        let body = json!({"metadata": {"name": &*key.name}, "spec": self});
        Transaction {
            preconditions: vec![
                Precondition::unchanged(view, key.clone()),
                MemberRecord::unchanged(view, member),
            ],
            writes: vec![Write::Put {
                key,
                body: canonical_json(&body).into(),
                attributes: Attributes::new(),
            }],
            ..Transaction::default()
        }
    }

    /// Adds the deletion of a member's departure, if it has one, to a transaction.
    pub(crate) fn end(view: &View, member: MemberId, mut transaction: Transaction) -> Transaction {
        let key = Self::key(member);
        let unchanged = Precondition::unchanged(view, key.clone());
        transaction.preconditions.push(unchanged);
        if view.object(&key).is_some() {
            transaction.writes.push(Write::Delete { key });
        }
        transaction
    }
}

/// The last step of a removal. It commits only while the other members stay, because two removals
/// that are each safe may not be so together.
///
/// # Errors
///
/// Fails with 400 for the last full member.
pub(crate) fn completion(view: &View, member: &MemberRecord) -> Result<Transaction, Status> {
    let mut others = MemberRecord::all(view);
    others.retain(|other| other.id != member.id && other.wants.is_full());
    if others.is_empty() {
        return Err(Status::bad_request(
            "the last member of a cluster cannot be removed; workers do not count",
        ));
    }
    let mut transaction = member.remove(view).ok_or_else(no_such_member)?;
    let staying = others
        .iter()
        .map(|other| MemberRecord::unchanged(view, other.id));
    transaction.preconditions.extend(staying);
    Ok(Departure::end(view, member.id, transaction))
}

/// Removes a member, or begins its departure.
#[derive(Debug)]
pub struct Remove {
    /// The members that do not answer, or that a recovery has left in another cluster. If this one
    /// is among them, nothing is waited for.
    pub silent: Vec<MemberId>,
    /// Whether to go on despite the [losses](RemovalRisks::losses) that are known now.
    pub accepts_losses: bool,
}

impl RoleChange for Remove {
    fn transaction(&self, view: &View, member: &MemberRecord) -> Result<Transaction, Status> {
        let removal = completion(view, member)?;
        let name = &member.name;
        let risks = RemovalRisks::of(view, name, &self.silent);
        let accepted: BTreeSet<String> = risks.losses().cloned().collect();
        if !accepted.is_empty() && !self.accepts_losses {
            let losses = Vec::from_iter(accepted).join(", ");
            return Err(conflict(format!(
                "nothing was done, because this data would be unavailable or unsaved without {name}: {losses}"
            )));
        }
        let earlier = match Departure::find(view, member.id) {
            Err(_) if self.accepts_losses => Some(Departure::default()),
            found => found?,
        };
        let has_steps =
            earlier.is_some() || risks.grace_seconds.is_some() || !risks.to_release.is_empty();
        if self.silent.contains(&member.id) || !has_steps {
            return Ok(removal);
        }
        let mut departure = earlier.unwrap_or_default();
        departure.accepted.extend(accepted);
        departure.to_release.extend(risks.to_release);
        Ok(departure.save(view, member.id))
    }
}

fn conflict(message: String) -> Status {
    Status::failure(409, Some(Reason::Conflict), message)
}
