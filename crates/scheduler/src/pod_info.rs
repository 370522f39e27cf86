//! The scheduler's view of a pod: read once, when the pod changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::{Arc, Weak};

use coracle_api::{Fields, Object, ObjectKey, Uid, storage};
use coracle_base::Timestamp;
use coracle_store::NameKey;
use serde_json::Value;

use crate::resources::{Resources, held_by, requests_of, weights_of};
use crate::terms::{Labels, NodeTerm, PodTerm, Spread, Toleration, items, text};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// How many templates, and how many sets of labels, are remembered for sharing.
const SHARED_MAX: usize = 256;

/// A pod's name and namespace, for large maps whose order does not matter. It compares faster than an [`ObjectKey`].
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PodKey(NameKey, Arc<str>);

impl PodKey {
    pub(crate) fn of(key: &ObjectKey) -> Self {
        Self(NameKey::of(&key.name), Arc::clone(&key.namespace))
    }
}

/// A port of the node that a pod takes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostPort {
    port: i64,
    protocol: String,
    ip: String,
}

impl HostPort {
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        let any = |ip: &str| ip.is_empty() || ip == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (any(&self.ip) || any(&other.ip) || self.ip == other.ip)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodInfo {
    pub(crate) key: ObjectKey,
    pub(crate) uid: Uid,
    /// Rises with the spec.
    pub(crate) generation: i64,
    pub(crate) labels: Arc<Labels>,
    /// The status still holds more than the spec requests, so a new status may free room.
    pub(crate) is_resizing: bool,
    pub(crate) node_name: String,
    pub(crate) nominated_node: String,
    pub(crate) is_gated: bool,
    pub(crate) is_going: bool,
    pub(crate) is_terminal: bool,
    pub(crate) started: Option<Timestamp>,
    pub(crate) claims: BTreeSet<ObjectKey>,
    pub(crate) template: Arc<Template>,
}

impl Deref for PodInfo {
    type Target = Template;

    fn deref(&self) -> &Template {
        &self.template
    }
}

/// The part of a pod that its siblings usually have too.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Template {
    /// The managing controller: pods of one are spread by default.
    pub(crate) owner: Option<Uid>,
    pub(crate) priority: i64,
    pub(crate) may_preempt: bool,
    pub(crate) may_restart_all: bool,
    pub(crate) scheduler_name: String,
    pub(crate) requests: Resources,
    pub(crate) weights: Resources,
    pub(crate) host_ports: Vec<HostPort>,
    pub(crate) tolerations: Vec<Toleration>,
    pub(crate) node_selector: Labels,
    /// Any of these must match, where there are some.
    pub(crate) required_nodes: Option<Vec<NodeTerm>>,
    /// The one node that the required terms name, as those of a DaemonSet's pods do.
    pub(crate) only_node: Option<String>,
    pub(crate) preferred_nodes: Vec<(i64, NodeTerm)>,
    pub(crate) affinity: Vec<PodTerm>,
    pub(crate) anti_affinity: Vec<PodTerm>,
    /// Weighted terms; a negative weight keeps away.
    pub(crate) preferred_pods: Vec<(i64, PodTerm)>,
    pub(crate) spread: Vec<Spread>,
}

/// Recent templates and labels, so that equal ones are stored once.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The latest template of each controller.
    templates: BTreeMap<Option<Uid>, Weak<Template>>,
    labels: BTreeSet<Arc<Labels>>,
}

impl Shared {
    fn template(&mut self, template: Template) -> Arc<Template> {
        let known = self.templates.get(&template.owner).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| **known == template) {
            return known;
        }
        if self.templates.len() >= SHARED_MAX {
            self.templates.clear();
        }
        let template = Arc::new(template);
        self.templates.insert(template.owner.clone(), Arc::downgrade(&template));
        template
    }

    fn labels(&mut self, labels: &Labels) -> Arc<Labels> {
        if let Some(known) = self.labels.get(labels) {
            return Arc::clone(known);
        }
        if self.labels.len() >= SHARED_MAX {
            self.labels.clear();
        }
        let labels = Arc::new(labels.clone());
        self.labels.insert(Arc::clone(&labels));
        labels
    }
}

