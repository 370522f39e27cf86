//! Decides how a backup gets the volumes of one namespace as they are at one instant.
//!
//! An application may store an upload in one claim, and then its row in another claim or in a
//! database, on another machine. So the driver pauses all writers on all nodes, lets each node
//! capture its volumes, and only then resumes them. It reports what goes wrong, and asks for the
//! next [`Plan`], until one has succeeded. A volume that cannot be captured costs no other its place.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::resources::{PERSISTENT_VOLUMES, PODS};
use coracle_api::storage::data::{PodData, Source};
use coracle_api::storage::{DIRECTORY, claim_of};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim, Pod};
use coracle_api::{ObjectKey, json};
use coracle_base::OrderBy as _;
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use serde_json::Value;

/// How often the capture of a volume may be disturbed before the backup goes on without it. A
/// container may happen to start or exit, or something else may write to the files.
const DISTURBANCES_MAX: u32 = 3;

/// What one node does for an instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeWork {
    /// The volumes that it captures.
    pub volumes: BTreeSet<String>,
    /// The pods that it pauses, by UID, each with the volumes to which it may write.
    pub writers: BTreeMap<String, BTreeSet<String>>,
}

impl NodeWork {
    /// The volumes that are not from the instant unless this work succeeds.
    pub fn dependents(&self) -> BTreeSet<&String> {
        let written = self.writers.values().flatten();
        self.volumes.iter().chain(written).collect()
    }
}

/// The work for one instant, by node. Pause the nodes in this order, so that two backups never wait
/// for each other.
pub type Plan = BTreeMap<String, NodeWork>;

#[derive(Debug, Default)]
struct Setbacks {
    /// The nodes that cannot give the volume.
    refused_by: BTreeSet<String>,
    disturbances: u32,
    last_reason: Option<String>,
}

/// The attempts to capture some volumes. Each setback brings one of them closer to being given up,
/// so the attempts end.
#[derive(Debug)]
pub struct Attempts(BTreeMap<String, Setbacks>);

impl Attempts {
    pub fn new(volumes: impl IntoIterator<Item = String>) -> Self {
        let fresh = |volume| (volume, Setbacks::default());
        Self(volumes.into_iter().map(fresh).collect())
    }

    /// Returns the work of the next attempt. `is_down` tells the nodes that are known not to run,
    /// whose pods write nothing.
    pub fn plan(&self, view: &View, is_down: &dyn Fn(&str) -> bool) -> Plan {
        let lookup = |key: &ObjectKey| Some(view.object(key)?.value(None));
        let mut plan = Plan::new();
        let mut claims = BTreeMap::new();
        let mut databases = BTreeSet::new();
        let mut has_local = false;
        for (name, setbacks) in &self.0 {
            let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
            let Some(object) = view.object(&key) else {
                continue;
            };
            let value = object.value(None);
            let mut holders = holders_of(&value).unwrap_or_default();
            holders.retain(|node| !setbacks.refused_by.contains(node));
            holders.order_by_key(|node| is_down(node));
            let holder = holders.into_iter().next();
            let Some(node) = holder.filter(|_| setbacks.disturbances < DISTURBANCES_MAX) else {
                continue;
            };
            plan.entry(node).or_default().volumes.insert(name.clone());
            has_local |= directory_node(PersistentVolume(&value)).is_some();
            if let Some(key) = claim_of(object)
                && let Some(claim) = lookup(&key)
                && PersistentVolumeClaim(&claim).spec().volume_name() == name
            {
                if PersistentVolumeClaim(&claim).is_database() {
                    databases.insert(name.clone());
                }
                claims.insert(key, name.clone());
            }
        }
        // Pinning one replicated volume takes one instant.
        if !has_local && plan.values().map(|work| work.volumes.len()).sum::<usize>() < 2 {
            return plan;
        }
        let namespaces: BTreeSet<&str> = claims.keys().map(|key| &*key.namespace).collect();
        let pods = namespaces
            .into_iter()
            .flat_map(|it| view.list(&PODS, Some(it)));
        for object in pods {
            let value = object.value(None);
            let pod = Pod(&value);
            let node = pod.spec().node_name();
            if pod.is_terminal() || node.is_empty() || is_down(node) {
                continue;
            }
            let mut written = BTreeSet::new();
            // A pod does not declare the databases that it opens.
            if !is_container(&value) {
                written.clone_from(&databases);
            }
            for data in PodData::of(pod, lookup).volumes {
                if let (true, Source::Claim(claim)) = (data.is_written, &data.source) {
                    written.extend(claims.get(claim).cloned());
                }
            }
            if !written.is_empty() {
                let work = plan.entry(node.to_owned()).or_default();
                work.writers
                    .insert(pod.metadata().uid().to_owned(), written);
            }
        }
        plan
    }

