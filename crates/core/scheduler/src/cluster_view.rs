//! The scheduler's cache of nodes and their pods' requests, updated incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::annotations::interfaces::{self, IMAGE_IMPORTS, ImageImports};
use coracle_api::storage::{FEATURE_FUSE_VOLUMES, FEATURE_REPLICATED_VOLUMES};
use coracle_api::well_known::WORKER_ROLE;
use coracle_api::workload::pod::{FEATURE_RESTART_ALL, is_declared};
use coracle_api::workload::taint::Taint;
use coracle_api::{Fields, Object, ObjectKey, Uid, typed};
use coracle_runtime::{FUNCTIONS_ANNOTATION, canonical_image_name};
use coracle_store::NameKey;

use crate::affinity::TopologyCounts;
use crate::pod_info::{PodInfo, PodKey};
use crate::resources::Resources;
use crate::runtimes::NodeRuntimes;
use crate::score::default_domains;
use crate::terms::Labels;

/// The maximum number of templates whose `TopologyCounts` are cached. Each placement updates all of
/// them.
const FOLLOWED_MAX: usize = 16;
/// The fields of a Node that the scheduler reads.
const FIELDS: Fields = Fields::Only(&[
    (
        "metadata",
        Fields::Only(&[(
            "annotations",
            Fields::Only(&[
                (FUNCTIONS_ANNOTATION, Fields::All),
                (IMAGE_IMPORTS, Fields::All),
            ]),
        )]),
    ),
    ("spec", Fields::All),
    (
        "status",
        Fields::Only(&[
            ("allocatable", Fields::All),
            ("declaredFeatures", Fields::All),
        ]),
    ),
]);

/// Which pods of a node can mount a replicated volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplicatedVolumes {
    #[default]
    Unsupported,
    /// All pods can, except those with Linux containers, which need FUSE for it.
    WithoutFuse,
    WithFuse,
}

impl ReplicatedVolumes {
    fn of(node: &serde_json::Value) -> Self {
        if !is_declared(node, FEATURE_REPLICATED_VOLUMES) {
            Self::Unsupported
        } else if is_declared(node, FEATURE_FUSE_VOLUMES) {
            Self::WithFuse
        } else {
            Self::WithoutFuse
        }
    }
}

/// A node's properties, without its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeSpec {
    pub(crate) labels: Labels,
    /// The node's domain in each topology of the default spread constraints.
    pub(crate) domains: [Option<NameKey>; 2],
    pub(crate) taints: Vec<Taint>,
    pub(crate) unschedulable: bool,
    /// Whether the node declares the restart action `RestartAllContainers`.
    pub(crate) restarts_all: bool,
    pub(crate) replicated_volumes: ReplicatedVolumes,
    /// The canonical image names of the functions that the node's host provides.
    pub(crate) functions: BTreeSet<String>,
    pub(crate) allocatable: Resources,
    pub(crate) pods_max: i64,
    pub(crate) image_imports: ImageImports,
    pub(crate) runtimes: Option<Box<NodeRuntimes>>,
}

impl NodeSpec {
    pub(crate) fn of(object: &Object) -> Self {
        let node = &object.fields(FIELDS);
        let spec = typed::Node(node).spec();
        let allocatable = typed::Node(node).status().allocatable();
        let imports = typed::Node(node)
            .metadata()
            .annotations()
            .get(IMAGE_IMPORTS);
        let functions = node["metadata"]["annotations"][FUNCTIONS_ANNOTATION]
            .as_str()
            .unwrap_or_default();
        Self {
            image_imports: imports
                .and_then(|text| serde_json::from_str(text).ok())
                .unwrap_or_default(),
            runtimes: NodeRuntimes::of(object).map(Box::new),
            labels: object.metadata().labels.clone(),
            domains: default_domains(&object.metadata().labels),
            taints: spec.taints().collect(),
            unschedulable: spec.unschedulable(),
            restarts_all: is_declared(node, FEATURE_RESTART_ALL),
            replicated_volumes: ReplicatedVolumes::of(node),
            functions: functions.split_terminator(',').map(str::to_owned).collect(),
            allocatable: Resources::of(coracle_api::workload::pod::amounts(allocatable)),
            pods_max: allocatable.get("pods").unwrap_or_default().units(),
        }
    }