/// The container fields that affect placement.
const CONTAINERS: Fields = Fields::Only(&[
    ("name", Fields::All),
    ("ports", Fields::All),
    ("resources", Fields::All),
    ("restartPolicy", Fields::All),
    ("restartPolicyRules", Fields::All),
]);

/// The fields of the spec that affect placement.
const SPEC: Fields = Fields::Only(&[
    ("containers", CONTAINERS),
    ("initContainers", CONTAINERS),
    ("ephemeralContainers", CONTAINERS),
    ("affinity", Fields::All),
    ("hostNetwork", Fields::All),
    ("nodeName", Fields::All),
    ("nodeSelector", Fields::All),
    ("overhead", Fields::All),
    ("preemptionPolicy", Fields::All),
    ("priority", Fields::All),
    ("resources", Fields::All),
    ("schedulerName", Fields::All),
    ("schedulingGates", Fields::All),
    ("tolerations", Fields::All),
    ("topologySpreadConstraints", Fields::All),
]);

/// The fields to read of a pod: every pod that is created is read, and most of its text is of no interest here.
const FIELDS: Fields = Fields::Only(&[
    ("spec", SPEC),
    ("status", Fields::Only(&[("nominatedNodeName", Fields::All), ("phase", Fields::All), ("startTime", Fields::All)])),
]);

/// The status says which resources a resized pod still holds.
const STATUS: Fields = Fields::Only(&[("status", Fields::All)]);

impl PodInfo {
    /// Reads a pod out of its [`FIELDS`]; `None` when it has no uid, which the API server never stores.
    pub(crate) fn of(object: &Object, shared: &mut Shared) -> Option<Self> {
        let pod = &object.fields(FIELDS);
        let metadata = object.metadata();
        let (spec, status) = (&pod["spec"], &pod["status"]);
        let (labels, namespace) = (&metadata.labels, &object.key().namespace);
        let affinity = &spec["affinity"];
        let wanted = requests_of(pod);
        let mut requests = wanted.clone();
        if metadata.generation > 1 {
            requests.raise_to(&held_by(spec, &object.fields(STATUS)["status"]));
        }
        let terms = |list: &Value| -> Vec<PodTerm> {
            items(list).iter().map(|term| PodTerm::of(term, namespace, labels)).collect()
        };
        let weighted = |list: &Value, sign: i64| -> Vec<(i64, PodTerm)> {
            let one = |term: &Value| {
                let weight = term["weight"].as_i64().unwrap_or(0) * sign;
                (weight, PodTerm::of(&term["podAffinityTerm"], namespace, labels))
            };
            items(list).iter().map(one).collect()
        };
        let mut preferred_pods = weighted(&affinity["podAffinity"][PREFERRED], 1);
        preferred_pods.extend(weighted(&affinity["podAntiAffinity"][PREFERRED], -1));
        let node_affinity = &affinity["nodeAffinity"];
        let required = &node_affinity[REQUIRED]["nodeSelectorTerms"];
        let preferred = |term: &Value| (term["weight"].as_i64().unwrap_or(0), NodeTerm::of(&term["preference"]));
        let is_resizing = requests != wanted;
        let template = Template {
            owner: metadata.controller().map(|owner| owner.uid.clone()),
            priority: spec["priority"].as_i64().unwrap_or(0),
            may_preempt: spec["preemptionPolicy"] != "Never",
            may_restart_all: coracle_api::pod::may_restart_all(spec),
            scheduler_name: text(&spec["schedulerName"]).to_owned(),
            requests,
            weights: weights_of(pod),
            host_ports: host_ports(spec),
            tolerations: items(&spec["tolerations"]).iter().map(Toleration::of).collect(),
            node_selector: string_map(&spec["nodeSelector"]),
            required_nodes: required.as_array().map(|terms| terms.iter().map(NodeTerm::of).collect()),
            only_node: only_node(required),
            preferred_nodes: items(&node_affinity[PREFERRED]).iter().map(preferred).collect(),
            affinity: terms(&affinity["podAffinity"][REQUIRED]),
            anti_affinity: terms(&affinity["podAntiAffinity"][REQUIRED]),
            preferred_pods,
            spread: items(&spec["topologySpreadConstraints"]).iter().map(|c| Spread::of(c, labels)).collect(),
        };
        Some(Self {
            key: object.key().clone(),
            uid: metadata.uid.clone()?,
            generation: metadata.generation,
            labels: shared.labels(labels),
            is_resizing,
            node_name: text(&spec["nodeName"]).to_owned(),
            nominated_node: text(&status["nominatedNodeName"]).to_owned(),
            is_gated: !items(&spec["schedulingGates"]).is_empty(),
            is_going: metadata.deletion_timestamp.is_some(),
            is_terminal: matches!(text(&status["phase"]), "Succeeded" | "Failed"),
            started: Timestamp::parse(text(&status["startTime"])).ok().or(metadata.creation_timestamp),
            claims: storage::claims_of(object).collect(),
            template: shared.template(template),
        })
    }