    /// Records that a node cannot give a volume, so that the next attempt asks another.
    pub fn refuse(&mut self, volume: &str, node: &str, reason: &str) {
        if let Some(setbacks) = self.setbacks(volume, node, reason) {
            setbacks.refused_by.insert(node.to_owned());
        }
    }

    /// Records a failure that may pass.
    pub fn disturb(&mut self, volume: &str, node: &str, reason: &str) {
        if let Some(setbacks) = self.setbacks(volume, node, reason) {
            setbacks.disturbances += 1;
        }
    }

    /// Records that a node has not done its work.
    pub fn disturb_all(&mut self, work: &NodeWork, node: &str, reason: &str) {
        for volume in work.dependents() {
            self.disturb(volume, node, reason);
        }
    }

    /// Records that a node cannot be reached.
    pub fn refuse_all(&mut self, work: &NodeWork, node: &str, reason: &str) {
        for volume in work.dependents() {
            if work.volumes.contains(volume) {
                self.refuse(volume, node, reason);
            } else {
                self.disturb(volume, node, reason);
            }
        }
    }

    /// Returns whether the `done` plan has paused every pod that a plan from a later view would.
    /// Otherwise it records the disturbance.
    pub fn confirm(&mut self, done: &Plan, later: &Plan) -> bool {
        let mut is_confirmed = true;
        for (node, work) in later {
            let is_paused = |pod| {
                done.get(node)
                    .is_some_and(|it| it.writers.contains_key(pod))
            };
            let unpaused = work.writers.iter().filter(|(pod, _)| !is_paused(*pod));
            for volume in unpaused.flat_map(|(_, it)| it).collect::<BTreeSet<_>>() {
                self.disturb(volume, node, "new pods keep starting that may write to it");
                is_confirmed = false;
            }
        }
        is_confirmed
    }

    /// Returns why the last plan has left out a volume.
    pub fn reason(&self, volume: &str) -> &str {
        let reason = self.0.get(volume).and_then(|it| it.last_reason.as_deref());
        reason.unwrap_or("no node has it")
    }

    fn setbacks(&mut self, volume: &str, node: &str, reason: &str) -> Option<&mut Setbacks> {
        let setbacks = self.0.get_mut(volume)?;
        setbacks.last_reason = Some(format!("node {node:?}: {reason}"));
        Some(setbacks)
    }
}

/// Whether a pod runs on Docker Engine, where it cannot open a database.
fn is_container(pod: &Value) -> bool {
    let mut statuses = json::items(&pod["status"], "containerStatuses").iter();
    statuses.any(|status| json::text(status, "containerID").starts_with("docker://"))
}

/// Returns the node of a volume whose files are in a directory.
fn directory_node(volume: PersistentVolume<'_>) -> Option<&str> {
    volume.local_node().or_else(|| volume.converting_from())
}

/// Returns the nodes to ask for a volume's files, in order, or `None` if Coracle stores no files
/// for it.
pub fn holders_of(value: &Value) -> Option<Vec<String>> {
    let volume = PersistentVolume(value);
    if let Some(node) = directory_node(volume) {
        // A fake node's volume has no directory, and a new volume has none yet.
        let has_directory = value["metadata"]["annotations"][DIRECTORY].is_string();
        return has_directory.then(|| vec![node.to_owned()]);
    }
    volume.replicated_handle()?;
    let Some(ReplicatedVolume { placement, .. }) = ReplicatedVolume::of(volume) else {
        return Some(Vec::new());
    };
    let holders = placement.holders();
    let nodes = holders.iter().map(|copy| copy.node.clone()).collect();
    // A volume that has never had a writer is empty.
    (placement.epoch > 0).then_some(nodes)
}
