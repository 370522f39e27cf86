//! A summary of a cluster that fits on one screen.

mod backups;
mod problems;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use coracle_api::resources::{
    EVENTS, INGRESSES, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PODS, SERVICES,
};
use coracle_api::typed::{AnyObject, Service};
use coracle_api::{Fields, Object, ObjectKey};
use coracle_base::OrderBy as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::backups::{BackupState, Backups};
pub use self::problems::{Problem, Section};
pub use self::volumes::{CopyRecord, CopyState, VolumeRecord};
use crate::explanation::find;
use crate::time::in_seconds;
use crate::value::{namespace, title};
use crate::verdicts::{ABOVE_PODS, EXAMINED_MAX, Examined, unhealthy};
use crate::view::to_json;
use crate::{
    AuthorizedView, Log, Members, Verdict, WorkloadFailover, WorkloadRisk, claim, copies,
    failovers, incidents, pod, survival,
};

/// The maximum number of unhealthy nodes, of unhealthy pods and of other objects that an overview explains.
const UNHEALTHY_MAX: usize = 10;
/// The maximum number of node ports that an overview lists.
const PORTS_MAX: usize = 100;

/// A summary of a cluster's health, and the verdict on it.
///
/// A section that could not be read is `None`, and `unread` says why.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Overview {
    /// The verdict: whether there are any `problems`. `coracle status` then exits with 3.
    #[serde(rename = "needsAttention")]
    pub needs_attention: bool,
    /// What needs attention, with up to ten problems for each section. Likely causes come before
    /// their effects. A mere risk is not listed here, but a section that could not be read is.
    pub problems: Vec<Problem>,
    /// When the overview was created.
    #[serde(with = "crate::time")]
    pub now: SystemTime,
    /// The Coracle version of the responding member.
    pub version: String,
    /// When the cluster was created.
    #[serde(default, with = "crate::time::optional")]
    pub created: Option<SystemTime>,
    /// How clients reach the cluster.
    pub address: ClusterAddress,
    /// The members and their roles.
    pub members: Option<Members>,
    /// The machine of the responding member.
    pub machine: Option<Machine>,
    /// The health of the nodes.
    pub nodes: Option<HealthSummary>,
    /// The health of the pods. A completed pod counts as healthy.
    pub pods: Option<HealthSummary>,
    /// The first ten claims, workloads, Services and Ingresses that need attention, in that order,
    /// unless an unhealthy pod is the cause.
    #[serde(default)]
    pub failing: Vec<UnhealthyObject>,
    /// One sentence for each way in which claims depend on a single node, the worst first, if the
    /// cluster has several members. A last one names the claims that no scheduled backup covers. It
    /// has none of these for a caller who may not read members and volumes. Before them come the
    /// pods that were lately killed while they saved their data.
    #[serde(default, rename = "claimRisks")]
    pub claim_risks: Vec<String>,
    /// The workloads that would be left without a working pod by the loss of one more node. It is
    /// empty for a cluster with one member, and if `unread` names a reason.
    #[serde(default, rename = "workloadRisks")]
    pub workload_risks: Vec<WorkloadRisk>,
    /// How soon the other workloads would get a new pod if a machine fell silent. It is empty
    /// whenever the risks are not predicted.
    #[serde(default)]
    pub failovers: Vec<WorkloadFailover>,
    /// The replicated volumes with the live state of their copies, those with a problem first.
    pub volumes: Option<Vec<VolumeRecord>>,
    /// The scheduled backups. This is also `None` if the cluster has no schedule.
    pub backups: Option<Backups>,
    /// The first hundred node ports, the closed ones first.
    pub services: Vec<NodePort>,
    /// The sources that could not be read, each with the reason.
    pub unread: Vec<String>,
}

/// What only the driver can find out for an overview, because it is in no object that a caller can
/// list.
#[derive(Debug)]
pub struct Observations {
    pub address: ClusterAddress,
    /// `None` if the caller may not read the members.
    pub machine: Option<Machine>,
    /// `None` if the caller may not list the volumes.
    pub volumes: Option<Vec<VolumeRecord>>,
    /// `None` if there is no schedule, or if the caller may not read the members.
    pub backups: Option<Backups>,
    /// What could not be read for a reason other than permissions, each with that reason.
    pub failed_reads: Vec<String>,
}

/// How clients reach a cluster, whichever of its machines are running.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterAddress {
    /// The name under `.local`, if the cluster has several machines in a local network.
    pub name: Option<String>,
    /// The shared address, if one is set.
    pub address: Option<String>,
    /// The id of the member that holds the shared address, if the responding member knows of one.
    pub holder: Option<u64>,
}

