//! Predicts where the scheduler would place the replacements of pods if their nodes were lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::cluster::images::ClusterImage;
use coracle_api::resources::PODS;
use coracle_api::workload::taint::{Taint, UNREACHABLE};
use coracle_api::{Object, ObjectKey, storage};
use coracle_base::Rng;
use coracle_runtime::canonical_image_name;
use coracle_store::View;

use super::{Scheduler, WATCHED};
use crate::pod_info::PodInfo;
use crate::preempt::{Preemption, preempt};
use crate::reasons::summary;
use crate::stay::Stay;
use crate::volumes::Volumes;

/// The most attempts to place one replacement. A single attempt is not enough, because a pod may
/// have an affinity to one that is placed after it, or be preempted by one.
const ROUNDS_MAX: usize = 4;

/// Returns the claims that a pod's replacement would get, which excludes ephemeral ones.
pub fn lasting_claims(view: &View, pod: &Object) -> BTreeSet<ObjectKey> {
    let outlives_pod = |key: &ObjectKey| {
        let owner = view
            .object(key)
            .and_then(|claim| claim.metadata().controller());
        owner.map(|owner| &owner.uid) != pod.metadata().uid.as_ref()
    };
    storage::claims_of(pod).filter(outlives_pod).collect()
}

/// A scheduler that places pods in a copy of the cluster, and writes nothing. Creating it reads all
/// nodes and pods, so it suits small clusters.
#[derive(Debug)]
pub struct Forecast<'a> {
    view: &'a View,
    scheduler: Scheduler,
    lost: BTreeSet<String>,
}

impl<'a> Forecast<'a> {
    /// Starts from the cluster as it is.
    pub fn new(view: &'a View) -> Self {
        let mut scheduler = Scheduler::new();
        for resource in WATCHED {
            for object in view.list(&resource, None) {
                scheduler.take(object);
            }
        }
        Self {
            view,
            scheduler,
            lost: BTreeSet::new(),
        }
    }

    /// Returns a copy of this forecast in which the node `name` is lost too, and its pods are
    /// evicted.
    #[must_use]
    pub fn without(&self, name: &str) -> Self {
        let mut cluster = self.scheduler.cluster.clone();
        if let Some(node) = self.scheduler.cluster.node(name) {
            let mut spec = node.spec.clone();
            spec.taints.push(Taint::no_schedule(UNREACHABLE));
            spec.pods_max = 0;
            cluster.set_node(&node.name, spec);
            for pod in node.pods.values() {
                cluster.remove(&pod.key);
                // The failover of a claim deletes its pods by force. Other pods stay on the lost
                // node as terminating, and still count for affinity. They need a new key here,
                // because the forecast places each replacement under the key of the old pod.
                if pod.claims.is_empty() {
                    let name = format!("{}/old", pod.key.name);
                    let old = PodInfo {
                        key: ObjectKey::new(PODS, &pod.key.namespace, &name),
                        is_terminating: true,
                        ..PodInfo::clone(pod)
                    };
                    cluster.place(&Arc::new(old), &node.name);
                }
            }
        }
        let mut lost = self.lost.clone();
        lost.insert(name.to_owned());
        Self {
            view: self.view,
            scheduler: Scheduler {
                cluster,
                ..Scheduler::new()
            },
            lost,
        }
    }

    /// Places the replacements of evicted pods, and of those that they preempt. Returns the pods
    /// that get none.
    pub fn replace_all(&mut self, mut pending: Vec<ObjectKey>) -> BTreeMap<ObjectKey, Stay> {
        let view = self.view;
        let mut unplaced = BTreeMap::new();
        for _ in 0..ROUNDS_MAX {
            let pods = pending.iter().filter_map(|key| view.object(key));
            for pod in pods.filter(|pod| pod.metadata().controller().is_some()) {
                match self.replace(pod, &lasting_claims(view, pod)) {
                    Ok(victims) => {
                        unplaced.remove(pod.key());
                        unplaced.extend(victims.into_iter().map(|key| (key, Stay::Preempted)));
                    }
                    Err(reason) => {
                        unplaced.entry(pod.key().clone()).or_insert(reason);
                    }
                }
            }
            pending = unplaced.keys().cloned().collect();
        }
        unplaced
    }

    /// Places the replacement of an evicted or preempted pod, which takes room from later ones.
    /// Returns the pods that it preempts. `claims` are those that outlive the old pod.
    ///
    /// # Errors
    ///
    /// Fails if no remaining node could start it.
    pub fn replace(
        &mut self,
        pod: &Object,
        claims: &BTreeSet<ObjectKey>,
    ) -> Result<Vec<ObjectKey>, Stay> {
        let old = PodInfo::of(pod, &mut self.scheduler.shared).expect("a stored pod has a UID");
        let pod = Arc::new(PodInfo {
            node_name: String::new(),
            claims: claims.clone(),
            ..old
        });
        if let Some(image) = pod.images.iter().find(|image| self.is_lost(image)) {
            return Err(Stay::Image(image.clone()));
        }
        let volumes = Volumes::of(self.view, &self.scheduler.cluster, &pod, &|_| false)
            .map_err(|error| Stay::Unschedulable(format!("{error}.")))?;
        let found = self
            .scheduler
            .find(self.view, &pod, &volumes, &mut Rng::seeded(0));
        let cluster = &mut self.scheduler.cluster;
        let mut refusals = match found {
            Ok(node) => {
                cluster.place(&pod, &node);
                return Ok(Vec::new());
            }
            Err(refusals) => refusals,
        };
        refusals.retain(|(node, _)| !self.lost.contains(&**node));
        // A claim fails over only if its pods fit without preemption.
        if !volumes.are_replicated()
            && let Preemption::Candidate { node, victims } =
                preempt(self.view, cluster, &pod, &refusals)
        {
            for victim in &victims {
                cluster.remove(&victim.pod);
            }
            cluster.place(&pod, &node);
            return Ok(victims.into_iter().map(|victim| victim.pod).collect());
        }
        let reasons = refusals.iter().flat_map(|(_, refusal)| refusal.reasons());
        Err(Stay::Unschedulable(if refusals.is_empty() {
            "no node is left.".to_owned()
        } else {
            summary(refusals.len(), reasons)
        }))
    }

    /// Returns the node that one more replica of a pod without claims would get.
    pub fn node_for_replica(&mut self, pod: &Object) -> Option<Arc<str>> {
        let replica = Arc::new(PodInfo {
            node_name: String::new(),
            ..PodInfo::of(pod, &mut self.scheduler.shared)?
        });
        self.scheduler
            .find(
                self.view,
                &replica,
                &Volumes::default(),
                &mut Rng::seeded(0),
            )
            .ok()
    }

    /// Whether no registry serves an image, and only lost nodes have a copy.
    fn is_lost(&self, image: &str) -> bool {
        let name = canonical_image_name(image).ok();
        let entry =
            name.and_then(|name| ClusterImage::of(self.view.object(&ClusterImage::key(&name))?));
        entry.is_some_and(|image| {
            !image.is_removed && image.holders().all(|node| self.lost.contains(node))
        })
    }
}