    /// Returns whether the node belongs to a worker. Workers are not trusted, so what one reports
    /// about an image applies only to its own node.
    pub(crate) fn is_worker(&self) -> bool {
        self.labels.contains_key(WORKER_ROLE)
    }

    /// Returns whether the node can hold copies of replicated volumes. A worker cannot, whatever it
    /// declares.
    pub(crate) fn holds_copies(&self) -> bool {
        self.replicated_volumes != ReplicatedVolumes::Unsupported && !self.is_worker()
    }

    /// Returns the interfaces that a pod's images import, as far as this node knows. Each is keyed
    /// by the label of the nodes that offer it.
    pub(crate) fn imports_of(&self, pod: &PodInfo) -> BTreeMap<String, String> {
        if self.image_imports.is_empty() {
            return BTreeMap::new();
        }
        let images = pod
            .images
            .iter()
            .filter_map(|image| canonical_image_name(image).ok());
        let names = images
            .filter_map(|image| self.image_imports.get(&image))
            .flatten();
        names
            .filter_map(|name| Some((interfaces::label(name)?, name.clone())))
            .collect()
    }
}

/// A node and its pods.
#[derive(Clone, Debug, Default)]
pub(crate) struct Node {
    pub(crate) name: Arc<str>,
    pub(crate) spec: NodeSpec,
    pub(crate) pods: BTreeMap<ObjectKey, Arc<PodInfo>>,
    pub(crate) requested: Resources,
    pub(crate) weighed: Resources,
    /// The number of pods that each controller has on this node.
    pub(crate) by_owner: BTreeMap<Uid, i64>,
}

impl Node {
    fn add(&mut self, pod: &Arc<PodInfo>) {
        self.requested.add(&pod.requests);
        self.weighed.add(&pod.weights);
        if let Some(owner) = &pod.owner {
            *self.by_owner.entry(owner.clone()).or_insert(0) += 1;
        }
        self.pods.insert(pod.key.clone(), Arc::clone(pod));
    }

    fn remove(&mut self, pod: &PodInfo) {
        if self.pods.remove(&pod.key).is_none() {
            return;
        }
        self.requested.subtract(&pod.requests);
        self.weighed.subtract(&pod.weights);
        if let Some(owner) = &pod.owner
            && let Some(count) = self.by_owner.get_mut(owner)
        {
            *count -= 1;
            if *count == 0 {
                self.by_owner.remove(owner);
            }
        }
    }
}

/// All nodes and the pods assigned to them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterView {
    nodes: BTreeMap<Arc<str>, Node>,
    /// Nodes that pods are assigned to but that do not exist. Their pods are kept in case the node
    /// appears.
    absent: BTreeMap<Arc<str>, Node>,
    /// Each assigned pod with the name of its node, which may not exist yet.
    placed: BTreeMap<PodKey, (Arc<str>, Arc<PodInfo>)>,
    /// The pods whose terms other pods must respect.
    with_terms: BTreeSet<ObjectKey>,
    /// Pods for which room is reserved on a node while their preemption victims terminate.
    nominated: BTreeMap<ObjectKey, (Arc<str>, Arc<PodInfo>)>,
    namespaces: BTreeMap<String, Labels>,
    /// The non-worker nodes with an image that imports an interface of a host program.
    with_imports: BTreeSet<Arc<str>>,
    /// The nodes that publish their runtimes.
    with_runtimes: BTreeSet<Arc<str>>,
    /// The images that some non-worker node provides as functions.
    functions: BTreeSet<String>,
    /// The cached `TopologyCounts` of the most recent templates, oldest first.
    followed: Vec<(Arc<PodInfo>, Arc<TopologyCounts>)>,
    version: u64,
}