    /// Whether a newer state of the pod differs in nothing that placement reads, apart from its node. It decodes nothing.
    pub(crate) fn describes(&self, object: &Object) -> bool {
        let metadata = object.metadata();
        !matches!(object.attribute("status.phase"), "" | "Succeeded" | "Failed")
            && metadata.uid.as_ref() == Some(&self.uid)
            && metadata.generation == self.generation
            && !self.is_resizing
            && metadata.labels == *self.labels
            && metadata.deletion_timestamp.is_some() == self.is_going
    }

    /// The pod after its binding; `None` when the object has no node or must be read.
    pub(crate) fn bound_as(&self, object: &Object) -> Option<Self> {
        let (node, owner) = (object.attribute("spec.nodeName"), object.metadata().controller());
        (!node.is_empty() && self.describes(object) && owner.map(|owner| &owner.uid) == self.owner.as_ref())
            .then(|| Self { node_name: node.to_owned(), ..self.clone() })
    }

    /// Whether filters and scores treat both pods alike, claims and nominations aside.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.template == other.template && self.labels == other.labels && self.key.namespace == other.key.namespace
    }

    /// Whether placing other pods must look at this one's terms.
    pub(crate) fn has_pod_terms(&self) -> bool {
        !self.affinity.is_empty() || !self.anti_affinity.is_empty() || !self.preferred_pods.is_empty()
    }
}

fn only_node(terms: &Value) -> Option<String> {
    let [term] = items(terms) else { return None };
    let field = &term["matchFields"][0];
    let [name] = items(&field["values"]) else { return None };
    (field["key"] == "metadata.name" && field["operator"] == "In").then(|| text(name).to_owned())
}

fn host_ports(spec: &Value) -> Vec<HostPort> {
    let on_host = spec["hostNetwork"] == true;
    let ports = items(&spec["containers"]).iter().flat_map(|container| items(&container["ports"]));
    ports
        .filter_map(|port| {
            let number = port["hostPort"].as_i64().or_else(|| port["containerPort"].as_i64().filter(|_| on_host))?;
            let protocol = if port["protocol"].is_null() { "TCP" } else { text(&port["protocol"]) };
            (number > 0).then(|| HostPort {
                port: number,
                protocol: protocol.to_owned(),
                ip: text(&port["hostIP"]).to_owned(),
            })
        })
        .collect()
}

pub(crate) fn string_map(value: &Value) -> Labels {
    let pairs = value.as_object().into_iter().flatten();
    pairs.map(|(key, value)| (key.clone(), text(value).to_owned())).collect()
}
