//! `coracle list`: prints one line per workload, healthy or not.
//!
//! It reads one object at a time, and keeps only what the lines need.

use std::collections::BTreeMap;

use anyhow::Result;
use clap::Args;
use coracle_api::LabelSelector;
use coracle_api::typed::{AnyObject, CronJob, Job, Pod, Service, Workload};
use coracle_routes::table::ListVerdicts;
use coracle_routes::types::StatusParameters;
use coracle_why::{ObjectVerdict, Verdict};
use serde::Deserialize;
use serde_json::Value;

use crate::args::{ClusterSelector, NamespaceOption};
use crate::connection::{self, Connection};
use crate::object::collection;
use crate::terminal::{note, print_line, table};

const KINDS: [&str; 8] = [
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "ReplicaSet",
    "ReplicationController",
    "CronJob",
    "Job",
    "Pod",
];
/// The widest cell. The longest name of an object, with its kind, still fits.
const CELL_CHARACTERS_MAX: usize = 300;

#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    pub(crate) namespace: NamespaceOption,
    /// List the workloads of all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    pub(crate) all_namespaces: bool,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

pub(crate) async fn run(list: List) -> Result<()> {
    let connection = connection::connect(&list.selector).await?;
    let namespace = if list.all_namespaces {
        ""
    } else {
        list.namespace.on(&connection)
    };
    let services = Services::read(&connection, namespace).await?;
    let verdicts = verdicts(&connection, namespace).await;
    let cluster = crate::address::of(&connection).await;
    let host = cluster.address.as_ref().or(cluster.name.as_ref());
    let host = host.map_or(connection.host(), String::as_str);
    let mut causes = Vec::new();
    let mut rows = vec![["NAMESPACE", "NAME", "STATUS", "ADDRESS", "IMAGE"].map(str::to_owned)];
    let verdict_of = |uid: &str| verdicts.iter().find(|found| found.uid == uid);
    for kind in KINDS {
        let add_row = |object: &Value| {
            let metadata = AnyObject(object).metadata();
            let pod = pod_of(kind, object);
            let exposing = services.exposing(metadata.namespace(), pod);
            let ports = exposing.iter().flat_map(|service| &service.ports);
            let addresses: Vec<String> = ports.map(|port| format!("{host}:{port}")).collect();
            let containers = pod.spec().containers();
            let images: Vec<String> = containers.map(|one| one.image().to_owned()).collect();
            let name = format!("{}/{}", kind.to_lowercase(), metadata.name());
            let is_failing = |service: &&Exposed| {
                verdict_of(&service.uid).is_some_and(|it| it.verdict == Verdict::Failing)
            };
            let verdict = match verdict_of(metadata.uid()) {
                None if kind != "Job" && exposing.iter().any(is_failing) => ", unreachable",
                None => "",
                Some(found) if found.verdict == Verdict::Waiting => ", waiting",
                Some(found) => {
                    let scope = connection.namespace_flag(metadata.namespace());
                    causes.push((format!("{name}{scope}"), &found.cause));
                    ", failing"
                }
            };
            rows.push([
                metadata.namespace().to_owned(),
                name,
                status(kind, object, verdict),
                cell(&addresses),
                cell(&images),
            ]);
        };
        for_each_workload(&connection, kind, namespace, add_row).await?;
    }
    // A workload can be healthy while its Service or Ingress does not reach it.
    let mut add_cause = |kind: &str, object: &Identity| {
        if let Some(found) = verdict_of(&object.uid)
            && found.verdict != Verdict::Waiting
            && causes.iter().all(|(_, cause)| **cause != found.cause)
        {
            let scope = connection.namespace_flag(&object.namespace);
            causes.push((format!("{kind}/{}{scope}", object.name), &found.cause));
        }
    };
    for service in &services.all {
        add_cause("service", service);
    }
    let add_ingress = |ingress: WithMetadata<Identity>, _: &[u8]| {
        add_cause("ingress", &ingress.metadata);
        Ok(())
    };
    let ingresses = collection("Ingress", namespace)?;
    // The list is of use to somebody who may not read Ingresses.
    let _ = connection.for_each(&ingresses, add_ingress).await;
    if rows.len() > 1 {
        table(&rows);
    } else if list.all_namespaces {
        print_line("No workloads; `coracle run` and `coracle apply` create them.");
    } else {
        print_line(&format!(
            "No workloads in the namespace {namespace}; `coracle run` and `coracle apply` create them, and `-A` lists all namespaces."
        ));
    }
    if !causes.is_empty() {
        print_line("");
    }
    for (object, cause) in causes {
        print_line(&format!("{object}: {cause}"));
    }
    Ok(())
}

/// An object of which only some metadata is parsed.
#[derive(Deserialize)]
struct WithMetadata<T> {
    metadata: T,
}

#[derive(Deserialize)]
struct Identity {
    uid: String,
    namespace: String,
    name: String,
}

/// Visits the objects of a kind that belong to no workload with a line of its own. Only these are
/// parsed in full, because most pods are not among them.
async fn for_each_workload(
    connection: &Connection,
    kind: &str,
    namespace: &str,
    mut visit: impl FnMut(&Value),
) -> Result<()> {
    #[derive(Deserialize)]
    struct Owners {
        #[serde(default, rename = "ownerReferences")]
        owners: Vec<Owner>,
    }
    #[derive(Deserialize)]
    struct Owner {
        kind: String,
    }

    let take = |item: WithMetadata<Owners>, text: &[u8]| {
        let mut owners = item.metadata.owners.iter();
        if !owners.any(|owner| KINDS.contains(&owner.kind.as_str())) {
            visit(&serde_json::from_slice(text)?);
        }
        Ok(())
    };
    connection
        .for_each(&collection(kind, namespace)?, take)
        .await
}

