//! `coracle list`: prints one line per workload, healthy or not.

use anyhow::Result;
use coracle_api::json::items;
use coracle_routes::table::ListVerdicts;
use coracle_routes::types::StatusParameters;
use coracle_why::{ObjectVerdict, Verdict};
use serde_json::Value;

use super::object::collection;
use crate::args::List;
use crate::connection::{self, Connection};
use crate::terminal::{note, print_line, table};

/// The kinds of workloads, each with the JSON pointer to its pod or pod template.
const KINDS: [(&str, &str); 8] = [
    ("Deployment", "/spec/template"),
    ("StatefulSet", "/spec/template"),
    ("DaemonSet", "/spec/template"),
    ("ReplicaSet", "/spec/template"),
    ("ReplicationController", "/spec/template"),
    ("CronJob", "/spec/jobTemplate/spec/template"),
    ("Job", "/spec/template"),
    ("Pod", ""),
];
/// The widest cell. The longest name of an object, with its kind, still fits.
const CELL_CHARACTERS_MAX: usize = 300;

pub(crate) async fn run(list: List) -> Result<()> {
    let connection = connection::connect(&list.selector).await?;
    let namespace = if list.all_namespaces {
        ""
    } else {
        list.namespace.on(&connection)
    };
    let services = connection.get(&collection("Service", namespace)?).await?;
    let verdicts = verdicts(&connection, namespace).await;
    let cluster = super::address::of(&connection).await;
    let host = cluster.address.as_ref().or(cluster.name.as_ref());
    let host = host.map_or(connection.host(), String::as_str);
    let mut causes = Vec::new();
    let mut rows = vec![["NAMESPACE", "NAME", "STATUS", "ADDRESS", "IMAGE"].map(str::to_owned)];
    for (kind, template) in KINDS {
        let objects = connection.get(&collection(kind, namespace)?).await?;
        for object in items(&objects, "items") {
            let metadata = &object["metadata"];
            if is_part_of_workload(metadata) {
                continue;
            }
            let pod = object.pointer(template).unwrap_or(&Value::Null);
            let mut selecting = items(&services, "items")
                .iter()
                .filter(|service| service["metadata"]["namespace"] == metadata["namespace"])
                .filter(|service| selects(service, pod));
            let addresses: Vec<String> = selecting
                .clone()
                .flat_map(outside_ports)
                .map(|port| format!("{host}:{port}"))
                .collect();
            let containers = items(&pod["spec"], "containers").iter();
            let images: Vec<String> = containers.map(|one| text(&one["image"])).collect();
            let name = format!("{}/{}", kind.to_lowercase(), text(&metadata["name"]));
            let found = verdicts.iter().find(|found| metadata["uid"] == found.uid);
            let has_failing_address = |service: &Value| {
                let mut found = verdicts.iter().filter(|it| it.verdict == Verdict::Failing);
                outside_ports(service).next().is_some()
                    && found.any(|it| service["metadata"]["uid"] == it.uid)
            };
            let verdict = match found {
                None if kind != "Job" && selecting.any(has_failing_address) => ", unreachable",
                None => "",
                Some(found) if found.verdict == Verdict::Waiting => ", waiting",
                Some(found) => {
                    let scope = connection.namespace_flag(&text(&metadata["namespace"]));
                    causes.push(format!("{name}{scope}: {}", found.cause));
                    ", failing"
                }
            };
            let status = match status(kind, object) {
                // These words already give the verdict.
                status if matches!(&*status, "failed" | "Failed" | "suspended") => status,
                status => status + verdict,
            };
            rows.push([
                text(&metadata["namespace"]),
                name,
                status,
                cell(&addresses),
                cell(&images),
            ]);
        }
    }
    // A workload can be healthy while its Service or Ingress does not reach it. The list is of use
    // to somebody who may not read Ingresses.
    let ingresses = connection.get(&collection("Ingress", namespace)?).await;
    let ingresses = ingresses.unwrap_or_default();
    let services = items(&services, "items").iter().map(|it| ("service", it));
    let ingresses = items(&ingresses, "items").iter().map(|it| ("ingress", it));
    for (kind, object) in services.chain(ingresses) {
        let metadata = &object["metadata"];
        if let Some(found) = verdicts.iter().find(|found| metadata["uid"] == found.uid)
            && found.verdict != Verdict::Waiting
            && !causes.iter().any(|cause| cause.ends_with(&found.cause))
        {
            let name = text(&metadata["name"]);
            let scope = connection.namespace_flag(&text(&metadata["namespace"]));
            causes.push(format!("{kind}/{name}{scope}: {}", found.cause));
        }
    }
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
        print_line(&format!("\n{}", causes.join("\n")));
    }
    Ok(())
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

/// Whether an object belongs to a workload that has a line of its own.
fn is_part_of_workload(metadata: &Value) -> bool {
    let mut owners = items(metadata, "ownerReferences").iter();
    owners.any(|owner| KINDS.iter().any(|(kind, _)| owner["kind"] == *kind))
}

/// Returns a Service's node ports, or its own ports for a load balancer without any.
pub(super) fn outside_ports(service: &Value) -> impl Iterator<Item = u64> {
    let is_load_balancer = service["spec"]["type"] == "LoadBalancer";
    let ports = items(&service["spec"], "ports").iter();
    ports.filter_map(move |port| {
        let own = port["port"].as_u64().filter(|_| is_load_balancer);
        port["nodePort"].as_u64().or(own)
    })
}

pub(super) fn selects(service: &Value, pod: &Value) -> bool {
    let labels = &pod["metadata"]["labels"];
    let selector = service["spec"]["selector"].as_object();
    selector.is_some_and(|selector| {
        !selector.is_empty() && selector.iter().all(|(key, value)| labels[key] == *value)
    })
}

fn status(kind: &str, object: &Value) -> String {
    let spec = &object["spec"];
    let status = &object["status"];
    let ratio = |actual: &Value, desired: &Value, what: &str| {
        let actual = actual.as_u64().unwrap_or(0);
        format!("{actual}/{} {what}", desired.as_u64().unwrap_or(1))
    };
    let has_failed =
        |condition: &Value| condition["type"] == "Failed" && condition["status"] == "True";
    match kind {
        "Pod" => text(&status["phase"]),
        "CronJob" if spec["suspend"] == true => "suspended".to_owned(),
        "CronJob" => text(&spec["schedule"]),
        "Job" if items(status, "conditions").iter().any(has_failed) => "failed".to_owned(),
        "Job" => ratio(&status["succeeded"], &spec["completions"], "complete"),
        "DaemonSet" => ratio(
            &status["numberReady"],
            &status["desiredNumberScheduled"],
            "ready",
        ),
        _ => ratio(&status["readyReplicas"], &spec["replicas"], "ready"),
    }
}

/// Returns a string field for the terminal. An image's name may hold any character.
fn text(value: &Value) -> String {
    let text = value.as_str().unwrap_or_default();
    let printable = text.chars().filter(|c| !c.is_control());
    printable.take(CELL_CHARACTERS_MAX).collect()
}

fn cell(parts: &[String]) -> String {
    if parts.is_empty() {
        return "-".to_owned();
    }
    parts.join(",").chars().take(CELL_CHARACTERS_MAX).collect()
}