/// The machine of one member.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Machine {
    /// When the member started.
    #[serde(with = "crate::time")]
    pub started: SystemTime,
    /// The data directory, or `None` for an in-memory cluster.
    pub data_dir: Option<String>,
    /// The free space on the data directory's file system, in bytes.
    pub disk_free_bytes: Option<u64>,
    /// The total size of the data directory's file system, in bytes.
    pub disk_bytes: Option<u64>,
    /// The size of the stored objects in bytes.
    #[serde(default)]
    pub store_bytes: u64,
    /// The store size at which the cluster rejects new objects, in bytes.
    pub store_quota_bytes: Option<u64>,
    /// The certificates that clients check.
    pub certificates: Vec<Certificate>,
    /// What the machine may hold on behalf of pods, claims and clients.
    #[serde(default)]
    pub budgets: Vec<BudgetUsage>,
}

impl Machine {
    #[doc(hidden)]
    pub fn new(started: SystemTime) -> Self {
        Self {
            started,
            data_dir: None,
            disk_free_bytes: None,
            disk_bytes: None,
            store_bytes: 0,
            store_quota_bytes: None,
            certificates: Vec::new(),
            budgets: Vec::new(),
        }
    }
}

/// A machine's budget of one resource.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct BudgetUsage {
    /// What it counts, such as `pull slots`.
    pub resource: String,
    /// Whether the amounts are bytes. Otherwise they are counts.
    pub in_bytes: bool,
    /// The amount that all holders together may have.
    pub limit: u64,
    /// The amount that all holders have now.
    pub used: u64,
    /// The number of requests that are waiting for a part of the budget.
    pub waiting: usize,
    /// The largest holders, in descending order.
    pub holders: Vec<Holder>,
}

/// A pod, a claim or another owner that holds a part of a budget.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Holder {
    /// The holder's kind and name, such as `pod shop/web-0`.
    pub owner: String,
    /// The amount that it holds, in the unit of its budget.
    pub amount: u64,
}

/// The expiry of a certificate.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Certificate {
    /// `CA` for the CA certificate, or `server` for the server certificate.
    pub name: String,
    /// When the certificate expires.
    #[serde(with = "crate::time")]
    pub expires: SystemTime,
}

impl Certificate {
    #[doc(hidden)]
    pub fn new(name: &str, expires: SystemTime) -> Self {
        Self {
            name: name.to_owned(),
            expires,
        }
    }
}

/// The health of all objects of a kind.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthSummary {
    /// The number of objects.
    pub total: usize,
    /// The number of healthy objects.
    pub healthy: usize,
    /// Whether any of the objects has failed. An object that is starting, stopping or cordoned has
    /// not failed, and an ended pod of a healthy workload does not count.
    #[serde(default, rename = "needsAttention")]
    pub needs_attention: bool,
    /// How many objects have failed, among the first 500 unhealthy ones.
    #[serde(default)]
    pub failing: usize,
    /// Up to ten of the unhealthy objects. If `needs_attention` is set, they include at least one
    /// object that is a reason for it.
    pub unhealthy: Vec<UnhealthyObject>,
}

/// An unhealthy object.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnhealthyObject {
    /// The object's kind and name, such as `pod/web`.
    pub subject: String,
    /// The object's namespace, or `None` for a node.
    pub namespace: Option<String>,
    /// The cause in one sentence.
    pub cause: String,
    /// The log of the last crash, which the driver should read for [`Self::quote`].
    #[serde(skip)]
    #[doc(hidden)]
    pub wanted: Option<Log>,
}

impl UnhealthyObject {
    fn new(Examined { object, finding }: Examined) -> Self {
        let namespace = namespace(&object);
        Self {
            subject: title(&object),
            namespace: (!namespace.is_empty()).then(|| namespace.to_owned()),
            cause: finding.cause,
            wanted: finding.logs.into_iter().find(|log| log.parameter == "1"),
        }
    }

    /// Recomputes the cause from an [`AuthorizedView`] that includes the wanted log, so that it can
    /// quote the log.
    #[doc(hidden)]
    pub fn quote(&mut self, view: &AuthorizedView<'_>) {
        if let (Some(namespace), Some(log)) = (&self.namespace, &self.wanted)
            && let Ok(Some(pod)) = view.object(PODS, namespace, &log.pod)
        {
            self.cause = find(view, &pod).cause;
        }
    }
}

/// A port that a Service exposes on every node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct NodePort {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// The port number on the nodes.
    #[serde(rename = "nodePort")]
    pub port: u16,
    /// Whether a member has failed to open a port of this Service. The Service is then failing.
    pub is_closed: bool,
}