/// What the list needs to know about the Services.
#[derive(Default)]
struct Services {
    all: Vec<Identity>,
    exposed: Vec<Exposed>,
    /// The positions in `exposed`, by the namespace and one entry of the selector. A pod is thus
    /// not compared with every Service.
    by_label: BTreeMap<[String; 3], Vec<usize>>,
}

/// A Service that selects pods, and has ports for clients outside the cluster.
struct Exposed {
    uid: String,
    selector: LabelSelector,
    ports: Vec<i64>,
}

impl Services {
    async fn read(connection: &Connection, namespace: &str) -> Result<Self> {
        let mut services = Self::default();
        let take = |object: Value, _: &[u8]| services.add(&object);
        let collection = collection("Service", namespace)?;
        connection.for_each(&collection, take).await?;
        Ok(services)
    }

    fn add(&mut self, object: &Value) -> Result<()> {
        let identity = WithMetadata::<Identity>::deserialize(object)?.metadata;
        let service = Service(object);
        let ports = service.outside_ports();
        if !ports.is_empty()
            && let Some(selector) = service.pod_selector()
        {
            let entries = service.spec().selector().entries();
            let labels = entries.map(|(key, value)| label(&identity.namespace, key, value));
            // Any one entry will do, so avoid those that many selectors share.
            let rarest = labels.min_by_key(|label| self.by_label.get(label).map_or(0, Vec::len));
            let positions = self.by_label.entry(rarest.unwrap_or_default()).or_default();
            positions.push(self.exposed.len());
            self.exposed.push(Exposed {
                uid: identity.uid.clone(),
                selector,
                ports,
            });
        }
        self.all.push(identity);
        Ok(())
    }

    /// Returns the Services through which clients outside the cluster reach a pod.
    fn exposing(&self, namespace: &str, pod: Pod<'_>) -> Vec<&Exposed> {
        let entries = pod.metadata().labels().entries();
        let labels: BTreeMap<String, String> = entries
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        let found = labels
            .iter()
            .filter_map(|(key, value)| self.by_label.get(&label(namespace, key, value)));
        let mut positions: Vec<usize> = found.flatten().copied().collect();
        positions.sort_unstable();
        let candidates = positions.into_iter().map(|it| &self.exposed[it]);
        candidates
            .filter(|service| service.selector.matches(&labels))
            .collect()
    }
}

fn label(namespace: &str, key: &str, value: &str) -> [String; 3] {
    [namespace, key, value].map(str::to_owned)
}

/// Returns the verdicts of `coracle why` that are not `Healthy`, and says if some may be missing.
async fn verdicts(connection: &Connection, namespace: &str) -> Vec<ObjectVerdict> {
    let parameters = StatusParameters {
        namespace: namespace.to_owned(),
    };
    match connection.call(ListVerdicts, &parameters, &()).await {
        Ok(verdicts) => {
            if !verdicts.complete {
                note("There are too many objects to check the health of each; use `coracle why`.");
            }
            verdicts.items
        }
        // The list is of use without the verdicts.
        Err(error) => {
            note(&format!("The workloads' health is not shown: {error:#}"));
            Vec::new()
        }
    }
}

/// Returns a pod, or the pod template of any other kind.
fn pod_of<'a>(kind: &str, object: &'a Value) -> Pod<'a> {
    match kind {
        "Pod" => Pod(object),
        "CronJob" => CronJob(object).spec().job_template().spec().template(),
        _ => Workload(object).spec().template(),
    }
}

/// Describes a workload's state. `verdict` follows, unless the state already gives it.
fn status(kind: &str, object: &Value, verdict: &str) -> String {
    let ratio = |actual: i64, desired: Option<i64>, what: &str| {
        format!("{actual}/{} {what}{verdict}", desired.unwrap_or(1))
    };
    let workload = Workload(object);
    let job = Job(object);
    match kind {
        "Pod" => match Pod(object).status().phase() {
            "Failed" => "Failed".to_owned(),
            phase => phase.to_owned() + verdict,
        },
        "CronJob" if CronJob(object).spec().suspend() == Some(true) => "suspended".to_owned(),
        "CronJob" => cell(&[CronJob(object).spec().schedule().to_owned()]) + verdict,
        "Job" if job.status().conditions().of_type("Failed").is_true() => "failed".to_owned(),
        "Job" => ratio(
            job.status().succeeded(),
            job.spec().completions(),
            "complete",
        ),
        "DaemonSet" => {
            let status = workload.status();
            ratio(
                status.number_ready(),
                Some(status.desired_number_scheduled()),
                "ready",
            )
        }
        _ => ratio(
            workload.status().ready_replicas(),
            workload.spec().replicas(),
            "ready",
        ),
    }
}

fn cell(parts: &[String]) -> String {
    if parts.is_empty() {
        return "-".to_owned();
    }
    parts.join(",").chars().take(CELL_CHARACTERS_MAX).collect()
}
