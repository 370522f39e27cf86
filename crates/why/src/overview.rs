//! A cluster on one screen.

use std::sync::Arc;

use coracle_api::resources::{NAMESPACES, NODES, PODS, SERVICES};
use coracle_api::typed::{AnyObject, Service};
use coracle_api::{Fields, Object};
use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::explanation::find;
use crate::sight::whole;
use crate::value::{namespace, title};
use crate::{Log, Members, Sight, Verdict, pod};

/// How many nodes and pods in trouble an overview explains, each.
const UNWELL_MAX: usize = 10;
/// How many node ports it lists.
const PORTS_MAX: usize = 100;

/// A summary of a cluster's health. A part is `None` where the caller may not read it; times are
/// RFC 3339.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Overview {
    /// The time of the overview.
    pub now: String,
    /// The version of the member that answers.
    pub version: String,
    /// When the cluster was founded.
    pub created: Option<String>,
    /// The members.
    pub members: Option<Members>,
    /// The machine of the member that answers.
    pub machine: Option<Machine>,
    /// The nodes.
    pub nodes: Option<Tally>,
    /// The pods; a completed pod is well.
    pub pods: Option<Tally>,
    /// The first hundred node ports.
    pub services: Vec<NodePort>,
    /// The sources that could not be read, each with the reason.
    pub unread: Vec<String>,
}

/// The machine of one member.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    /// When the member started.
    pub started: String,
    /// `None` for a cluster in memory.
    pub data_dir: Option<String>,
    /// The free bytes of the data directory's file system.
    pub disk_free_bytes: Option<u64>,
    /// All bytes of that file system.
    pub disk_bytes: Option<u64>,
    /// The size of the stored objects in bytes.
    #[serde(default)]
    pub store_bytes: u64,
    /// The size from which the cluster refuses new objects. An older member reports none.
    pub store_quota_bytes: Option<u64>,
    /// The certificates that clients check.
    pub certificates: Vec<Certificate>,
}

/// The expiry of a certificate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Certificate {
    /// `authority` or `server`.
    pub name: String,
    /// RFC 3339.
    pub expires: String,
}

/// The health of all objects of a kind.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Tally {
    /// How many there are.
    pub total: usize,
    /// How many are well.
    pub well: usize,
    /// The first ten of the others.
    pub unwell: Vec<Unwell>,
}

/// An object that is not well.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unwell {
    /// `pod/web`
    pub subject: String,
    /// A node has none.
    pub namespace: Option<String>,
    /// The cause in one sentence.
    pub cause: String,
    /// The log of the last crash, which the driver should read for [`Self::quote`].
    #[serde(skip)]
    pub wanted: Option<Log>,
}

impl Unwell {
    /// Finds the cause again, in a sight that has the wanted log.
    pub fn quote(&mut self, sight: &Sight<'_>) {
        if let (Some(namespace), Some(log)) = (&self.namespace, &self.wanted)
            && let Ok(Some(pod)) = sight.object(PODS, namespace, &log.pod)
        {
            self.cause = find(sight, &pod).cause;
        }
    }
}

/// A port of a Service on every node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodePort {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// The port's number.
    #[serde(rename = "nodePort")]
    pub port: u16,
}

/// The overview, with the pods and Services of one namespace, or of all where it is empty.
pub fn overview(sight: &Sight<'_>, namespace: &str, machine: Option<Machine>) -> Overview {
    let system = sight
        .object(NAMESPACES, "", "kube-system")
        .unwrap_or_default()
        .unwrap_or_default();
    let is_healthy = |node: &Object| find(sight, &whole(node)).verdict == Verdict::Healthy;
    let services = sight.list(SERVICES, namespace).unwrap_or_default();
    Overview {
        now: sight.now.rfc3339(),
        version: env!("CARGO_PKG_VERSION").into(),
        created: AnyObject(&system)
            .metadata()
            .creation_timestamp()
            .map(Timestamp::rfc3339),
        members: sight.members.cloned(),
        machine,
        nodes: sight
            .list(NODES, "")
            .ok()
            .map(|nodes| tally(sight, nodes, is_healthy)),
        pods: sight
            .list(PODS, namespace)
            .ok()
            .map(|pods| tally(sight, pods, |pod| pod::is_well(sight, pod))),
        services: services
            .iter()
            .flat_map(|service| node_ports(service))
            .take(PORTS_MAX)
            .collect(),
        unread: sight.unread(),
    }
}

fn tally(
    sight: &Sight<'_>,
    mut objects: Vec<&Arc<Object>>,
    is_well: impl Fn(&Object) -> bool,
) -> Tally {
    let total = objects.len();
    objects.retain(|object| !is_well(object));
    let unwell = objects.iter().take(UNWELL_MAX).map(|object| {
        let object = whole(object);
        let namespace =
            Some(namespace(&object).to_owned()).filter(|namespace| !namespace.is_empty());
        let finding = find(sight, &object);
        let wanted = finding.logs.into_iter().find(|log| log.parameter == "1");
        Unwell {
            subject: title(&object),
            namespace,
            cause: finding.cause,
            wanted,
        }
    });
    Tally {
        total,
        well: total - objects.len(),
        unwell: unwell.collect(),
    }
}

fn node_ports(service: &Object) -> Vec<NodePort> {
    let key = service.key();
    let service = service.fields(Fields::Only(&[("spec", Fields::All)]));
    let ports = Service(&service).spec().ports().filter_map(|port| {
        let namespace = key.namespace.to_string();
        let name = key.name.to_string();
        Some(NodePort {
            namespace,
            name,
            protocol: port.protocol().into(),
            port: port.node_port().try_into().ok().filter(|port| *port > 0)?,
        })
    });
    ports.collect()
}