/// Summarizes the cluster, and judges it. Pods, Services and volumes come from `namespace`, or from
/// all namespaces if it is empty.
pub fn overview(view: &AuthorizedView<'_>, namespace: &str, observed: Observations) -> Overview {
    let mut gaps = Vec::from_iter(forbidden_sections(view, namespace, &observed));
    for failure in &observed.failed_reads {
        view.skip(failure.clone());
        gaps.push(failure.clone());
    }
    let mut overview = sections(view, namespace, observed);
    overview.problems = problems::of(&overview, &gaps, view.now);
    overview.needs_attention = !overview.problems.is_empty();
    overview
}

/// Names the sections that the verdict needs, and that the caller may not read.
///
/// A question about one namespace does not need the cluster-wide ones. Otherwise a teammate with
/// permissions in that namespace would never see a success.
fn forbidden_sections(
    view: &AuthorizedView<'_>,
    namespace: &str,
    observed: &Observations,
) -> Option<String> {
    let mut forbidden = Vec::new();
    for (section, is_read) in [
        ("members, disks and backups", view.members.is_some()),
        ("replicated volumes", observed.volumes.is_some()),
    ] {
        if !is_read {
            view.skip(format!("{section}: forbidden"));
            forbidden.extend(namespace.is_empty().then(|| section.to_owned()));
        }
    }
    let mut lists = vec![PODS];
    // Workloads, Services, Ingresses and claims are examined only together with the pods, so their
    // permissions matter only if the caller may list pods.
    if view.may_list(PODS, namespace) {
        lists.extend(ABOVE_PODS);
        lists.extend([INGRESSES, PERSISTENT_VOLUME_CLAIMS]);
    }
    lists.extend(namespace.is_empty().then_some(NODES));
    lists.retain(|resource| !view.may_list(resource.clone(), namespace));
    forbidden.extend(lists.iter().map(|list| list.resource.to_string()));
    (!forbidden.is_empty()).then(|| format!("{}: forbidden", forbidden.join("; ")))
}

/// Returns an overview without its verdict.
fn sections(view: &AuthorizedView<'_>, namespace: &str, observed: Observations) -> Overview {
    // The cluster is as old as its `kube-system` namespace.
    let system = view
        .object(NAMESPACES, "", "kube-system")
        .unwrap_or_default()
        .unwrap_or_default();
    let is_healthy = |node: &Arc<Object>| find(view, &to_json(node)).verdict == Verdict::Healthy;
    let services = view.list(SERVICES, namespace).unwrap_or_default();
    let mut ports: Vec<NodePort> = services
        .iter()
        .flat_map(|service| node_ports(view, service))
        .collect();
    ports.order_by_key(|port| !port.is_closed);
    ports.truncate(PORTS_MAX);
    let mut volumes = observed.volumes;
    if let Some(volumes) = &mut volumes {
        volumes.retain(|volume| volume.is_in(namespace));
        volumes.order_by_key(|volume| volume.problem().is_none());
    }
    let mut members = view.members.cloned();
    let mut claim_risks = Vec::new();
    let mut workload_risks = Vec::new();
    let mut failovers = Vec::new();
    if let Some(members) = members.as_mut().filter(|members| members.items.len() > 1) {
        let claims = copies::risks(view);
        let workloads = survival::risks(view, namespace);
        match (workloads.as_deref(), claims.as_deref()) {
            (Some([_, ..]), _) => members.limit_summary("some workloads do not"),
            (_, Some([_, ..])) => members.limit_summary("some claims do not"),
            (None, _) | (_, None) => members.limit_summary("its workloads may not"),
            _ => {}
        }
        if let Some(risks) = &workloads {
            failovers = failovers::failovers(view, namespace, risks);
        }
        claim_risks = claims.unwrap_or_default();
        workload_risks = workloads.unwrap_or_default();
    }
    // A caller who may not read the members does not learn of a schedule. One that fails is among
    // the problems.
    if members.is_some() && observed.backups.is_none() {
        claim_risks.extend(copies::without_backup(view, namespace));
    }
    // A caller who may not read Events is not told that this part is missing.
    if view.may_list(EVENTS, namespace) {
        claim_risks.splice(..0, incidents::saves_cut_short(view, namespace));
    }
    Overview {
        needs_attention: false,
        problems: Vec::new(),
        now: in_seconds(view.now),
        version: env!("CARGO_PKG_VERSION").into(),
        created: AnyObject(&system)
            .metadata()
            .creation_timestamp()
            .map(in_seconds),
        address: observed.address,
        members,
        claim_risks,
        workload_risks,
        failovers,
        machine: observed.machine,
        nodes: view
            .list(NODES, "")
            .ok()
            .map(|nodes| summarize(view, nodes, is_healthy)),
        pods: view
            .list(PODS, namespace)
            .ok()
            .map(|pods| summarize(view, pods, |pod| pod::is_healthy(view, pod))),
        failing: failing(view, namespace),
        volumes,
        backups: observed.backups,
        services: ports,
        unread: view.unread(),
    }
}