impl ClusterView {
    pub(crate) fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.values()
    }

    /// Iterates over all nodes, starting at `first` and wrapping around.
    pub(crate) fn nodes_from(&self, first: Arc<str>) -> impl Iterator<Item = &Node> {
        let rest = self.nodes.range::<Arc<str>, _>(Arc::clone(&first)..);
        rest.chain(self.nodes.range::<Arc<str>, _>(..first))
            .map(|(_, node)| node)
    }

    /// A counter that increases with every change.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the `TopologyCounts` of a pod. Drop the result before the next placement, which
    /// would otherwise have to copy it.
    pub(crate) fn topology_counts(&mut self, pod: &Arc<PodInfo>) -> Arc<TopologyCounts> {
        if let Some((_, pod_topology)) = self.followed.iter().rfind(|(other, _)| other.is_like(pod))
        {
            return Arc::clone(pod_topology);
        }
        let pod_topology = Arc::new(TopologyCounts::of(self, pod));
        // Without any terms or constraints the result is cheap to compute, so it is not worth
        // caching.
        if pod.has_pod_terms() || !pod.spread.is_empty() || !self.with_terms.is_empty() {
            if self.followed.len() >= FOLLOWED_MAX {
                self.followed.remove(0);
            }
            self.followed
                .push((Arc::clone(pod), Arc::clone(&pod_topology)));
        }
        pod_topology
    }

    /// Records that a pod was added to a node (`sign` is 1) or removed from it (-1).
    fn moved(&mut self, other: &PodInfo, node: &str, sign: i64) {
        self.version += 1;
        if self.followed.is_empty() {
            return;
        }
        let Some(node) = self.nodes.get(node) else {
            return;
        };
        // Take the cache out of `self`, because `follow` borrows the rest of it.
        let mut followed = std::mem::take(&mut self.followed);
        for (pod, pod_topology) in &mut followed {
            Arc::make_mut(pod_topology).follow(self, pod, node, other, sign);
        }
        self.followed = followed;
    }

    /// Invalidates the cache after a node or namespace changed, because terms may now match other
    /// domains and pods.
    pub(crate) fn invalidate_topology(&mut self) {
        self.version += 1;
        self.followed.clear();
    }

    pub(crate) fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.get(name)
    }

    /// Returns whether a newer version of a placed pod is unchanged in everything that affects
    /// scheduling.
    pub(crate) fn is_up_to_date(&self, object: &Object) -> bool {
        self.placed
            .get(&PodKey::of(object.key()))
            .is_some_and(|(node, pod)| {
                **node == *object.attribute("spec.nodeName")
                    && pod.node_name == **node
                    && pod.describes(object)
            })
    }

    /// Returns a placed pod, or `None` if it is not assigned to a node.
    pub(crate) fn placed_pod(&self, pod: &ObjectKey) -> Option<&Arc<PodInfo>> {
        self.placed.get(&PodKey::of(pod)).map(|(_, pod)| pod)
    }

    pub(crate) fn placed(&self) -> impl Iterator<Item = (&Node, &Arc<PodInfo>)> {
        self.nodes
            .values()
            .flat_map(|node| node.pods.values().map(move |pod| (node, pod)))
    }

    pub(crate) fn placed_with_terms(&self) -> impl Iterator<Item = (&Node, &Arc<PodInfo>)> {
        let placed = self
            .with_terms
            .iter()
            .filter_map(|key| self.placed.get(&PodKey::of(key)));
        placed.filter_map(|(node, pod)| Some((self.nodes.get(node)?, pod)))
    }

    pub(crate) fn namespace_labels(&self, name: &str) -> Option<&Labels> {
        self.namespaces.get(name)
    }

    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        self.invalidate_topology();
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels),
            None => self.namespaces.remove(name),
        };
    }

    /// Sets a node's properties, and returns whether they changed.
    pub(crate) fn set_node(&mut self, name: &Arc<str>, spec: NodeSpec) -> bool {
        if self.nodes.get(name).is_some_and(|node| node.spec == spec) {
            return false;
        }
        self.with_imports.remove(name);
        if !spec.image_imports.is_empty() && !spec.is_worker() {
            self.with_imports.insert(Arc::clone(name));
        }
        self.with_runtimes.remove(name);
        self.with_runtimes
            .extend(spec.runtimes.is_some().then(|| Arc::clone(name)));
        // Keep the pods that are already assigned to the node, even if it did not exist until now.
        let known = self
            .nodes
            .remove(name)
            .or_else(|| self.absent.remove(name))
            .unwrap_or_default();
        let has_functions = !known.spec.functions.is_empty() || !spec.functions.is_empty();
        self.nodes.insert(
            Arc::clone(name),
            Node {
                name: Arc::clone(name),
                spec,
                ..known
            },
        );
        if has_functions {
            self.collect_functions();
        }
        self.invalidate_topology();
        true
    }

    /// Returns the interfaces that a pod's node must offer, keyed by node label. Only reports from
    /// full members count.
    pub(crate) fn imports_of(&self, pod: &PodInfo) -> BTreeMap<String, String> {
        let nodes = self
            .with_imports
            .iter()
            .filter_map(|name| self.nodes.get(name));
        nodes.flat_map(|node| node.spec.imports_of(pod)).collect()
    }

    /// The runtimes of the nodes that publish them.
    pub(crate) fn runtimes(&self) -> Vec<&NodeRuntimes> {
        self.with_runtimes
            .iter()
            .filter_map(|name| self.nodes.get(name)?.spec.runtimes.as_deref())
            .collect()
    }

    pub(crate) fn remove_node(&mut self, name: &str) {
        self.with_runtimes.remove(name);
        self.with_imports.remove(name);
        self.absent.extend(
            self.nodes
                .remove_entry(name)
                .filter(|(_, node)| !node.pods.is_empty()),
        );
        if !self.functions.is_empty() {
            self.collect_functions();
        }
        self.invalidate_topology();
    }

    fn collect_functions(&mut self) {
        let trusted = self.nodes.values().filter(|node| !node.spec.is_worker());
        self.functions = trusted
            .flat_map(|node| &node.spec.functions)
            .cloned()
            .collect();
    }

    /// Returns whether one of the pod's images is a function on a full member's node but not on
    /// this one. This node would try to pull that name from a registry.
    pub(crate) fn lacks_function(&self, pod: &PodInfo, node: &Node) -> bool {
        let mut names = pod
            .images
            .iter()
            .filter_map(|image| canonical_image_name(image).ok());
        !self.functions.is_empty()
            && names
                .any(|name| self.functions.contains(&name) && !node.spec.functions.contains(&name))
    }

    /// Places a pod on a node, removing it from its previous node if any.
    pub(crate) fn place(&mut self, pod: &Arc<PodInfo>, node: &Arc<str>) {
        self.remove(&pod.key);
        self.nominated.remove(&pod.key);
        match self.nodes.get_mut(node) {
            Some(node) => node.add(pod),
            None => self.absent.entry(Arc::clone(node)).or_default().add(pod),
        }
        self.moved(pod, node, 1);
        if pod.has_pod_terms() {
            self.with_terms.insert(pod.key.clone());
        }
        self.placed
            .insert(PodKey::of(&pod.key), (Arc::clone(node), Arc::clone(pod)));
    }

    /// Replaces an assumed pod with its bound version, which leaves all sums unchanged. Returns
    /// `false` if the pod is not placed on that node.
    pub(crate) fn confirm(&mut self, pod: &Arc<PodInfo>) -> bool {
        if let Some((node, known)) = self.placed.get_mut(&PodKey::of(&pod.key))
            && **node == *pod.node_name
            && let Some(listed) = self
                .nodes
                .get_mut(&**node)
                .and_then(|node| node.pods.get_mut(&pod.key))
        {
            *known = Arc::clone(pod);
            *listed = Arc::clone(pod);
            return true;
        }
        false
    }

    /// Takes a pod off its node.
    pub(crate) fn remove(&mut self, key: &ObjectKey) -> Option<(Arc<str>, Arc<PodInfo>)> {
        let (node, pod) = self.placed.remove(&PodKey::of(key))?;
        self.with_terms.remove(key);
        if let Some(node) = self.nodes.get_mut(&node) {
            node.remove(&pod);
        } else if let Some(absent) = self.absent.get_mut(&node) {
            absent.remove(&pod);
            if absent.pods.is_empty() {
                self.absent.remove(&node);
            }
        }
        self.moved(&pod, &node, -1);
        Some((node, pod))
    }

    pub(crate) fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<&Arc<str>>) {
        self.version += 1;
        match node {
            Some(node) => self
                .nominated
                .insert(pod.key.clone(), (Arc::clone(node), Arc::clone(pod))),
            None => self.nominated.remove(&pod.key),
        };
    }

    pub(crate) fn forget_nomination(&mut self, pod: &ObjectKey) {
        self.version += u64::from(self.nominated.remove(pod).is_some());
    }

    pub(crate) fn is_nominated(&self, pod: &ObjectKey) -> bool {
        self.nominated.contains_key(pod)
    }

    /// Returns the other pods nominated for a node whose priority is at least that of `pod`.
    pub(crate) fn nominated(
        &self,
        node: &str,
        pod: &PodInfo,
    ) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.nominated
            .values()
            .filter(move |(at, other)| {
                **at == *node && other.priority >= pod.priority && other.key != pod.key
            })
            .map(|(_, other)| other)
    }
}