fn summarize(
    view: &AuthorizedView<'_>,
    mut objects: Vec<&Arc<Object>>,
    is_healthy: impl Fn(&Arc<Object>) -> bool,
) -> HealthSummary {
    let total = objects.len();
    objects.retain(|object| !is_healthy(object));
    let failed = failed_indexes(view, &objects);
    // Objects beyond the limit are not examined and may have failed, so they need attention too.
    // Make sure that an object which needs attention is among the few that are shown.
    let unexamined = (objects.len() > EXAMINED_MAX).then_some(EXAMINED_MAX);
    let first_failed = failed.first().copied().or(unexamined);
    if let Some(hidden) = first_failed.filter(|index| *index >= UNHEALTHY_MAX) {
        objects.swap(0, hidden);
    }
    let unhealthy = objects.iter().take(UNHEALTHY_MAX).map(|object| {
        let object = to_json(object);
        let finding = find(view, &object);
        UnhealthyObject::new(Examined { object, finding })
    });
    HealthSummary {
        total,
        healthy: total - objects.len(),
        needs_attention: first_failed.is_some(),
        failing: failed.len(),
        unhealthy: unhealthy.collect(),
    }
}

/// Returns the indexes of those unhealthy nodes or pods that have failed, among the examined ones.
fn failed_indexes(view: &AuthorizedView<'_>, objects: &[&Arc<Object>]) -> Vec<usize> {
    let has_failed = |object: &Value| {
        matches!(
            find(view, object).verdict,
            Verdict::Failing | Verdict::Unknown
        )
    };
    let has_recovered = |key: &ObjectKey| {
        ABOVE_PODS.contains(&key.resource) && {
            let workload = view.object(key.resource.clone(), &key.namespace, &key.name);
            matches!(workload, Ok(Some(workload)) if !has_failed(&workload))
        }
    };
    let mut workloads = BTreeMap::new();
    let failed = (0..objects.len().min(EXAMINED_MAX)).filter(|index| {
        let object = objects[*index];
        let is_left_over = object.is_terminating() || object.attribute("status.phase") == "Failed";
        let workload = workloads.entry(view.workload_key(object));
        let is_replaced = is_left_over && *workload.or_insert_with_key(has_recovered);
        !is_replaced && has_failed(&to_json(object))
    });
    failed.collect()
}

/// Returns the failures that the summary of the pods does not show, such as a wrong `targetPort` or
/// pods that a quota rejects.
fn failing(view: &AuthorizedView<'_>, namespace: &str) -> Vec<UnhealthyObject> {
    if !view.may_list(PODS, namespace) {
        return Vec::new();
    }
    let is_shown = |involved: &Value| {
        AnyObject(involved).kind() == "Pod" && find(view, involved).verdict != Verdict::Healthy
    };
    let examined = ABOVE_PODS.into_iter().flat_map(|resource| {
        // Skip the ReplicaSets of a Deployment and the Jobs of a CronJob, because their owner
        // reports the same failure.
        let is_part = |object: &Object| {
            let owner = object.metadata().controller();
            owner.is_some_and(|owner| matches!(&*owner.kind, "Deployment" | "CronJob"))
        };
        let objects = view
            .list(resource, namespace)
            .unwrap_or_default()
            .into_iter();
        unhealthy(
            view,
            objects
                .map(AsRef::as_ref)
                .filter(move |object| !is_part(object)),
        )
    });
    let ingresses = view.list(INGRESSES, namespace).unwrap_or_default();
    let ingresses = unhealthy(view, ingresses.into_iter().map(AsRef::as_ref));
    let failing = examined
        .filter(|examined| examined.finding.verdict != Verdict::Waiting)
        .chain(ingresses)
        .filter(|examined| !examined.finding.involved.iter().any(is_shown));
    let claims = view
        .list(PERSISTENT_VOLUME_CLAIMS, namespace)
        .unwrap_or_default();
    let claims = claims
        .into_iter()
        .map(AsRef::as_ref)
        .filter(|object| claim::needs_attention(view, object));
    unhealthy(view, claims)
        .chain(failing)
        .take(UNHEALTHY_MAX)
        .map(UnhealthyObject::new)
        .collect()
}

fn node_ports(view: &AuthorizedView<'_>, service: &Object) -> Vec<NodePort> {
    let key = service.key();
    let service = service.fields(Fields::Only(&[("spec", Fields::All)]));
    let ports = Service(&service).spec().ports().filter_map(|port| {
        let namespace = key.namespace.to_string();
        let name = key.name.to_string();
        let number: u16 = port.node_port().try_into().ok().filter(|port| *port > 0)?;
        Some(NodePort {
            namespace,
            name,
            protocol: port.protocol().into(),
            port: number,
            is_closed: view.closed_port(key).is_some(),
        })
    });
    ports.collect()
}
